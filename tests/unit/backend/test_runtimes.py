"""The thread and asyncio runtimes (`Runtime`): wake-up events (`Bell`), locks and blocking calls.

``runtime.run_blocking`` runs a blocking call, on asyncio in a worker thread. Calls in the same lane
share a thread.
"""

from __future__ import annotations

import asyncio
import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from math import inf

import pytest

from distjob._util import clock, deadline
from distjob.backend import time_left
from distjob.backend.runtime import Runtime
from distjob.backend.tasks import Tasks
from distjob.errors import BackendUnavailable
from support.fixtures.concurrency import RunScenario

LONG_TIMEOUT = 30.0
"""A timeout in seconds that should never expire, because an event ends the wait first."""


def test_ring_before_wait_ends_the_next_wait(run_scenario: RunScenario) -> None:
    async def scenario(runtime: Runtime) -> None:
        runtime.wakeup.set()
        await runtime.wakeup.wait(LONG_TIMEOUT)

    run_scenario(scenario)


@pytest.mark.parametrize("with_file", [False, True])
def test_ring_from_another_thread_ends_the_wait(run_scenario: RunScenario, with_file: bool) -> None:
    async def scenario(runtime: Runtime) -> None:
        read, write = os.pipe()
        timer = threading.Timer(0.05, runtime.wakeup.set)
        timer.start()
        await runtime.wakeup.wait(LONG_TIMEOUT, [read] if with_file else [])
        await runtime.run_blocking(timer.join)
        os.close(read)
        os.close(write)

    run_scenario(scenario)


def test_readable_descriptor_ends_the_wait_even_if_its_number_is_reused(
    run_scenario: RunScenario,
) -> None:
    async def scenario(runtime: Runtime) -> None:
        for _ in range(3):
            read, write = os.pipe()
            os.write(write, b"!")
            await runtime.wakeup.wait(LONG_TIMEOUT, [read])
            os.close(read)
            os.close(write)

    run_scenario(scenario)


def test_wait_returns_at_its_timeout(run_scenario: RunScenario) -> None:
    async def scenario(runtime: Runtime) -> None:
        started = runtime.monotonic()
        await runtime.wakeup.wait(0.05)
        assert runtime.monotonic() - started >= 0.045  # an event loop rounds to milliseconds
        await runtime.wakeup.wait(0.0)

    run_scenario(scenario)


def test_lock_cannot_be_acquired_while_held(run_scenario: RunScenario) -> None:
    async def scenario(runtime: Runtime) -> None:
        lock = runtime.lock()
        async with lock:
            assert not await lock.take(0.0)
            assert not await lock.take(0.01)
        assert await lock.take(0.0)
        lock.leave()

    run_scenario(scenario)


def test_answered_returns_whether_the_callback_ran_in_time(run_scenario: RunScenario) -> None:
    async def scenario(runtime: Runtime) -> None:
        def later(done: Callable[[], None]) -> None:
            threading.Timer(0.02, done).start()

        assert await runtime.answered(later, LONG_TIMEOUT)
        assert await runtime.answered(lambda done: done(), LONG_TIMEOUT)
        assert not await runtime.answered(lambda _: None, 0.01)

    run_scenario(scenario)


def test_sleep_lasts_for_its_duration(run_scenario: RunScenario) -> None:
    async def scenario(runtime: Runtime) -> None:
        start = runtime.monotonic()
        await runtime.sleep(-1.0)
        await runtime.sleep(0.02)
        assert runtime.monotonic() - start >= 0.019

    run_scenario(scenario)


def test_wait_for_socket_returns_whether_it_became_ready(run_scenario: RunScenario) -> None:
    async def scenario(runtime: Runtime) -> None:
        ours, theirs = socket.socketpair()
        with ours, theirs:
            ours.settimeout(0)
            assert await runtime.wait_for_socket(ours.fileno(), 0.0, write=True)
            for seconds in (-1.0, 0.01):
                assert not await runtime.wait_for_socket(ours.fileno(), seconds)
            sender = threading.Timer(0.02, theirs.send, [b"x"])
            sender.start()
            assert await runtime.wait_for_socket(ours.fileno(), LONG_TIMEOUT)
            sender.join()
            assert await runtime.wait_for_socket(ours.fileno(), -1.0)
            with suppress(BlockingIOError):
                while True:
                    ours.send(b"x" * 65536)
            assert not await runtime.wait_for_socket(ours.fileno(), 0.01, write=True)

    run_scenario(scenario)


