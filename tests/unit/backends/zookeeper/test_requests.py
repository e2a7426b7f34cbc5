"""Requests through kazoo: results, timeouts, the in-flight limit, and the kazoo API in use.

``change=True`` marks a write. A fault's ``applied`` says whether the write was applied ("unknown"
means in doubt), and ``permanent`` that the error is permanent.
"""

from __future__ import annotations

import asyncio
import sys
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Any

import kazoo
import pytest
from kazoo.exceptions import (
    BadVersionError,
    ConnectionLoss,
    NoAuthError,
    NoNodeError,
    RolledBackError,
    RuntimeInconsistency,
)
from kazoo.handlers.threading import (
    AsyncResult,
    KazooTimeoutError,
    SequentialThreadingHandler,
)
from kazoo.protocol.states import KeeperState

from distjob.backend._net.names import ClientResolver
from distjob.backend.connection import StoreError
from distjob.backend.runtime import Runtime, run_sync
from distjob.backend.threads import Threads
from distjob_zookeeper import ZookeeperSettings
from distjob_zookeeper.client import requests
from distjob_zookeeper.client.factory import client_factory
from distjob_zookeeper.client.requests import (
    InflightLimiter,
    MultiFailure,
    Requester,
    RequestResult,
)
from distjob_zookeeper.client.sockets import SocketHandler
from support.fixtures.concurrency import RunScenario, in_tasks, in_threads
from support.interrupts import follows_c_call

TIMEOUT = 20.0


@pytest.fixture
def handler() -> Iterator[SequentialThreadingHandler]:
    handler = SequentialThreadingHandler()
    handler.start()
    yield handler
    handler.stop()


@pytest.fixture
def new_result(handler: SequentialThreadingHandler) -> Callable[[], RequestResult]:
    return partial(RequestResult, handler)


def call_later(call: Callable[[], object]) -> None:
    """Run ``call`` in another thread after 20 ms."""
    timer = threading.Timer(0.02, call)
    timer.daemon = True
    timer.start()


def client(last_read_at: float = float("inf"), abort: Callable[[], object] = print) -> Any:
    """Return a stub of a kazoo client. The tests set the results of its requests themselves."""
    transport = SimpleNamespace(last_read_at=last_read_at, abort=abort, aborted=False)
    return SimpleNamespace(
        handler=SimpleNamespace(transport=transport),
        logger=SimpleNamespace(last_message=""),
        hosts=[("there", 2181)],
        connected=True,
    )


# -- results --------------------------------------------------------------------------------------


def test_callback_runs_once_and_immediately_in_the_thread_that_sets_the_result(
    new_result: Callable[[], RequestResult],
) -> None:
    notified: list[object] = []

    def callback() -> None:
        notified.append(threading.current_thread())

    first, second = new_result(), new_result()
    first.on_ready(callback)
    first.set(1)
    first.set_exception(RuntimeError())  # kazoo does this to a queued request on disconnect
    assert notified == [threading.current_thread()]
    second.set_exception(ConnectionLoss())
    second.on_ready(callback)
    assert len(notified) == 2


def test_callback_runs_even_if_the_handler_was_stopped(
    handler: SequentialThreadingHandler, new_result: Callable[[], RequestResult]
) -> None:
    """A stopped kazoo handler discards the callbacks that it has not run yet."""
    notified = threading.Event()
    waiting = new_result()
    waiting.on_ready(notified.set)
    handler.stop()
    waiting.set(1)
    assert notified.is_set()


@pytest.mark.parametrize("before", [0, 1, 2, 3])
@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 2, 0)])
def test_request_waits_for_all_results_in_any_order(
    run_scenario: RunScenario,
    new_result: Callable[[], RequestResult],
    before: int,
    order: tuple[int, ...],
) -> None:
    async def steps(runtime: Runtime) -> None:
        requester = Requester(client(), runtime, TIMEOUT)
        results = [new_result() for _ in order]
        for index in order[:before]:
            results[index].set(index)

        def set_remaining() -> None:
            for index in order[before:]:
                results[index].set(index)

        call_later(set_remaining)
        assert await requester.request(*(lambda _, item=item: item for item in results)) == [
            0,
            1,
            2,
        ]

    run_scenario(steps)


@pytest.mark.parametrize("change", [False, True])
def test_timeout_raises_a_fault_and_leaves_only_a_write_in_doubt(
    run_scenario: RunScenario, new_result: Callable[[], RequestResult], change: bool
) -> None:
    async def steps(runtime: Runtime) -> None:
        requester = Requester(client(), runtime, 0.05)
        with pytest.raises(
            StoreError, match=r"there:2181 did not answer within [\d.]+ s"
        ) as caught:
            await requester.request(lambda _: new_result(), change=change)
        assert caught.value.applied == ("unknown" if change else "no")

    run_scenario(steps)


