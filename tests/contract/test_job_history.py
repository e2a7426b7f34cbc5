"""Test `Client.history` on every store, with the blocking and asyncio APIs."""

from __future__ import annotations

import socket
from contextlib import contextmanager, suppress

import pytest

from distjob import JobEvicted, JobTimeout, LeaseLost, Slot
from distjob._util import clock
from distjob.config import HistorySettings
from distjob.history import protocol as history_ops
from distjob.history.protocol import HISTORY
from support.wait import until

DAY = 86_400


@pytest.fixture(autouse=True)
def short_write_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history_ops, "WRITE_DELAY", 0.01)
    monkeypatch.setattr(history_ops, "WRITES_PER_SECOND", 1000)


@pytest.fixture
def on_host():
    """Return a context manager in which new clients have another host name and wall clock."""

    @contextmanager
    def on_host(name: str, ahead: float = 0.0):
        wall = clock.wall
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(socket, "gethostname", lambda: name)
            patch.setattr(clock, "wall", lambda: wall() + ahead)
            yield

    return on_host


def test_every_outcome_is_recorded_and_read_without_the_setting(clients) -> None:
    a, b = clients("a", history=True, ttl=60), clients("b", history=True, ttl=60)
    started = clock.wall() - 0.001
    with a.begin("vm", "modify", agent="query", api="ends") as first, pytest.raises(JobTimeout):
        b.begin("vm", "modify", api="waits", wait=0)
    with suppress(KeyError), a.begin("vm", "modify", api="fails"):
        raise KeyError
    evicted = a.begin("vm", "modify", api="hangs")
    b.evict("vm", [b.status("vm").holders[0].ticket], reason="stuck")
    with pytest.raises(LeaseLost):
        evicted.end()
    a.begin_async("vm", "backup", api="detaches").detach()
    b.adopt("vm", "backup", api="adopts").detach()
    a.discard("vm")
    held = [
        a.begin_async("vm", "migration out", on_owner_loss="orphan", api="migrates"),
        a.begin_agent("vm", "query", api="is cut short"),
    ]
    a.close()
    held.append(b.adopt("vm", "migration out", api="resumes"))
    held.pop().end()
    b.close()

    history = clients("reader").history("vm")
    entries = {entry.api: entry for entry in history.entries}
    assert len(entries) == len(history.entries)
    assert {
        api: (one.controller, one.left, one.outcome, one.by and one.by.controller)
        for api, one in entries.items()
    } == {
        "ends": ("a", None, "ended", None),
        "waits": ("b", None, "timed out", None),
        "fails": ("a", None, "failed", None),
        "hangs": ("a", None, "evicted", "b"),
        "detaches": ("a", "detached", "adopted", "b"),
        "adopts": ("b", "detached", "discarded", "a"),
        "migrates": ("a", "orphaned", "adopted", "b"),
        "is cut short": ("a", None, "lost", None),
        "resumes": ("b", None, "ended", None),
    }
    ends, waits = entries["ends"], entries["waits"]
    assert (ends.token, ends.slots) == (first.token, (Slot.SYNC, Slot.AGENT))
    assert started <= ends.requested <= ends.granted <= ends.ended <= entries["fails"].granted
    assert (waits.token, waits.granted, waits.behind[0].ticket) == (None, None, ends.ticket)
    assert waits.summary == "timed out behind modify + agent query (ends) of a"
    assert entries["fails"].summary == "failed: KeyError"
    assert entries["hangs"].reason == "stuck"
    assert (history.gaps, history.removed_until, history.enabled) == ((), None, True)


def test_an_operator_without_the_setting_reports_to_an_existing_history(clients) -> None:
    jobs, operator = clients("a", history=True, ttl=60), clients("operator", ttl=60)
    jobs.begin_async("vm", "backup", api="detaches").detach()
    until(lambda: operator.history("vm").enabled)
    operator.discard("vm")
    for vm in "vm", "new":
        lease = clients("unrecorded", ttl=60).begin(vm, "modify", api="hangs")
        operator.evict(vm, [operator.status(vm).holders[0].ticket], reason="stuck")
        with pytest.raises(LeaseLost):
            lease.end()
    entries = operator.history("vm").entries
    assert [(e.api, e.outcome, e.by.controller, e.reason) for e in entries] == [
        ("detaches", "discarded", "operator", None),
        ("hangs", "evicted", "operator", "stuck"),
    ]
    assert not operator.history("new").enabled


