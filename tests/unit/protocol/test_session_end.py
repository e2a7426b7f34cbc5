"""A session that ends early, and one that outlasts the close of its client.

Both are rare in a random simulation run, so these cases are scripted.
"""

from __future__ import annotations

import threading

import pytest
from msgspec.structs import replace

from distjob import Client, Job
from distjob.protocol import shutdown
from distjob.protocol.effects import Commit, KeepAlive, Wait
from distjob.testing.memory import MemoryServer, MemoryStore
from support.stepping import DURABLE, MODIFY, Call

TTL = 300.0
"""Long enough that neither expiry nor a periodic check frees the VM during a test."""


class ProbedStore(MemoryStore):
    """Signals when its client has asked how long another session has left."""

    def __init__(self, server):
        super().__init__(server)
        self.probed = threading.Event()

    def remaining(self, sessions):
        try:
            return super().remaining(sessions)
        finally:
            self.probed.set()


def test_waiter_takes_over_when_the_holders_session_is_ended_early(pool):
    server = MemoryServer()
    store = ProbedStore(server)
    with Client(MemoryStore(server), ttl=TTL) as holder, Client(store, ttl=TTL) as waiter:
        lease = holder.begin("vm", "modify")
        waiting = pool.submit(waiter.begin, "vm", "modify", wait=TTL / 10)
        assert store.probed.wait(30)
        store.close_session(holder._state.session.id)
        with waiting.result(timeout=TTL / 20) as granted:
            assert granted.token > lease.token


class Block:
    """The open block of a job, and its caller."""

    is_running = True

    def callers(self):
        return [self]


@pytest.mark.parametrize("size", [1, 2 * shutdown.MAX_SERIAL_RECORDS])
@pytest.mark.parametrize("failing", [KeepAlive, Commit, object], ids=["renewals", "commits", "all"])
def test_closed_client_keeps_each_job_for_its_own_block_through_an_outage(
    store, a, monkeypatch, size, failing
):
    def holders_after(seconds):
        until = store.now + seconds
        while store.now < until:
            keeper.before(Wait).step()
        assert store.remaining([session])[session]
        return {tuple(store.holders(job.key)) for job in backups}

    ttl, session = a.state.ttl, a.state.session.id
    monkeypatch.setattr(shutdown, "BLOCK_POLL_INTERVAL", ttl / 20)
    backups = [a.begin(DURABLE, f"vm-{number}") for number in range(size)]
    queries = [a.begin(replace(MODIFY, job=Job.QUERY), job.key.name) for job in backups]
    long, short = Block(), Block()
    for backup, query in zip(backups, queries, strict=True):
        backup.blocks, query.blocks = long, short
    keeper = Call(a, a.closing().finish().finish())
    assert holders_after(0) == {("a", "a")}

    a.disconnect(failing)
    short.is_running = False
    holders_after(ttl / 2)
    a.reconnect()
    assert holders_after(ttl) == {("a",)}

    long.is_running = False
    keeper.finish()
    assert {tuple(store.holders(job.key)) for job in backups} == {("orphaned",)}
