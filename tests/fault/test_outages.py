"""Test the client when a real server restarts, fails over, hangs or ends the client's session."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import redis
from kazoo.client import KazooClient

from distjob import AsyncJob, BackendUnavailable, Client, Job, LeaseLost, OutcomeUnknown
from distjob._util import clock
from distjob.config import load, open_backend
from distjob.protocol.state import HOUSEKEEPING
from support import wait
from support.fixtures.stores import REAL, settings_of

TTL = 4.0
WAIT_TIMEOUT = 60.0
until = partial(wait.until, seconds=WAIT_TIMEOUT, interval=0.02)
NETWORK_STORES = [kind for kind in REAL if kind != "sqlite"]
SERVER_FIXTURES = {"redis": "redis_server", "etcd": "etcd_server", "zookeeper": "zookeeper_server"}


@pytest.fixture(params=NETWORK_STORES)
def kind(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def settings(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, fresh_namespace: str
) -> Any:
    return load(settings_of(kind, request, tmp_path, fresh_namespace))


@pytest.fixture
def make_client(settings: Any) -> Iterator[Callable[[str], Client]]:
    """Yield a function that opens a client with a controller name. Close them all afterwards."""
    clients: list[Client] = []

    def make_client(name: str) -> Client:
        clients.append(Client(open_backend(settings), controller=name, ttl=TTL))
        return clients[-1]

    yield make_client
    for client in clients:
        client.close()


def restart(kind: str, request: pytest.FixtureRequest) -> None:
    """Kill and restart a single server, or make a cluster fail over to another node."""
    if kind in SERVER_FIXTURES:
        server = request.getfixturevalue(SERVER_FIXTURES[kind])
        server.kill()
        server.start()
        return
    request.getfixturevalue(kind.replace("-", "_")).fail_over()


def test_waiter_gets_the_job_after_a_server_restart(
    kind: str, request: pytest.FixtureRequest, make_client: Callable[[str], Client], pool: Any
) -> None:
    """The holder keeps its lease or learns of the loss, and no record remains in the store."""
    a, b = make_client("a"), make_client("b")
    lease = a.begin("vm", Job.MODIFY)
    call = pool.submit(b.begin, "vm", Job.MODIFY, wait=WAIT_TIMEOUT)
    until(lambda: len(a.status("vm").waiters) == 1)
    restart(kind, request)
    # Before the client has reconnected, `end` could run out of time and raise OutcomeUnknown. So
    # wait until the lease is lost or has been renewed since the restart.
    restarted = clock.monotonic()
    lease_duration = 0.9 * TTL  # a lease lasts this long from the request that renewed it
    until(lambda: lease.lost or clock.monotonic() + lease.remaining > restarted + lease_duration)
    try:
        lease.end()
        survived = True
    except LeaseLost:
        survived = False
    with call.result(WAIT_TIMEOUT) as waiter_lease:
        assert waiter_lease.token > lease.token
        waiter_lease.check()
    assert lease.ended if survived else lease.lost
    with a.begin("vm", Job.MODIFY, wait=WAIT_TIMEOUT) as next_lease:
        assert next_lease.token > waiter_lease.token
    until(lambda: a.list() == [])


def end_session(settings: Any, request: pytest.FixtureRequest, kind: str, session: str) -> None:
    """End a session directly on the server, without the client's knowledge."""
    namespace = settings.namespace
    if settings.backend == "redis":
        group: Any = request.getfixturevalue(
            kind.replace("-", "_") if "-" in kind else SERVER_FIXTURES[kind]
        )
        nodes = [group.primary()] if hasattr(group, "primary") else getattr(group, "nodes", [group])
        for node in nodes:
            with redis.Redis(host=node.host, port=node.port) as server:
                if server.info("replication")["role"] != "master":
                    continue
                for key in server.scan_iter(f"distjob:{{{namespace}*session:{session}*"):
                    assert server.delete(key)
    elif settings.backend == "etcd":
        group = request.getfixturevalue("etcd_cluster" if "-" in kind else "etcd_server")
        node = group.leader() if "-" in kind else group
        lease = session.split(".")[1]
        assert "revoked" in node.cli("lease", "revoke", lease)
    elif settings.backend == "sqlite":
        # Use another process: closing the file in this one would release its POSIX file locks.
        program = "import sqlite3, sys; file = sqlite3.connect(sys.argv[1], isolation_level=None)"
        program += "; file.execute('DELETE FROM session WHERE id = ?', (sys.argv[2],))"
        subprocess.run([sys.executable, "-c", program, settings.section.path, session], check=True)
    else:
        client = KazooClient(hosts=settings.section.hosts)
        client.start()
        client.delete(f"/distjob/{namespace}/session/{session}")
        client.stop()
        client.close()