def test_failed_multi_reports_the_failing_operation_or_raises(
    new_result: Callable[[], RequestResult],
) -> None:
    async def steps(runtime: Runtime) -> None:
        requester = Requester(client(), runtime, TIMEOUT)

        async def outcome(*results: object) -> object:
            done = new_result()
            done.set(list(results))
            (response,) = await requester.request(lambda _: done, change=True)
            return response

        bad = BadVersionError()
        refused = await outcome(RolledBackError(), bad, RuntimeInconsistency())
        assert refused == MultiFailure(1, bad)
        assert await outcome("/path", 1) == ["/path", 1]
        assert await outcome() == []
        with pytest.raises(StoreError, match="NoAuthError") as caught:
            await outcome(RolledBackError(), NoAuthError(), RuntimeInconsistency())
        assert caught.value.applied == "no"
        assert caught.value.permanent
        with pytest.raises(StoreError):
            await outcome(RolledBackError(), RuntimeInconsistency())

    in_threads(steps)


def test_errors_leave_only_writes_in_doubt_and_no_node_is_returned(
    new_result: Callable[[], RequestResult],
) -> None:
    async def steps(runtime: Runtime) -> None:
        requester = Requester(client(), runtime, TIMEOUT)
        for error, applied in ((ConnectionLoss(), "unknown"), (RuntimeError("xids"), "unknown")):
            done = new_result()
            done.set_exception(error)
            with pytest.raises(StoreError) as caught:
                await requester.request(lambda _, done=done: done, change=True)
            assert caught.value.applied == applied
            assert caught.value.__cause__ is error
            with pytest.raises(StoreError) as caught:
                await requester.request(lambda _, done=done: done)
            assert caught.value.applied == "no"
        gone = new_result()
        gone.set_exception(NoNodeError())
        (response,) = await requester.request(lambda _: gone)
        assert isinstance(response, NoNodeError)

    in_threads(steps)


@pytest.mark.parametrize("refused", [0, 1])
def test_batch_of_writes_is_in_doubt_if_any_one_is_refused(
    new_result: Callable[[], RequestResult], refused: int
) -> None:
    """ZooKeeper applies the other requests, also those that follow the refused one."""

    async def steps(runtime: Runtime) -> None:
        requester, results = Requester(client(), runtime, TIMEOUT), [new_result(), new_result()]
        results[refused].set([NoAuthError()])
        results[1 - refused].set(["/path"])
        with pytest.raises(StoreError, match="NoAuthError") as caught:
            await requester.request(*(lambda _, item=item: item for item in results), change=True)
        assert caught.value.applied == "unknown"

    in_threads(steps)


@pytest.mark.second_tier
def test_timeout_aborts_the_socket_only_if_nothing_was_received(
    new_result: Callable[[], RequestResult],
) -> None:
    aborted: list[bool] = []
    silent_client = client(last_read_at=0.0, abort=lambda: aborted.append(True))

    async def steps(runtime: Runtime) -> None:
        requester = Requester(silent_client, runtime, 1.2)
        with pytest.raises(StoreError):
            await requester.request(lambda _: new_result())
        assert len(aborted) == 1
        silent_client.handler.transport.last_read_at = float("inf")  # other data has arrived since
        with pytest.raises(StoreError):
            await requester.request(lambda _: new_result())
        assert len(aborted) == 1

    in_threads(steps)


# -- in-flight limit ------------------------------------------------------------------------------


def test_full_limiter_admits_waiters_in_order() -> None:
    async def steps(runtime: Runtime) -> None:
        limiter = InflightLimiter(runtime, 10)
        for batch, size in ("a", 1), ("b", 1), ("c", 8):
            assert await limiter.acquire(batch, size, 0.0)
        admitted: list[int] = []

        async def enter(number: int, size: int) -> None:
            assert await limiter.acquire(number, size, TIMEOUT)
            admitted.append(number)

        tasks = [asyncio.create_task(enter(number, size)) for number, size in enumerate((1, 11, 1))]
        assert not await limiter.acquire("late", 1, 0.05), "must time out"
        assert admitted == []
        call_later(partial(limiter.release, "a"))
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        assert admitted == [0]
        limiter.release("b")
        tasks[1].cancel()  # its batch would have waited until nothing is in flight
        await tasks[2]
        assert admitted == [0, 2]
        for held in "c", 0, 2:
            limiter.release(held)
        assert await limiter.acquire("big", 11, 0.0), "an idle limiter admits a batch of any size"

    in_tasks(steps)


def test_waiter_cancelled_as_it_is_admitted_releases_its_capacity() -> None:
    async def steps(runtime: Runtime) -> None:
        limiter = InflightLimiter(runtime, 1)
        assert await limiter.acquire("a", 1, 0.0)
        task = asyncio.create_task(limiter.acquire("b", 1, TIMEOUT))
        await asyncio.sleep(0)
        limiter.release("a")
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert await limiter.acquire("c", 1, 0.0)

    in_tasks(steps)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("is_full", [False, True])
