"""A holder is told that its session's deadline has passed, whatever else is blocked."""

from __future__ import annotations

import asyncio
import logging
import threading

import pytest

from distjob import Client
from distjob.aio import AsyncClient
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.sessions import LONG_TTL, expire_soon, renew_now
from support.wait import until

TIMEOUT = 30.0


class Gate(logging.Handler):
    """A hook or log handler that blocks while it is closed, like one that sends to a dead host."""

    def __init__(self):
        super().__init__()
        self.is_open = threading.Event()
        self.is_open.set()

    def __call__(self, _):
        self.is_open.wait()

    emit = __call__


@pytest.mark.parametrize("also_blocked", ["nothing", "hook", "log"])
def test_on_lost_runs_while_a_renewal_hangs(also_blocked, monkeypatch):
    store, gate, told = MemoryStore(MemoryServer()), Gate(), threading.Event()
    if also_blocked == "log":
        monkeypatch.setattr(logging.getLogger("distjob"), "handlers", [gate])
    with Client(store, ttl=LONG_TTL, hooks=[gate] if also_blocked == "hook" else []) as jobs:
        lease = jobs.begin("vm", "modify")
        lease.on_lost(told.set)
        gate.is_open.clear()
        renewals = []
        store.keep_alive = lambda session: renewals.append(session) or gate(session)
        try:
            renew_now(jobs)
            until(lambda: renewals)
            expire_soon(jobs._router.first)
            assert told.wait(TIMEOUT)
        finally:
            gate.is_open.set()


def test_on_lost_runs_while_a_renewal_hangs_on_asyncio():
    async def main():
        store = await AsyncMemoryStore.connect(MemoryServer())
        told, renewing, done = asyncio.Event(), asyncio.Event(), asyncio.Event()
        async with AsyncClient(store, ttl=LONG_TTL) as jobs:
            lease = await jobs.begin("vm", "modify")
            lease.on_lost(told.set)
            store.keep_alive = lambda _: renewing.set() or done.wait()
            try:
                renew_now(jobs)
                await asyncio.wait_for(renewing.wait(), TIMEOUT)
                expire_soon(jobs._router.first)
                await asyncio.wait_for(told.wait(), TIMEOUT)
            finally:
                done.set()

    asyncio.run(main())
