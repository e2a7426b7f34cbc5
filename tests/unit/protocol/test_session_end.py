"""A waiter acts on the notice that the holder's session has ended.

A session rarely ends early in a random simulation run, so this case is scripted.
"""

from __future__ import annotations

import threading

from distjob import Client
from distjob.testing.memory import MemoryServer, MemoryStore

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
