"""Check that the fault contract fails on deliberately broken stores.

Each store here violates one rule. The normal contract runs show that the unmodified stores pass.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from distjob.backend.wrappers import Blocking
from distjob.errors import BackendUnavailable
from distjob.store import AsyncStore, Event, Reply, Store, Versioned
from distjob.testing.contract import FaultContract
from distjob.testing.contract.faults import At, Harness, cancelled, forks
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore, MemorySubscription
from distjob.testing.tcp_proxy import Proxy
from support.servers import EtcdNode

CONTRACT = FaultContract()
TEST_FAILURES = (AssertionError, pytest.fail.Exception)


class BaseStore(Blocking):
    """A working store. Each subclass breaks one operation."""

    def __init__(self, store: Any) -> None:
        super().__init__(store.operations)


class HidesUnknownOutcome(BaseStore):
    """Reports a commit as not applied when its reply was lost."""

    def commit(self, *args: Any) -> Reply:
        try:
            return super().commit(*args)
        except BackendUnavailable as error:
            # The new error drops the `unanswered` flag, which means "may have been applied".
            raise BackendUnavailable(str(error)) from error


class ResendsCommit(BaseStore):
    """Sends a commit a second time when its reply was lost."""

    def commit(
        self, vm: str, expected: int, value: bytes | None, author: str, wake: Collection[str]
    ) -> Reply:
        try:
            return super().commit(vm, expected, value, author, wake)
        except BackendUnavailable:
            super().commit(vm, self.read(vm).version, value, author, wake)
            raise


class MarksReadsUnanswered(BaseStore):
    """Reports a failed read as a change that may have been applied."""

    def read(self, vm: str) -> Versioned:
        try:
            return super().read(vm)
        except BackendUnavailable as error:
            raise BackendUnavailable(str(error), unanswered=True) from error


class IgnoresSettle(BaseStore):
    def settle(self, session: str) -> None:
        """Do nothing, instead of making the store reject the session's commits in transit."""


class KeepsOldEvents(BaseStore):
    """Delivers the undelivered events of a closed session to the next session."""

    def __init__(self, store: Any) -> None:
        super().__init__(store)
        self._kept: list[Event] = []

    def close_session(self, session: str) -> None:
        self._kept += super().receive(session, 0.2)
        super().close_session(session)

    def receive(self, session: str, timeout: float) -> Sequence[Event]:
        kept, self._kept = self._kept, []
        return kept or super().receive(session, timeout)


class EtcdHarness(Harness):
    def section(self, at: At) -> tuple[str, dict[str, Any]]:
        return "etcd", {"endpoints": [at.address], "timeout": at.timeout}


@pytest.fixture
def proxy(etcd_server: EtcdNode) -> Iterator[Proxy]:
    with Proxy((etcd_server.host, etcd_server.port)) as proxy:
        yield proxy


@pytest.fixture
def connect(proxy: Proxy, fresh_namespace: str) -> Iterator[Callable[..., Store]]:
    """Yield a function that opens an etcd store through the proxy and wraps it in ``broken``."""
    stores: list[Store] = []

    def connect(broken: type[BaseStore], timeout: float = 2.0) -> Store:
        at = At(address=proxy.address, namespace=fresh_namespace, ttl=10.0, timeout=timeout)
        stores.append(EtcdHarness().opened(at))
        return broken(stores[-1])

    yield connect
    for store in stores:
        store.close()


@pytest.mark.parametrize("broken", [HidesUnknownOutcome, ResendsCommit])
def test_contract_detects_mishandled_lost_reply(
    connect: Callable[..., Store], proxy: Proxy, broken: type[BaseStore]
) -> None:
    with pytest.raises(TEST_FAILURES):
        CONTRACT.test_commit_with_lost_reply_is_unanswered_and_applied_once(
            lambda _, timeout: connect(broken, timeout),
            proxy,
            "silent",  # the proxy drops the reply but keeps the connection open
        )


def test_contract_detects_read_reported_as_unanswered(
    connect: Callable[..., Store], proxy: Proxy
) -> None:
    with pytest.raises(TEST_FAILURES):
        CONTRACT.test_failed_read_is_never_unanswered(
            lambda _, timeout: connect(MarksReadsUnanswered, timeout), proxy
        )


def test_contract_detects_settle_that_does_nothing(
    connect: Callable[..., Store], proxy: Proxy
) -> None:
    with pytest.raises(TEST_FAILURES):
        CONTRACT.test_delayed_commit_arriving_after_settle_is_not_applied(
            lambda _, timeout: connect(IgnoresSettle, timeout), proxy
        )


def test_contract_detects_wake_ups_of_previous_session() -> None:
    server = MemoryServer()

    with pytest.raises(TEST_FAILURES):
        CONTRACT.test_new_session_does_not_receive_wake_ups_of_previous_session(
            lambda: KeepsOldEvents(MemoryStore(server))
        )


def test_contract_detects_store_that_ignores_fork(
    tmp_path: Path, fresh_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class SqliteHarness(Harness):
        def section(self, at: At) -> tuple[str, dict[str, Any]]:
            return "sqlite", {"path": str(tmp_path / "jobs.db"), "busy_timeout": at.timeout}

    disable_fork_check = (
        "from distjob.backend.lifecycle import Lifecycle\nLifecycle.forked = False\n"
    )
    monkeypatch.setattr(forks, "_BLOCKING_SCRIPT", disable_fork_check + forks._BLOCKING_SCRIPT)
    with pytest.raises(TEST_FAILURES, match="a child has used the store of its parent"):
        CONTRACT.test_forked_child_neither_hangs_nor_disturbs_parent(
            SqliteHarness(), fresh_namespace, "use"
        )


def test_contract_detects_event_lost_by_cancelled_receive(monkeypatch: pytest.MonkeyPatch) -> None:
    """The broken feed awaits after it has dequeued events, so a cancellation loses them."""
    server, take = MemoryServer(), MemorySubscription.take

    @asynccontextmanager
    async def opened() -> Any:
        store: AsyncStore = AsyncMemoryStore(server)
        try:
            yield store
        finally:
            await store.close()

    async def take_then_sleep(self: MemorySubscription) -> Sequence[tuple[str, Event]]:
        events = await take(self)
        await asyncio.sleep(0.02)
        return events

    # EVENT_TIMEOUT is the contract's timeout for an expected event. Shorten it: this event never
    # comes.
    monkeypatch.setattr(cancelled, "EVENT_TIMEOUT", 2.0)
    monkeypatch.setattr(MemorySubscription, "take", take_then_sleep)
    with pytest.raises((*TEST_FAILURES, TimeoutError)):
        CONTRACT.test_cancelled_receive_loses_no_event(opened)
