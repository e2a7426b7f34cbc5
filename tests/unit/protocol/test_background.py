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
from distjob.aio import AsyncClient
from distjob.config import load, open_backend, open_backend_async
from distjob.protocol import status
from distjob.protocol.state.holdings import Holdings
from distjob.rules.vm import VM
from distjob.store import AsyncStore, Committed, Reply, Store
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.leases import keep
from support.sessions import LONG_TTL, renew_now, shorten_intervals
from support.state import KEY, vm_key
from support.wait import until

TIMEOUT = 20.0
Connect = Callable[[], Store]
ConnectAsync = Callable[[], Awaitable[AsyncStore]]


@pytest.fixture(params=["memory", "sqlite"])
def connect(request: pytest.FixtureRequest, tmp_path: Path) -> Connect:
    if request.param == "memory":
        return partial(MemoryStore, MemoryServer())
    settings = load({"sqlite": {"path": str(tmp_path / "jobs.db")}})
    return partial(open_backend, settings)


@pytest.fixture(params=["memory", "sqlite"])
def connect_async(request: pytest.FixtureRequest, tmp_path: Path) -> ConnectAsync:
    if request.param == "memory":
        return partial(AsyncMemoryStore.connect, MemoryServer())
    settings = load({"sqlite": {"path": str(tmp_path / "jobs.db")}})
    return partial(open_backend_async, settings)


def assert_renews(jobs: Client) -> None:
    """Make three renewals due, one after the other, and wait until each extends the deadline."""
    session = jobs._state.session
    for _ in range(3):
        deadline = session.deadline
        renew_now(jobs)
        until(lambda deadline=deadline: session.deadline > deadline)


def test_blocked_callback_does_not_stop_renewal(connect: Connect) -> None:
    store = connect()
    started, unblock = threading.Event(), threading.Event()

    def slow_callback(_: object) -> None:
        started.set()
        assert unblock.wait(TIMEOUT)

    with Client(store, ttl=LONG_TTL) as jobs, Client(connect(), ttl=LONG_TTL) as other:
        async_lease = jobs.begin_async("vm", "backup")
        lease = jobs.begin("other", Job.MODIFY)
        async_lease.on_abort(slow_callback)
        other.abort("vm")
        assert started.wait(TIMEOUT)
        assert_renews(jobs)
        lease.check()
        async_lease.check()
        assert async_lease.abort_requested is not None
        jobs.begin("third", Job.MODIFY).end()
        unblock.set()


def test_blocked_housekeeping_does_not_stop_renewal(connect: Connect) -> None:
    """The housekeeping thread is blocked in a commit that the store does not answer."""
    store: Any = connect()
    hangs, unblock = threading.Event(), threading.Event()
    original = store.commit

    def commit(*args: Any) -> Reply:
        if threading.current_thread().name == "distjob-housekeeping":
            hangs.set()
            assert unblock.wait(TIMEOUT)
        reply: Reply = original(*args)
        return reply

    with Client(store, ttl=LONG_TTL) as jobs:
        lease, abandoned = jobs.begin("vm", Job.MODIFY), jobs.begin("left", Job.MODIFY)
        store.commit = commit
        # Make housekeeping send a commit.
        with jobs._router.first.runner.lock:
            jobs._state.schedule_cleanup(vm_key("left"), abandoned._held.ticket.id)
        store.interrupt()
        assert hangs.wait(TIMEOUT)
        assert_renews(jobs)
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
    abort_received = threading.Event()
    with Client(store, ttl=LONG_TTL) as jobs, Client(connect(), ttl=LONG_TTL) as other:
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
        assert_renews(jobs)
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
    with Client(connect(), ttl=LONG_TTL) as jobs, Client(connect(), ttl=LONG_TTL) as other:
        keep(jobs.begin("vm", Job.MODIFY))
        async_lease = jobs.begin_async("long", "backup")
        async_lease.on_abort(lambda _: abort_received.set())
        monkeypatch.setattr(Holdings, "apply_record", apply_record_failing_once)
        shorten_intervals(jobs)  # housekeeping pauses after an error
        with caplog.at_level(logging.ERROR, "distjob"):
            with jobs._router.first.runner.lock:
                jobs._state.holdings.request_read(KEY)
            other.abort("long")
            assert broken.wait(TIMEOUT)
            assert abort_received.wait(TIMEOUT)
        assert "ZeroDivisionError: a bug of ours" in caplog.text
        async_lease.check()


def test_blocked_housekeeping_does_not_stop_renewal_on_asyncio(connect_async: ConnectAsync) -> None:
    async def main() -> None:
        store: Any = await connect_async()
        original, hangs, unblock = store.commit, asyncio.Event(), asyncio.Event()

        async def commit(*args: Any) -> Reply:
            hangs.set()
            await unblock.wait()
            return await original(*args)

        async with AsyncClient(store, ttl=LONG_TTL) as jobs, asyncio.timeout(TIMEOUT):
            lease = await jobs.begin("vm", Job.MODIFY)
            abandoned = await jobs.begin("left", Job.MODIFY)
            store.commit, session = commit, jobs._state.session
            jobs._state.schedule_cleanup(vm_key("left"), abandoned._held.ticket.id)
            store.interrupt()
            try:
                await hangs.wait()
                for _ in range(3):
                    deadline = session.deadline
                    renew_now(jobs)
                    while session.deadline == deadline:
                        await asyncio.sleep(0.001)
                lease.check()
            finally:
                unblock.set()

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
