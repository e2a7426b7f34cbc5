"""The history on real stores: outages, lost replies and killed controllers."""

from __future__ import annotations

import json
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

import pytest

import distjob
from distjob import BackendUnavailable, Client, OutcomeUnknown
from distjob.config import load, open_backend
from distjob.history import buffer as history_buffer
from distjob.history import protocol as history_ops
from distjob.hooks import HistoryDropped, StoreFailed
from distjob.testing.tcp_proxy import Proxy
from support.fixtures.stores import settings_of
from support.listeners import Listener
from support.wait import until

pytestmark = pytest.mark.parametrize("kind", ["sqlite", "redis", "etcd", "zookeeper"])
HISTORY_VALUE = b'{"history":'


@pytest.fixture
def settings(kind, request, tmp_path, fresh_namespace) -> dict[str, Any]:
    return settings_of(kind, request, tmp_path, fresh_namespace) | {"session": {"ttl": 40}}


@pytest.fixture
def reader(settings) -> Iterator[Client]:
    with distjob.connect(settings) as jobs:
        yield jobs


@pytest.fixture
def proxy(kind, request) -> Iterator[Proxy | None]:
    with ExitStack() as stack:
        server = None if kind == "sqlite" else request.getfixturevalue(f"{kind}_server")
        yield server and stack.enter_context(Proxy((server.host, server.port)))


@pytest.fixture
def store(kind, settings, proxy) -> Any:
    """Open a connection through the proxy, if the store is a server."""
    if proxy is None:
        section = settings["sqlite"] | {"busy_timeout": 0.5}
    else:
        key = {"redis": "url", "etcd": "endpoints", "zookeeper": "hosts"}[kind]
        section = {key: f"redis://{proxy.address}" if kind == "redis" else proxy.address}
    return open_backend(load(settings | {kind: section, "disposable": True}))


@pytest.fixture
def may_write(monkeypatch) -> threading.Event:
    """Keep the history loop from writing until this event is set."""
    event, write_all = threading.Event(), history_ops._write_all

    def gated(*args: Any, **kwargs: Any) -> Any:
        return write_all(*args, **kwargs) if event.is_set() else iter(())

    monkeypatch.setattr(history_ops, "_write_all", gated)
    monkeypatch.setattr(history_ops, "WRITE_DELAY", 0.1)
    return event


@contextmanager
def outage(settings: dict[str, Any], proxy: Proxy | None) -> Iterator[None]:
    if proxy is None:
        with closing(sqlite3.connect(settings["sqlite"]["path"], isolation_level=None)) as other:
            other.execute("BEGIN IMMEDIATE")
            yield
        return
    proxy.refuse()
    proxy.cut()
    try:
        yield
    finally:
        proxy.accept()


def apis(jobs: Client) -> list[str]:
    return [entry.api for entry in jobs.history("vm").entries]


def test_entries_outlast_an_outage_and_those_without_room_leave_a_gap(
    settings, store, proxy, reader, may_write, monkeypatch
) -> None:
    monkeypatch.setattr(history_buffer, "MAX_PENDING", 3)
    listener = Listener()
    with Client(store, controller="a", ttl=40, history=True, hooks=[listener]) as jobs:
        for number in range(5):
            jobs.begin("vm", "modify", api=str(number)).end()
        with outage(settings, proxy):
            may_write.set()
            listener.wait(
                lambda: (
                    {"read_range", "commit_range"} & {e.verb for e in listener.of_type(StoreFailed)}
                )
            )
            assert apis(reader) == []
        until(lambda: apis(reader) == ["0", "1", "2"])
        [gap] = reader.history("vm").gaps
        assert (gap.controller, gap.reason) == (
            "a",
            "more than 3 entries were waiting to be written",
        )
        assert len(listener.of_type(HistoryDropped)) == 1


@pytest.mark.usefixtures("short_retries")
def test_an_end_that_the_store_did_not_confirm_says_so(settings, store, proxy, reader) -> None:
    with Client(store, ttl=8, history=True) as jobs:
        lease = jobs.begin("vm", "modify")
        with outage(settings, proxy), pytest.raises(OutcomeUnknown):
            lease.end()
        until(lambda: any(entry.self_reported for entry in reader.history("vm").entries))
    assert reader.history("vm").entries[0].summary == "ended: the store did not confirm it"


def test_a_close_during_an_outage_warns_of_the_unwritten_entries(
    settings, store, proxy, may_write
) -> None:
    listener = Listener()
    jobs = Client(store, ttl=40, history=True, hooks=[listener])
    jobs.begin("vm", "modify").end()
    with outage(settings, proxy), pytest.raises(BackendUnavailable):
        jobs.close()
    assert listener.wait_for_event(HistoryDropped).why.endswith("could write 1 of them")


def test_a_lost_reply_repeats_no_entry_and_disturbs_no_job(
    store, proxy, reader, may_write, monkeypatch
) -> None:
    commit, replies, settled = store.commit_range, [], []

    def counted(*args: Any) -> Any:
        replies.append(None)
        replies[-1] = reply = commit(*args)
        if proxy is None and len(replies) == 1:  # SQLite has no connection that could lose it
            raise BackendUnavailable("no reply", unanswered=True)
        return reply

    monkeypatch.setattr(store, "commit_range", counted)
    monkeypatch.setattr(store, "settle", settled.append)
    listener = Listener()
    with (
        Client(store, ttl=40, history=True, hooks=[listener]) as jobs,
        jobs.begin("other", "modify") as lease,
    ):
        jobs.begin("vm", "modify", api="once").end()
        if proxy is not None:
            proxy.drop_next_reply(HISTORY_VALUE)
        may_write.set()
        until(lambda: not history_ops.buffer_of(jobs._state).size)
        assert any(event.unanswered for event in listener.of_type(StoreFailed))
        assert (len(replies) > 1, apis(reader), settled) == (True, ["once"], [])
        lease.check(ask=True)


def test_the_jobs_of_a_killed_controller_are_recorded_by_their_remover(settings, start) -> None:
    script = """if True:
        import json, sys, distjob
        with distjob.connect(json.loads(sys.argv[1])) as jobs:
            job = jobs.begin_async("vm", "migration out", on_owner_loss="orphan", api="migrate")
            step = job.nested(api="step")
            print(flush=True)
            sys.stdin.read()
    """
    settings |= {"history": True}
    doomed = json.dumps(settings | {"controller": "doomed", "session": {"ttl": 4}})
    process = start(
        [sys.executable, "-c", script, doomed], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert process.stdout.readline() == b"\n"
    process.kill()
    with distjob.connect(settings | {"controller": "heir"}) as jobs:
        jobs.begin("vm", "query", api="look", wait=60).end()
        assert jobs.history("vm", at="now").entries[0].outcome == "orphaned"
        jobs.adopt("vm", "migration out", api="resume").end()
    with distjob.connect(settings) as jobs:
        history = jobs.history("vm")
    entries = {entry.api: entry for entry in history.entries}
    assert entries["migrate"].summary.startswith("orphaned, then adopted by heir")
    assert (entries["step"].summary, entries["step"].pid) == (
        "lost: its session ended",
        process.pid,
    )
    assert entries["step"].ended <= entries["look"].granted
    [gap] = history.gaps
    assert gap.controller == "doomed"
    assert gap.start < entries["migrate"].requested < gap.end == entries["step"].ended
