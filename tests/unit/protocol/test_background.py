"""A client keeps its leases as long as the store answers its keep-alives.

The keep-alive loop, housekeeping (the background task that receives events and cleans up) and the
user's callbacks run independently. These tests block or break the last two and check that the
session is still renewed. On asyncio, callbacks run in the event loop, so a blocking callback is not
supported there.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from distjob import Client, Job
from distjob._util import clock
from distjob.aio import AsyncClient
from distjob.config import load, open_backend, open_backend_async
from distjob.protocol import status
from distjob.protocol.state.holdings import Holdings
from distjob.rules.vm import VM
from distjob.store import AsyncStore, Committed, Reply, Store
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.leases import keep
from support.state import KEY, vm_key

TIMEOUT = 20.0
TTL = 0.5
Connect = Callable[[], Store]
ConnectAsync = Callable[[], Awaitable[AsyncStore]]


@pytest.fixture(params=["memory", "sqlite"])
def connect(request: pytest.FixtureRequest, tmp_path: Path) -> Connect:
    if request.param == "memory":
        return partial(MemoryStore, MemoryServer())
    settings = load({"sqlite": {"path": str(tmp_path / "jobs.db")}, "session": {"ttl": TTL}})
    return partial(open_backend, settings)


@pytest.fixture(params=["memory", "sqlite"])
def connect_async(request: pytest.FixtureRequest, tmp_path: Path) -> ConnectAsync:
    if request.param == "memory":
        return partial(AsyncMemoryStore.connect, MemoryServer())
    settings = load({"sqlite": {"path": str(tmp_path / "jobs.db")}, "session": {"ttl": TTL}})
    return partial(open_backend_async, settings)


class RenewalCounter:
    """Wraps a store's ``keep_alive`` so that a test can wait for a number of renewals."""

    def __init__(self, store: Any) -> None:
        self.count = 0
        self._renewed = threading.Condition()
        self._original = store.keep_alive
        store.keep_alive = self._keep_alive

    def _keep_alive(self, session: str) -> bool:
        alive: bool = self._original(session)
        with self._renewed:
            self.count += 1
            self._renewed.notify_all()
        return alive

    def wait(self, additional: int) -> None:
        with self._renewed:
            target = self.count + additional
            assert self._renewed.wait_for(lambda: self.count >= target, TIMEOUT)


def test_callback_that_blocks_for_two_ttls_loses_no_lease(connect: Connect) -> None:
    store = connect()
    renewals, started, unblock = RenewalCounter(store), threading.Event(), threading.Event()

    def slow_callback(_: object) -> None:
        started.set()
        assert unblock.wait(TIMEOUT)

    with Client(store, ttl=TTL) as jobs, Client(connect(), ttl=TTL) as other:
        async_lease = jobs.begin_async("vm", "backup")
        lease = jobs.begin("other", Job.MODIFY)
        async_lease.on_abort(slow_callback)
        other.abort("vm")
        assert started.wait(TIMEOUT)
        before = clock.monotonic()
        renewals.wait(7)  # there are three renewals per TTL
        assert clock.monotonic() - before > 1.5 * TTL
        lease.check()
        async_lease.check()
        assert async_lease.abort_requested is not None
        jobs.begin("third", Job.MODIFY).end()
        unblock.set()


def test_blocked_housekeeping_does_not_stop_renewal(connect: Connect) -> None:
    """The housekeeping thread is blocked in a commit that the store does not answer."""
    store: Any = connect()
    renewals, hangs, unblock = RenewalCounter(store), threading.Event(), threading.Event()
    original = store.commit

    def commit(*args: Any) -> Reply:
        if threading.current_thread().name == "distjob-housekeeping":
            hangs.set()
            assert unblock.wait(TIMEOUT)
        reply: Reply = original(*args)
        return reply

    with Client(store, ttl=TTL) as jobs:
        lease, abandoned = jobs.begin("vm", Job.MODIFY), jobs.begin("left", Job.MODIFY)
        store.commit = commit
        # Make housekeeping send a commit.
        jobs._state.schedule_cleanup(vm_key("left"), abandoned._held.ticket.id)
        assert hangs.wait(TIMEOUT)
        # Seven renewals take at least two TTLs.
        renewals.wait(7)
        lease.check()
        jobs.begin("third", Job.MODIFY).end()
        unblock.set()


def deeply_nested_value() -> bytes:
    """Return a value with a valid checksum whose JSON is nested too deeply to decode."""
    progress = b'{"x":' + b"[" * 100_000 + b"]" * 100_000 + b"}"
    deep = b'{"async":{"progress":' + progress + b"}}"
    return b"distjob/2 %08x " % zlib.crc32(deep) + deep


