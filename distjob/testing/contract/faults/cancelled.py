"""Fault tests for asyncio stores: cancellation at any point, and use from another event loop.

`settle` makes the store reject a session's commits that are still in transit.

``commit(vm, expected_version, value, author, wake)`` is a compare-and-set.
``author`` is the session that writes, and ``wake`` names the sessions to notify.
A value of None deletes the VM's value.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING

import pytest

from distjob.store import ABSENT, AsyncStore, Committed, Event, Settled, Stale, Woken
from distjob.testing.contract.faults.base import (
    DELIVERY_TIME,
    TTL,
    FaultFixtures,
    async_failed,
    run_checked,
)
from distjob.testing.contract.helpers import EVENT_TIMEOUT

if TYPE_CHECKING:
    from distjob.testing.tcp_proxy import Proxy

RECEIVE_STARTUP = 0.05
"""The seconds after which a `receive` has checked for events and is waiting."""
Opened = Callable[..., AbstractAsyncContextManager[AsyncStore]]


class Cancellation(FaultFixtures):
    """Cancellation affects no other call, loses no event, and leaks no task, thread or connection.

    ``opened`` opens an asyncio store. `BackendUnavailable.unanswered` means that a change may have
    been applied.
    """

    def test_cancelled_commit_does_not_affect_concurrent_commits(self, opened: Opened) -> None:
        async def scenario() -> None:
            async with opened(timeout=TTL) as store:
                session = await store.open_session(TTL, "me")
                for iterations in range(6):
                    replies = await commit_and_cancel_half(
                        store, session, f"vm-{iterations}", iterations
                    )
                    await asyncio.wait_for(store.settle(session), EVENT_TIMEOUT)
                    for vm, reply in replies.items():
                        result = await store.read(vm)
                        if isinstance(reply, Committed):
                            assert result.version == reply.version
                        else:
                            assert isinstance(reply, asyncio.CancelledError), reply
                        next_reply = await store.commit(vm, result.version, b"y", session, ())
                        assert isinstance(next_reply, Committed), "the value changed after settle"

        run_checked(scenario())

    def test_cancelled_commit_does_not_affect_others_while_network_stalls(
        self, opened: Opened, proxy: Proxy
    ) -> None:
        async def scenario() -> None:
            async with opened(proxy.address, timeout=TTL) as store:
                session = await store.open_session(TTL, "me")
                proxy.stall()
                commits = [
                    asyncio.create_task(store.commit(f"vm-{number}", ABSENT, b"x", session, ()))
                    for number in range(20)
                ]
                await asyncio.sleep(0.2)
                for commit in commits[::2]:
                    commit.cancel()
                await asyncio.wait(commits[::2])
                proxy.flow()
                replies = await asyncio.gather(*commits[1::2])
                assert {type(reply) for reply in replies} == {Committed}

        run_checked(scenario())

    def test_cancelled_receive_loses_no_event(self, opened: Opened) -> None:
        async def scenario() -> None:
            async with opened() as store, opened() as other:
                session = await store.open_session(3 * TTL, "me")
                other_session = await other.open_session(3 * TTL, "you")
                await store.receive(session, 0.0)
                received: list[Event] = []
                sent: list[Event] = []
                for attempt in range(40):
                    receiving = asyncio.create_task(store.receive(session, EVENT_TIMEOUT))
                    if attempt % 2:
                        await asyncio.sleep(RECEIVE_STARTUP)
                    commit = other.commit(f"vm-{attempt}", ABSENT, b"x", other_session, (session,))
                    committing = asyncio.create_task(commit)
                    if attempt % 2:
                        await asyncio.wait([committing])
                    # vary the point in the delivery at which the receive is cancelled
                    for _ in range(attempt // 2):
                        await asyncio.sleep(0)
                    receiving.cancel()
                    reply = await committing
                    assert isinstance(reply, Committed)
                    sent.append(Woken(f"vm-{attempt}", reply.version, b"x"))
                    await asyncio.wait([receiving])
                    if not receiving.cancelled():
                        received += receiving.result()
                    async with asyncio.timeout(EVENT_TIMEOUT):
                        # wait now, because a later wake-up may replace an undelivered one
                        while len(received) < len(sent):
                            received += await store.receive(session, 1.0)
                assert received == sent

        run_checked(scenario())

    def test_store_stays_usable_after_operations_are_cancelled(self, opened: Opened) -> None:
        async def scenario() -> None:
            async with opened() as store:
                session = await store.open_session(TTL, "me")
                for iterations in range(10):
                    operations = [
                        asyncio.create_task(operation)
                        for operation in (
                            store.open_session(1.0, "x"),
                            store.keep_alive(session),
                            store.read("vm"),
                            store.commit("vm", ABSENT, None, session, (session,)),
                            store.remaining([session, "x"]),
                            store.receive(session, EVENT_TIMEOUT),
                            store.settle(session),
                            store.close_session("none"),
                        )
                    ]
                    for _ in range(iterations):
                        await asyncio.sleep(0.0005)
                    for operation in operations:
                        operation.cancel()
                    await asyncio.gather(*operations, return_exceptions=True)
                await store.settle(session)
                current = await store.read("vm")
                reply = await store.commit("vm", current.version, b"last", session, (session,))
                assert isinstance(reply, Committed)
                async with asyncio.timeout(EVENT_TIMEOUT):
                    while Woken("vm", reply.version, b"last") not in await store.receive(
                        session, 1.0
                    ):
                        pass

        run_checked(scenario())

    def test_cancelled_connect_leaks_no_task_or_thread(self, opened: Opened) -> None:
        async def scenario() -> None:
            for timeout in (0.0, 0.0005, 0.001, 0.005, 0.02):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(timeout), opened():
                        pass
            async with opened() as store:
                assert (await store.read("vm")).version == ABSENT

        before = set(threading.enumerate())
        run_checked(scenario())
        for thread in set(threading.enumerate()) - before:
            thread.join(EVENT_TIMEOUT)
            assert not thread.is_alive(), f"thread {thread.name} was leaked"

    def test_cancelled_connect_to_silent_server_leaks_no_task(
        self, opened: Opened, proxy: Proxy
    ) -> None:
        async def scenario() -> None:
            proxy.stall()
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.2), opened(proxy.address):
                    pass
            proxy.flow()

        run_checked(scenario())

    def test_cancelled_close_still_closes_store(self, opened: Opened) -> None:
        async def scenario() -> None:
            for iterations in range(5):
                async with opened() as store:
                    session = await store.open_session(TTL, "me")
                    closing = asyncio.create_task(store.close())
                    for _ in range(iterations):
                        await asyncio.sleep(0)
                    closing.cancel()
                    await asyncio.wait([closing])
                    if iterations:
                        assert "closed" in str(await async_failed(store.keep_alive(session)))

        run_checked(scenario())

    def test_close_fails_pending_operations(self, opened: Opened, proxy: Proxy) -> None:
        """Their tasks were not cancelled, so they must not raise `CancelledError`."""

        async def scenario() -> None:
            async with opened(proxy.address, timeout=TTL) as store:
                session = await store.open_session(TTL, "me")
                receiving = asyncio.create_task(store.receive(session, 3 * EVENT_TIMEOUT))
                proxy.stall()
                commits = [
                    asyncio.create_task(store.commit(f"vm-{number}", ABSENT, b"x", session, ()))
                    for number in range(3)
                ]
                reading = asyncio.create_task(store.read("vm"))
                await asyncio.sleep(0.2)
                await asyncio.gather(store.close(), store.close())
                await asyncio.wait([receiving], timeout=EVENT_TIMEOUT)
                error = receiving.exception()
                assert error is None or "closed" in str(error)
                failures = [await async_failed(_result(commit)) for commit in commits]
                assert not (await async_failed(_result(reading))).unanswered
                proxy.flow()
            # A commit that was still waiting for a connection may truthfully be "not sent".
            if not_sent := [n for n, failure in enumerate(failures) if not failure.unanswered]:
                await asyncio.sleep(DELIVERY_TIME)
                async with opened() as store:
                    for number in not_sent:
                        current = await store.read(f"vm-{number}")
                        assert current.value is None, "a commit that was not sent is applied"

        run_checked(scenario())

    def test_use_from_another_event_loop_is_refused(self, opened: Opened) -> None:
        async def use_in_other_loop(store: AsyncStore) -> None:
            for operation in (store.read("vm"), store.receive("x", 1.0), store.close()):
                assert "event loop" in str(await async_failed(operation))

        async def scenario() -> None:
            async with opened() as store:
                await asyncio.to_thread(asyncio.run, use_in_other_loop(store))
                assert (await store.read("vm")).value is None

        run_checked(scenario())


async def commit_and_cancel_half(
    store: AsyncStore, session: str, vm: str, iterations: int
) -> dict[str, object]:
    """Start ten commits and cancel every second one after ``iterations`` event loop iterations.

    Return each commit's reply or exception by VM name.
    """
    commits = {
        f"{vm}-{number}": asyncio.create_task(
            store.commit(f"{vm}-{number}", ABSENT, b"x", session, ())
        )
        for number in range(10)
    }
    for _ in range(iterations):
        await asyncio.sleep(0)
    for commit in list(commits.values())[::2]:
        commit.cancel()
    result = await asyncio.gather(*commits.values(), return_exceptions=True)
    assert not any(isinstance(reply, Settled | Stale) for reply in result)
    assert all(isinstance(reply, Committed) for reply in result[1::2])
    return dict(zip(commits, result, strict=True))


async def _result(task: asyncio.Task[object]) -> object:
    return await task