def test_cancelled_wait_for_socket_stops_watching_it() -> None:
    async def scenario(fd: int) -> None:
        waiting = asyncio.create_task(Tasks().wait_for_socket(fd, LONG_TIMEOUT))
        await asyncio.sleep(0)
        waiting.cancel()
        await asyncio.wait([waiting])
        assert not asyncio.get_running_loop().remove_reader(fd)

    ours, theirs = socket.socketpair()
    with ours, theirs:
        asyncio.run(scenario(ours.fileno()))


def test_time_left_is_limited_by_the_deadline_of_the_call() -> None:
    with deadline.suspended():
        assert time_left(5.0) == 5.0
        deadline.wait_until(clock.monotonic() + 1000)
        assert time_left(5.0) == 5.0 < time_left(inf) <= 1000
        deadline.wait_until(clock.monotonic())
        assert time_left(5.0) <= 0


def test_aside_propagates_result_or_error_and_uses_one_thread_per_lane(
    run_scenario: RunScenario,
) -> None:
    async def scenario(runtime: Runtime) -> None:
        assert await runtime.run_blocking(lambda: 3) == 3
        assert await runtime.run_blocking(
            threading.get_ident, lane="x"
        ) == await runtime.run_blocking(threading.get_ident, lane="x")
        with pytest.raises(KeyError):
            await runtime.run_blocking(lambda: {}[1])

    run_scenario(scenario)


def test_calls_in_a_lane_run_in_order_even_if_a_caller_is_cancelled() -> None:
    async def main() -> list[int]:
        runtime, order, proceed = Tasks(), list[int](), threading.Event()

        def first() -> None:
            proceed.wait(LONG_TIMEOUT)
            order.append(1)

        cancelled = asyncio.create_task(runtime.run_blocking(first, lane="x"))
        await asyncio.sleep(0)
        second = asyncio.create_task(runtime.run_blocking(lambda: order.append(2), lane="x"))
        await asyncio.sleep(0)
        cancelled.cancel()
        proceed.set()
        await second
        runtime.close()
        return order

    assert asyncio.run(main()) == [1, 2]


def test_asyncio_call_without_a_lane_runs_if_cancelled_before_its_thread_starts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Backends close their connections in such a call."""
    proceed, called = threading.Event(), threading.Event()
    run = threading.Thread.run

    def run_late(thread: threading.Thread) -> None:
        proceed.wait(LONG_TIMEOUT)
        run(thread)

    async def main() -> None:
        task = asyncio.create_task(Tasks().run_blocking(called.set))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    monkeypatch.setattr(threading.Thread, "run", run_late)
    asyncio.run(main())
    proceed.set()
    assert called.wait(LONG_TIMEOUT)


def test_asyncio_call_that_is_queued_in_a_lane_is_dropped_if_cancelled() -> None:
    """Otherwise abandoned commits would delay all others while an SQLite file is locked."""

    async def main() -> list[int]:
        runtime, calls, proceed = Tasks(), list[int](), threading.Event()
        first = asyncio.create_task(
            runtime.run_blocking(lambda: proceed.wait(LONG_TIMEOUT), lane="x")
        )
        queued = asyncio.create_task(runtime.run_blocking(lambda: calls.append(1), lane="x"))
        await asyncio.sleep(0)
        queued.cancel()
        await asyncio.wait([queued])
        proceed.set()
        await first
        await runtime.run_blocking(lambda: calls.append(2), lane="x")
        runtime.close()
        return calls

    assert asyncio.run(main()) == [2]


def test_cancelled_wait_does_not_consume_a_ring() -> None:
    async def main() -> None:
        runtime = Tasks()
        waiting = asyncio.create_task(runtime.wakeup.wait(LONG_TIMEOUT))
        await asyncio.sleep(0)
        runtime.wakeup.set()
        waiting.cancel()
        await asyncio.wait([waiting])
        await runtime.wakeup.wait(LONG_TIMEOUT)

    asyncio.run(main())


def test_asyncio_runtime_rejects_another_event_loop() -> None:
    async def make() -> Tasks:
        return Tasks()

    runtime = asyncio.run(make())

    async def use() -> None:
        with pytest.raises(BackendUnavailable, match="another event loop"):
            runtime.check()

    asyncio.run(use())


def test_asyncio_runtime_requires_a_running_event_loop() -> None:
    """This also happens in a forked child, which cannot use its parent's event loop."""
    with pytest.raises(BackendUnavailable, match="no event loop is running"):
        Tasks()