def test_too_deeply_nested_value_does_not_stop_the_background_threads(connect: Connect) -> None:
    store, raw_store = connect(), connect()
    renewals, abort_received = RenewalCounter(store), threading.Event()
    with Client(store, ttl=TTL) as jobs, Client(connect(), ttl=TTL) as other:
        async_lease, session = jobs.begin_async("vm", "backup"), jobs._state.session
        assert session is not None
        keep(jobs.begin("poisoned", Job.MODIFY))
        async_lease.on_abort(lambda _: abort_received.set())
        version = raw_store.read("poisoned").version
        raw_session = raw_store.open_session(60.0, "hand")
        # The last argument wakes the client, so that its background thread decodes the value.
        reply = raw_store.commit(
            "poisoned", version, deeply_nested_value(), raw_session, {session.id}
        )
        assert isinstance(reply, Committed)
        renewals.wait(4)
        other.abort("vm")
        assert abort_received.wait(TIMEOUT)
        async_lease.check()
        raw_store.commit("poisoned", reply.version, None, raw_session, ())
    raw_store.close_session(raw_session)
    raw_store.close()


def test_housekeeping_logs_an_unexpected_error_and_continues(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    original, broken = Holdings.apply_record, threading.Event()

    def apply_record_failing_once(self: Holdings, *args: Any) -> None:
        if threading.current_thread().name == "distjob-housekeeping" and not broken.is_set():
            broken.set()
            raise ZeroDivisionError("a bug of ours")
        original(self, *args)

    abort_received = threading.Event()
    with Client(connect(), ttl=TTL) as jobs, Client(connect(), ttl=TTL) as other:
        keep(jobs.begin("vm", Job.MODIFY))
        async_lease = jobs.begin_async("long", "backup")
        async_lease.on_abort(lambda _: abort_received.set())
        monkeypatch.setattr(Holdings, "apply_record", apply_record_failing_once)
        with caplog.at_level(logging.ERROR, "distjob"):
            with jobs._router.first.runner.lock:
                jobs._state.holdings.request_read(KEY)
            other.abort("long")
            assert broken.wait(TIMEOUT)
            assert abort_received.wait(TIMEOUT)
        assert "ZeroDivisionError: a bug of ours" in caplog.text
        async_lease.check()


class _HangingCommits:
    """Wraps a store so that commits block while ``hangs`` is true. Counts renewals."""

    hangs = False
    renewals = 0

    def __init__(self, store: Any) -> None:
        self._keep_alive, self._commit = store.keep_alive, store.commit
        store.keep_alive, store.commit = self.keep_alive, self.commit

    async def keep_alive(self, session: str) -> bool:
        self.renewals += 1
        alive: bool = await self._keep_alive(session)
        return alive

    async def commit(self, *args: Any) -> Reply:
        while self.hangs:
            await asyncio.sleep(0.005)
        reply: Reply = await self._commit(*args)
        return reply


def test_blocked_housekeeping_does_not_stop_renewal_on_asyncio(connect_async: ConnectAsync) -> None:
    async def main() -> None:
        opened = await connect_async()
        store = _HangingCommits(opened)
        async with AsyncClient(opened, ttl=TTL) as jobs:
            lease, abandoned = (
                await jobs.begin("vm", Job.MODIFY),
                await jobs.begin("left", Job.MODIFY),
            )
            store.hangs, target = True, store.renewals + 7
            jobs._state.schedule_cleanup(vm_key("left"), abandoned._held.ticket.id)
            async with asyncio.timeout(TIMEOUT):
                while store.renewals < target:
                    await asyncio.sleep(0.01)
            lease.check()
            store.hangs = False

    asyncio.run(main())


def test_list_yields_to_the_asyncio_loop_after_each_page(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise tens of thousands of records would delay renewals for longer than the TTL."""

    iteration, calls_per_iteration = 0, Counter[tuple[str, int]]()

    def count_calls(owner: object, name: str) -> None:
        original = getattr(owner, name)

        def call(*args: Any) -> Any:
            calls_per_iteration[name, iteration] += 1
            return original(*args)

        monkeypatch.setattr(owner, name, call)

    async def count_iterations() -> None:
        nonlocal iteration
        while True:
            await asyncio.sleep(0)
            iteration += 1

    async def list_vms() -> None:
        async with AsyncClient(AsyncMemoryStore(MemoryServer())) as jobs:
            leases = [await jobs.begin(f"vm-{number}", Job.MODIFY) for number in range(200)]
            counter_task = asyncio.create_task(count_iterations())
            calls_per_iteration.clear()
            assert len(await jobs.list()) == 200
            counter_task.cancel()
            for lease in leases:
                await lease.end()

    monkeypatch.setattr(status, "PAGE", 10)
    count_calls(VM, "decode")
    count_calls(status, "_record_status")
    asyncio.run(list_vms())
    # Two calls for each of the 200 records, and at most one page of each per loop iteration.
    assert sum(calls_per_iteration.values()) == 400
    assert max(calls_per_iteration.values()) <= 10