def test_exception_from_a_signal_handler_leaks_no_slot(
    new_result: Callable[[], RequestResult], is_full: bool
) -> None:
    """Handlers run at the start of a function and after a call of C code. Try each such point."""
    stub, done, runtime = client(), new_result(), Threads()
    stub._connection = None
    done.set(1)

    def interrupt(frame: Any, event: str, _: object) -> None:
        nonlocal remaining
        runs_handlers = event == "call" or follows_c_call(frame, event)
        if runs_handlers and frame.f_code.co_filename == requests.__file__:
            remaining -= 1
            if remaining < 0:
                raise KeyboardInterrupt

    for point in count():
        requester, remaining = Requester(stub, runtime, 0.001), point
        limiter = requester.limiter
        taken = requests.MAX_IN_FLIGHT if is_full else 0
        assert run_sync(limiter.acquire("other", taken, 0.0))
        with suppress(KeyboardInterrupt, StoreError):
            sys.setprofile(interrupt)
            run_sync(requester.request(lambda _: done, lambda _: done))
        sys.setprofile(None)
        assert (limiter.in_flight, bool(limiter.waiting)) == (taken, False), point
        if remaining >= 0:
            break
    assert point > 10
    runtime.close()


def test_limit_holds_across_threads() -> None:
    """`run_sync` runs a coroutine to completion without an event loop."""
    runtime = Threads()
    limiter, in_flight, counts = InflightLimiter(runtime, 3), [], []

    def work() -> None:
        for _ in range(200):
            batch = object()
            assert run_sync(limiter.acquire(batch, 1, TIMEOUT))
            in_flight.append(1)
            counts.append(len(in_flight))
            in_flight.pop()
            limiter.release(batch)

    threads = [threading.Thread(target=work) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT)
    assert len(counts) == 1600
    assert max(counts) <= 3
    assert run_sync(limiter.acquire("all", 3, 0.0))
    runtime.close()


# -- kazoo's API ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("make_subclass", "make_base"),
    [
        (lambda: RequestResult(SequentialThreadingHandler()), lambda: AsyncResult(None)),
        (lambda: SocketHandler(1.0, 1.0, None, ClientResolver()), SequentialThreadingHandler),
    ],
)
def test_subclasses_of_kazoo_classes_override_only_the_intended_names(
    make_subclass: Callable[[], Any], make_base: Callable[[], Any]
) -> None:
    instance, base = make_subclass(), make_base()
    added = set(vars(instance)) - set(vars(base))
    assert added
    assert not [name for name in added if hasattr(base, name)]
    changed = {name for name in vars(type(instance)) if not name.startswith("__")}
    public = {name for name in changed if hasattr(base, name)}
    handler_methods = {"async_result", "create_connection", "select", "sleep_func", "start", "stop"}
    assert public <= {"get_nowait", "set", "set_exception", *handler_methods}


def test_kazoo_has_every_attribute_that_the_backend_uses() -> None:
    """This detects an incompatible kazoo release. The names were verified for ``kazoo<3``."""
    assert int(kazoo.__version__.partition(".")[0]) < 3
    make_client, _ = client_factory(ZookeeperSettings(hosts="a:1,[::1]:2"), 20.0)
    client = make_client()
    for name in (
        *("start_async", "stop", "close", "add_listener", "client_id", "client_state", "connected"),
        *("get_async", "get_children_async", "exists_async", "sync_async", "get_acls_async"),
        *("transaction", "handler", "logger", "hosts", "chroot", "use_ssl", "ca", "certfile"),
        *("keyfile", "keyfile_password", "verify_certs", "check_hostname", "auth_data"),
        "default_acl",
    ):
        assert hasattr(client, name), name
    transaction = client.transaction()
    transaction.create("/a", b"", ephemeral=True)
    transaction.check("/a", 0)
    transaction.set_data("/a", b"", 0)
    transaction.delete("/a")
    assert len(transaction.operations) == 4
    for name in ("async_result", "create_connection", "select", "stop", "sleep_func"):
        assert callable(getattr(SequentialThreadingHandler, name)), name
    assert isinstance(client.handler.async_result(), RequestResult)
    assert client.client_state == KeeperState.CLOSED
    with pytest.raises(KazooTimeoutError):
        client.handler.async_result().get_nowait()


def test_limit_leaves_capacity_for_urgent_requests() -> None:
    """At about 270 unsent requests, kazoo blocks the caller on its wake-up pipe."""
    assert requests.MAX_IN_FLIGHT + 50 < 270


def test_result_is_freed_without_the_garbage_collector() -> None:
    """With 100,000 leases, each garbage collection pauses all threads for half a second."""
    result, ready = RequestResult(SequentialThreadingHandler()), threading.Event()
    requests._when_all_ready([result], ready.set)
    result.set(b"x")
    reference = weakref.ref(result)
    del result
    assert ready.is_set()
    assert reference() is None
