"""The asyncio etcd store: concurrent tasks, cancellation, and closing with calls in flight.

The other files in this folder test the behaviour that it shares with the blocking store.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import threading
from collections.abc import AsyncIterator, Coroutine
from typing import TYPE_CHECKING, Any

from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, AsyncStore, Committed, Event, Woken
from distjob.testing.contract.faults.base import async_failed as failed
from distjob.testing.tcp_proxy import Proxy
from distjob_etcd import EtcdSettings
from support.backends.etcd import TTL, open_async_etcd
from support.servers import EtcdNode

if TYPE_CHECKING:
    import pytest


def run_checked(steps: Coroutine[Any, Any, None]) -> None:
    """Run ``steps``, then assert that no task is left and that the loop reported no error."""

    async def run_and_check() -> None:
        loop_errors: list[str] = []
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: loop_errors.append(str(context)))
        await asyncio.wait_for(steps, 60.0)
        leftover_tasks = asyncio.all_tasks() - {asyncio.current_task()}
        assert not leftover_tasks
        gc.collect()
        await asyncio.sleep(0)
        assert not loop_errors

    asyncio.run(run_and_check())


async def connect(address: str, namespace: str) -> AsyncStore:
    return await open_async_etcd(EtcdSettings(endpoints=(address,), timeout=5.0), namespace)


@contextlib.asynccontextmanager
async def connected(address: str, namespace: str) -> AsyncIterator[AsyncStore]:
    store = await connect(address, namespace)
    try:
        yield store
    finally:
        await store.close()


async def committed(store: AsyncStore, vm: str, value: bytes, author: str, *wake: str) -> int:
    """Commit in the session ``author``, wake the sessions in ``wake``, and return the version."""
    reply = await store.commit(vm, (await store.read(vm)).version, value, author, wake)
    assert isinstance(reply, Committed)
    return reply.version


async def received(store: AsyncStore, session: str, last: Event) -> list[Event]:
    """Collect the session's events until ``last`` arrives, retrying on `BackendUnavailable`."""
    events: list[Event] = []
    async with asyncio.timeout(20.0):
        while last not in events:
            with contextlib.suppress(BackendUnavailable):
                events += await store.receive(session, 1.0)
    return events


async def start_commits(
    commits: int, store: AsyncStore, session_id: str
) -> list[asyncio.Task[Any]]:
    """Start ``commits`` commit tasks, which stay in flight while the proxy is stalled."""
    tasks = [
        asyncio.create_task(store.commit(f"vm-{number}", ABSENT, b"x", session_id, ()))
        for number in range(commits)
    ]
    await asyncio.sleep(0.1)
    return tasks


def test_many_commits_share_one_connection(proxy: Proxy, fresh_namespace: str) -> None:
    async def steps() -> None:
        async with connected(proxy.address, fresh_namespace) as store:
            session_id = await store.open_session(TTL, "me")
            commits = [
                store.commit(f"vm-{i}", ABSENT, b"%d" % i, session_id, (session_id,))
                for i in range(300)
            ]
            replies = await asyncio.gather(*commits, store.keep_alive(session_id))
            assert replies.pop() is True
            versions = {f"vm-{i}": reply.version for i, reply in enumerate(replies)}  # type: ignore[union-attr]
            assert len(set(versions.values())) == 300
            # `_clients` are the proxy's open connections from clients.
            assert len(proxy._clients) == 1
            results = {vm: value.version async for vm, value in store.scan()}
            assert results == versions
            last = max(versions, key=versions.__getitem__)
            events = await received(
                store, session_id, Woken(last, versions[last], last.partition("-")[2].encode())
            )
            assert len(events) == 300

    run_checked(steps())


def test_calls_aborted_by_close_cause_no_errors_in_the_next_loop(
    proxy: Proxy, fresh_namespace: str
) -> None:
    loop_errors: list[str] = []

    async def steps() -> None:
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: loop_errors.append(str(context)))
        store = await connect(proxy.address, fresh_namespace)
        session_id = await store.open_session(TTL, "me")
        proxy.stall()
        tasks = await start_commits(1000, store, session_id)
        await store.close()
        results = await asyncio.gather(*tasks, return_exceptions=True)
        assert {type(outcome) for outcome in results} == {BackendUnavailable}
        proxy.flow()

    for _ in range(5):
        asyncio.run(steps())  # the loop closes at once, without waiting for late callbacks
    assert not loop_errors


def test_closed_store_leaves_no_tasks(etcd_server: EtcdNode, fresh_namespace: str) -> None:
    async def steps() -> None:
        before = asyncio.all_tasks()
        for iteration in range(10):
            async with connected(etcd_server.address, fresh_namespace) as store:
                if iteration % 2:
                    session_id = await store.open_session(TTL, "me")
                    await committed(store, "vm", b"x", session_id, session_id)
            assert asyncio.all_tasks() == before

    run_checked(steps())


def test_watch_starts_no_thread(etcd_server: EtcdNode, fresh_namespace: str) -> None:
    async def steps() -> None:
        before = set(threading.enumerate())
        async with connected(etcd_server.address, fresh_namespace) as store:
            session_id = await store.open_session(TTL, "me")
            version = await committed(store, "vm", b"x", session_id, session_id)
            await received(store, session_id, Woken("vm", version, b"x"))
            assert set(threading.enumerate()) <= before

    run_checked(steps())


def test_watch_recovers_when_the_application_cancels_all_tasks(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    async def steps() -> None:
        initial_tasks = asyncio.all_tasks()
        async with connected(etcd_server.address, fresh_namespace) as store:
            session_id = await store.open_session(TTL, "me")
            for _ in range(5):
                version = await committed(store, "vm", b"x", session_id, session_id)
                await received(store, session_id, Woken("vm", version, b"x"))
                # The list is empty, and the assertion fails, if the store has no task to cancel.
                assert [task.cancel() for task in asyncio.all_tasks() - initial_tasks]

    run_checked(steps())


def test_crashed_watch_reader_is_reported_and_replaced(
    etcd_server: EtcdNode, fresh_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def steps() -> None:
        loop_errors: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: loop_errors.put_nowait(context))
        async with connected(etcd_server.address, fresh_namespace) as store:
            session_id = await store.open_session(TTL, "me")
            with monkeypatch.context() as broken:
                broken.setattr("distjob_etcd.watches.Watches.handle_response", lambda *_: 1 / 0)
                version = await committed(store, "vm", b"x", session_id, session_id)
                assert isinstance((await loop_errors.get())["exception"], ZeroDivisionError)
            await received(store, session_id, Woken("vm", version, b"x"))

    run_checked(steps())


def test_calls_from_a_forked_process_fail_and_leave_the_store_usable(
    etcd_server: EtcdNode, fresh_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def steps() -> None:
        async with connected(etcd_server.address, fresh_namespace) as store:
            with monkeypatch.context() as forked:
                # A different process id makes the store assume that it is in a forked child.
                forked.setattr("os.getpid", lambda: -1)
                for call in (store.read("vm"), store.receive("x", 1.0), store.keep_alive("x")):
                    # `failed` asserts `BackendUnavailable` and returns the error.
                    assert "before a fork" in str(await failed(call))
                store.interrupt()
                await store.close()
            assert (await store.read("vm")).value is None

    run_checked(steps())