def test_an_evicted_waiter_records_who_evicted_it(clients, pool) -> None:
    jobs, operator = clients("a", history=True, ttl=60), clients("operator", ttl=60)
    with operator.begin("vm", "modify"):
        call = pool.submit(jobs.begin, "vm", "modify", wait=600)
        until(lambda: operator.status("vm").waiters)
        operator.evict("vm", [operator.status("vm").waiters[0].ticket], reason="not now")
        assert isinstance(call.exception(), JobEvicted)
    [entry] = jobs.history("vm").entries
    assert (entry.outcome, entry.by.controller, entry.reason) == ("evicted", "operator", "not now")


def test_concurrent_writers_lose_and_repeat_no_entry(clients, pool) -> None:
    writers = [clients(name, history=True, ttl=60) for name in "abc"]

    def work(jobs) -> list[int]:
        tokens = []
        for _ in range(15):
            with jobs.begin("vm", "modify") as lease:
                tokens.append(lease.token)
        return tokens

    tokens = sorted(token for own in pool.map(work, writers) for token in own)
    reader = clients("reader")
    # The writers stay open, so only their background loops can have written the entries.
    until(lambda: len(reader.history("vm").entries) >= len(tokens))
    assert sorted(entry.token for entry in reader.history("vm").entries) == tokens


def test_the_newest_entries_stay_until_two_hosts_find_them_too_old(
    clients, open_store, on_host
) -> None:
    vm = "é" * 127 + "\n"  # the longest name
    writer = clients("writer", history=HistorySettings(keep=3, max_age=3600))
    for number in range(6):
        writer.begin(vm, "modify", api=str(number)).end()
    writer.close()
    reader, store = clients("reader"), open_store()
    try:
        assert (reader.sweep(), reader.list()) == ([], [])
        history = reader.history(vm)
        assert [entry.api for entry in history.entries] == ["3", "4", "5"]
        assert history.removed_until <= history.entries[0].ended
        for host in "first", "second":
            assert store.read_range(HISTORY.range, vm).value
            with on_host(host, ahead=3601), clients(host) as jobs:
                assert jobs.history(vm).entries == ()
                jobs.sweep()
        assert list(store.scan()) == []
    finally:
        store.close()


@pytest.mark.parametrize("host", ["other", "right"], ids=["another host", "the same host"])
@pytest.mark.parametrize("actions", [["write", "write"], ["sweep", "sweep"], ["evict", "sweep"]])
def test_a_clock_that_is_ahead_deletes_no_entry(clients, on_host, host, actions) -> None:
    with on_host("right"), clients("right", history=True, ttl=60) as jobs:
        jobs.begin("vm", "modify", api="stays").end()
        jobs.begin_async("vm", "backup").detach()
    with on_host(host, ahead=60 * DAY):
        for action in actions:
            with clients("wrong", history=action == "write", ttl=60) as jobs:
                if action == "write":
                    jobs.begin("vm", "query").end()
                elif action == "evict":
                    jobs.discard("vm")
                else:
                    jobs.sweep()
    assert "stays" in [entry.api for entry in clients("reader").history("vm").entries]


def test_entries_from_the_future_do_not_displace_later_ones(clients, on_host) -> None:
    for api, ahead in ("future", DAY), ("a", 0), ("b", 0):
        settings = HistorySettings(keep=3)
        with on_host(api, ahead=ahead), clients(api, history=settings, ttl=60) as jobs:
            for _ in range(3 if ahead else 1):
                jobs.begin("vm", "modify", api=api).end()
    assert [entry.api for entry in clients("reader").history("vm").entries] == ["a", "b", "future"]


@pytest.mark.parametrize("policy", ["release", "orphan"])
def test_a_job_whose_permit_is_evicted_lasts_until_the_eviction(clients, policy) -> None:
    jobs = clients("a", history=True, ttl=60)
    job = jobs.begin_async("vm", "backup", on_owner_loss=policy, limits={"out": 1})
    held_at = clock.wall() + 0.02
    until(lambda: clock.wall() > held_at + 0.02)
    jobs.evict_resource("out", [jobs.resource("out").holders[0].ticket])
    until(lambda: job.lost and jobs.history("vm").entries[0].outcome != "running")
    [entry] = jobs.history("vm").entries
    assert (entry.ended or entry.left_at) > held_at
