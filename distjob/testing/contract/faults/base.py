"""Fixtures and helpers for the tests of `FaultContract`.

A wake-up (`Woken`) notifies a session of a changed value. `Missed` reports that wake-ups may have
been lost. A commit's author is the session that writes.
"""

from __future__ import annotations

import asyncio
import gc
import secrets
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, Protocol

import pytest

from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import AsyncStore, Committed, Event, Missed, Store, Woken
from distjob.testing.contract.faults.harness import At, Harness
from distjob.testing.contract.helpers import EVENT_TIMEOUT, try_until
from distjob.testing.sync_adapter import LoopThread, OnLoop
from distjob.testing.tcp_proxy import Proxy

TTL = 10.0
"""The TTL in seconds for sessions that must outlive their test."""
TIMEOUT = 2.0
"""The default request timeout of a store, in seconds."""
DELIVERY_TIME = 1.0
"""The seconds within which a delayed request reaches the server once it is released."""


class Connect(Protocol):
    """The type of the ``connect`` fixture: opens a store that is closed after the test."""

    def __call__(
        self,
        address: str = "",
        *,
        ttl: float = TTL,
        timeout: float = TIMEOUT,
        namespace: str = "",
        **more: Any,
    ) -> Store: ...


class FaultFixtures:
    """The fixtures of the fault tests. A subclass must override `harness`."""

    @pytest.fixture
    def harness(self) -> Harness:
        """Return the `Harness` that locates and controls the server."""
        msg = "override the fixture `harness`"
        raise NotImplementedError(msg)

    @pytest.fixture
    def namespace(self) -> str:
        """Return a unique namespace for this test."""
        return f"faults-{secrets.token_hex(6)}"

    @pytest.fixture(params=["threads", "asyncio"])
    def connect(
        self, request: pytest.FixtureRequest, harness: Harness, namespace: str
    ) -> Iterator[Connect]:
        """Yield a function that opens a store, by default directly on the harness's server.

        Each test runs twice: with blocking stores, and with asyncio stores that share one event
        loop and are wrapped in the blocking interface.
        """
        default_namespace = namespace
        with ExitStack() as stack:
            thread = LoopThread() if request.param == "asyncio" else None
            if thread is not None:
                stack.callback(close_loop, thread)

            def connect(
                address: str = "",
                *,
                ttl: float = TTL,
                timeout: float = TIMEOUT,
                namespace: str = "",
                **more: Any,
            ) -> Store:
                at = At(
                    address=address or harness.address,
                    namespace=namespace or default_namespace,
                    ttl=ttl,
                    timeout=timeout,
                    more=more,
                )
                store: Store = (
                    harness.opened(at)
                    if thread is None
                    else OnLoop(partial(harness.opened_async, at), thread)
                )
                stack.callback(store.close)
                return store

            yield connect

    @pytest.fixture
    def proxy(self, harness: Harness) -> Iterator[Proxy]:
        """Yield a TCP proxy to the server that can drop or delay traffic."""
        harness.need("network")
        with Proxy((harness.host, harness.port)) as proxy:
            yield proxy

    @pytest.fixture
    def through(self, connect: Connect, proxy: Proxy) -> Store:
        """Return a store that is connected through ``proxy``."""
        return connect(proxy.address)

    @pytest.fixture
    def opened(self, harness: Harness, namespace: str) -> Callable[..., Any]:
        """Return a factory of asyncio stores, used as ``async with opened(address) as store``."""

        @asynccontextmanager
        async def opened(address: str = "", timeout: float = TIMEOUT) -> AsyncIterator[AsyncStore]:
            at = At(
                address=address or harness.address, namespace=namespace, ttl=TTL, timeout=timeout
            )
            store = await harness.opened_async(at)
            try:
                yield store
            finally:
                await store.close()

        return opened


def close_loop(thread: LoopThread) -> None:
    """Close the event loop, and assert that it had no leaked task or unhandled error."""
    leaks = thread.close()
    assert not leaks, leaks


def failed(operation: Callable[[], object]) -> BackendUnavailable:
    """Assert that ``operation`` raises `BackendUnavailable`, and return the error."""
    with pytest.raises(BackendUnavailable) as caught:
        operation()
    return caught.value


async def async_failed(operation: Coroutine[Any, Any, object]) -> BackendUnavailable:
    """Assert that awaiting ``operation`` raises `BackendUnavailable`, and return the error."""
    with pytest.raises(BackendUnavailable) as caught:
        await operation
    return caught.value


def receive_until(store: Store, session: str, *until: Event | type[Event]) -> list[Event]:
    """Receive until one of the events or event types in ``until`` arrives. Return all events.

    `BackendUnavailable` is ignored. The wait fails after `EVENT_TIMEOUT` seconds.
    """
    events: list[Event] = []
    deadline = clock.monotonic() + EVENT_TIMEOUT
    while not any(event in until or type(event) in until for event in events):
        assert clock.monotonic() < deadline, f"none of {until} arrived; received {events}"
        with suppress(BackendUnavailable):
            events += store.receive(session, 1.0)
    return events


def commit_with_retry(
    store: Store, vm: str, author: str, *wake: str, value: bytes | None = b"x"
) -> int:
    """Overwrite the value of ``vm``, retrying on conflicts and outages. Return the new version."""
    deadline = clock.monotonic() + EVENT_TIMEOUT
    while True:
        assert clock.monotonic() < deadline, f"no commit succeeded within {EVENT_TIMEOUT} s"
        try:
            reply = store.commit(vm, store.read(vm).version, value, author, wake)
        except BackendUnavailable:
            threading.Event().wait(0.05)
            continue
        if isinstance(reply, Committed):
            return reply.version


def assert_value_stays(store: Store, vm: str, value: bytes | None) -> None:
    """Assert that ``vm`` keeps ``value`` for as long as a released request needs to arrive."""
    deadline = clock.monotonic() + DELIVERY_TIME
    while clock.monotonic() < deadline:
        assert try_until(lambda: store.read(vm)).value == value, "a late request was applied"
        threading.Event().wait(0.05)


def assert_truthful(error: BackendUnavailable, store: Store, vm: str) -> None:
    """Assert that the first commit of ``vm`` is never applied, if ``error`` says it was not sent.

    A store may truthfully say so if the commit was still waiting, as for a new connection.
    """
    if not error.unanswered:
        assert_value_stays(store, vm, None)


def woken_or_missed(events: list[Event], version: int) -> bool:
    """Return whether ``events`` has a wake-up for ``version`` or later, or a `Missed` event."""
    return any(
        isinstance(event, Missed) or (isinstance(event, Woken) and event.version >= version)
        for event in events
    )


def run_checked(scenario: Coroutine[Any, Any, None]) -> None:
    """Run ``scenario`` in a new event loop. Assert that it leaks no task and no unhandled error."""

    async def run_and_check() -> None:
        errors: list[str] = []
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: errors.append(str(context)))
        await asyncio.wait_for(scenario, 3 * EVENT_TIMEOUT)
        leaks = asyncio.all_tasks() - {asyncio.current_task()}
        assert not leaks, leaks
        gc.collect()
        await asyncio.sleep(0)
        assert not errors, errors

    asyncio.run(run_and_check())