def test_session_ended_on_the_server_loses_its_lease_and_the_waiter_gets_the_job(
    kind: str,
    settings: Any,
    request: pytest.FixtureRequest,
    make_client: Callable[[str], Client],
    pool: Any,
) -> None:
    a, b = make_client("a"), make_client("b")
    lease = a.begin("vm", Job.MODIFY)
    lost = threading.Event()
    lease.on_lost(lost.set)
    call = pool.submit(b.begin, "vm", Job.MODIFY, wait=WAIT_TIMEOUT)
    until(lambda: len(a.status("vm").waiters) == 1)
    [holder] = b.status("vm").holders
    end_session(settings, request, kind, holder.session)
    assert lost.wait(WAIT_TIMEOUT), "the holder was not notified"
    assert lease.lost
    with pytest.raises(LeaseLost, match="'vm'"):
        lease.end()
    with call.result(WAIT_TIMEOUT / 3) as waiter_lease:  # not by the probe at its own timeout
        assert waiter_lease.token > lease.token
    with a.begin("vm", Job.MODIFY, wait=WAIT_TIMEOUT):
        assert [entry.controller for entry in b.status("vm").holders] == ["a"]
    assert a.list() == []


@pytest.mark.parametrize("kind", REAL)
def test_holder_of_an_ended_session_is_notified_without_a_renewal(
    kind: str, settings: Any, request: pytest.FixtureRequest, make_client: Callable[[str], Client]
) -> None:
    """The next renewal is postponed by an hour, so it cannot be what detects the loss."""
    a, b = make_client("a"), make_client("b")
    lease = a.begin("vm", Job.MODIFY)
    lost = threading.Event()
    lease.on_lost(lost.set)
    # Wait until the background loop is receiving the store's events.
    until(lambda: a._state.waiting.receiver is HOUSEKEEPING)
    with a._router.first.runner.lock:
        session = a._state.session
        assert session is not None
        session.next_renewal = session.deadline = clock.monotonic() + 3600
    end_session(settings, request, kind, session.id)
    with b.begin("vm", Job.MODIFY, wait=WAIT_TIMEOUT):
        assert lost.wait(WAIT_TIMEOUT), "the holder was not notified"


@pytest.mark.parametrize("kind", ["redis", "etcd", "zookeeper"])
@pytest.mark.third_tier
@pytest.mark.real_time
def test_hung_server_does_not_block_calls_beyond_their_deadlines(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, fresh_namespace: str
) -> None:
    """A call may send several requests, and the store's timeout limits only a single request."""
    raw_settings = settings_of(kind, request, tmp_path, fresh_namespace)
    raw_settings[kind]["timeout"] = timeout = 30.0
    raw_settings["session"] = {"ttl": timeout}
    with Client(open_backend(load(raw_settings)), ttl=timeout) as jobs:
        lease = jobs.begin("vm", Job.MODIFY)
        async_job = jobs.begin_async("long", AsyncJob.BACKUP)
        jobs._state.session.retry_period = 1.0
        server = request.getfixturevalue(SERVER_FIXTURES[kind])
        server.pause()
        try:
            for call in (
                lambda: async_job.allow(Job.QUERY),
                lambda: jobs.abort("long"),
                lambda: jobs.try_begin("other", Job.MODIFY),
                lambda: jobs.begin("another", Job.MODIFY, wait=0.5),
            ):
                started = clock.monotonic()
                with pytest.raises((BackendUnavailable, OutcomeUnknown)):
                    call()
                assert clock.monotonic() - started < timeout / 2
            started = clock.monotonic()
            with pytest.raises((OutcomeUnknown, LeaseLost)):
                lease.end()
            assert clock.monotonic() - started < timeout / 2
        finally:
            server.resume()
        jobs.begin("vm", Job.MODIFY, wait=WAIT_TIMEOUT).end()
        if async_job.lost:
            until(jobs.sweep)
        else:
            async_job.end()
        until(lambda: jobs.list() == [])
