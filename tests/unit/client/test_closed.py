"""Tests that a client and its leases raise `ClientClosed` when they cannot be used.

This applies after `close`, in a forked child and in another event loop. A test fails if a public
method is missing from the tables below.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import json
import os
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from math import inf
from typing import Any

import pytest

import distjob
from distjob import BackendUnavailable, Client, ClientClosed, LeaseLost, OutcomeUnknown, aio
from distjob._util import clock
from distjob.hooks import Event, Lost
from distjob.store import Reply, Versioned
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from distjob.testing.sync_adapter import ProxyClient
from support.sessions import renew_now, shorten_intervals
from support.wait import until

TIMEOUT = 20.0
APIS = ("blocking", "asyncio")

CLIENT_CALLS: dict[str, Callable[[Any], object]] = {
    "begin": lambda client: client.begin("vm", "modify"),
    "try_begin": lambda client: client.try_begin("vm", "modify"),
    "begin_agent": lambda client: client.begin_agent("vm", "modify"),
    "begin_async": lambda client: client.begin_async("vm", "save"),
    "begin_many": lambda client: client.begin_many({"vm": "modify"}),
    "reserve": lambda client: client.reserve("vm", "save", operation="op"),
    "begin_step": lambda client: client.begin_step("vm", operation="op", step=1),
    "end_reservation": lambda client: client.end_reservation("vm", operation="op", last_step=1),
    "adopt": lambda client: client.adopt("vm", "save"),
    "abort": lambda client: client.abort("vm"),
    "discard": lambda client: client.discard("vm"),
    "evict": lambda client: client.evict("vm", ["ticket"]),
    "status": lambda client: client.status("vm"),
    "wait_idle": lambda client: client.wait_idle("vm"),
    "list": lambda client: client.list(),
    "orphans": lambda client: client.orphans(),
    "sweep": lambda client: client.sweep(),
    "history": lambda client: client.history("vm"),
    "acquire": lambda client: client.acquire("pool"),
    "resource": lambda client: client.resource("pool"),
    "resources": lambda client: client.resources(),
    "evict_resource": lambda client: client.evict_resource("pool", ["ticket"]),
    "placement": lambda client: client.placement("vm"),
    "placements": lambda client: client.placements(),
    "release_claim": lambda client: client.release_claim("vm", "a", powered_off=True),
    "release_claims": lambda client: client.release_claims("a", powered_off=True),
    "with": lambda client: client.__enter__(),
}
"""Client calls that need the store."""
ALWAYS_ALLOWED = {"close"}
LEASE_CALLS: dict[str, Callable[[Any], object]] = {
    "end": lambda lease: lease.end(),
    "nested": lambda lease: lease.nested(),
    "add_limits": lambda lease: lease.add_limits({"pool": 1}),
    "allow": lambda lease: lease.allow("query"),
    "set_phase": lambda lease: lease.set_phase("copy"),
    "set_labels": lambda lease: lease.set_labels({"name": "web"}),
    "set_progress": lambda lease: lease.set_progress(1),
    "wait_abort": lambda lease: lease.wait_abort(TIMEOUT),
    "detach": lambda lease: lease.detach(),
}
LOCAL_LEASE_CALLS: dict[str, Callable[[Any], object]] = {
    "check": lambda lease: lease.check(),
    "on_lost": lambda lease: lease.on_lost(lambda: None),
    "on_abort": lambda lease: lease.on_abort(lambda _: None),
    "cancel_if_lost": lambda lease: lease.cancel_if_lost().__enter__(),
    "with": lambda lease: lease.__enter__(),
}
"""Lease calls that need no store. After `close`, they report that the job is lost."""


def public_methods(*classes: type) -> set[str]:
    return {
        name
        for kind in classes
        for name in dir(kind)
        if not name.startswith("_") and inspect.isroutine(inspect.getattr_static(kind, name))
    }


def test_call_tables_cover_every_public_method() -> None:
    assert (
        public_methods(Client, aio.AsyncClient) == CLIENT_CALLS.keys() - {"with"} | ALWAYS_ALLOWED
    )
    leases = (distjob.Lease, distjob.AsyncJobLease, aio.Lease, aio.AsyncJobLease)
    assert public_methods(*leases) == (LEASE_CALLS.keys() | LOCAL_LEASE_CALLS.keys()) - {"with"}


@pytest.fixture(params=APIS)
def client(request: pytest.FixtureRequest, server: MemoryServer) -> Iterator[Any]:
    """Yield a client of each API. `ProxyClient` blocks on an `AsyncClient`, its ``_target``."""
    if request.param == "blocking":
        client: Any = Client(HangingStore(server))
        yield client
        client.close()
    else:
        client = ProxyClient(partial(HangingAsyncStore.connect, server))
        yield client
        client.__exit__(None, None, None)


class HangingMixin:
    """A store mixin that can make the next request hang until the store is closed."""

    hang_outcome: str | None = None
    """The outcome of the request that hangs: "unanswered" or "not made". None disables the hang."""

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(server)  # type: ignore[call-arg]  calls the store's __init__
        self.hanging = threading.Event()
        self.released = threading.Event()

    def _hang(self) -> None:
        outcome, self.hang_outcome = self.hang_outcome, None
        if outcome is not None:
            self.hanging.set()
            assert self.released.wait(TIMEOUT)
            raise BackendUnavailable(
                "the connection was closed", unanswered=outcome == "unanswered"
            )


class HangingStore(HangingMixin, MemoryStore):
    def read(self, vm: str) -> Versioned:
        self._hang()
        return super().read(vm)

    def commit(self, *args: Any) -> Reply:
        self._hang()
        return super().commit(*args)

    def read_range(self, *args: Any) -> Versioned:
        self._hang()
        return super().read_range(*args)

    def list_range(self, *args: Any) -> Any:
        self._hang()
        return super().list_range(*args)

    def scan(self) -> Iterator[tuple[str, Versioned]]:
        self._hang()
        return super().scan()

    def close(self) -> None:
        super().close()
        self.released.set()


class HangingAsyncStore(HangingMixin, AsyncMemoryStore):
    async def read(self, vm: str) -> Versioned:
        await asyncio.to_thread(self._hang)
        return await super().read(vm)

    async def commit(self, *args: Any) -> Reply:
        await asyncio.to_thread(self._hang)
        return await super().commit(*args)

    async def read_range(self, *args: Any) -> Versioned:
        await asyncio.to_thread(self._hang)
        return await super().read_range(*args)

    async def list_range(self, *args: Any) -> Any:
        await asyncio.to_thread(self._hang)
        return await super().list_range(*args)

    async def scan(self) -> Any:
        await asyncio.to_thread(self._hang)
        async for item in super().scan():
            yield item

    async def close(self) -> None:
        await super().close()
        self.released.set()


def store_of(client: Any) -> Any:
    return client._target._store if isinstance(client, ProxyClient) else client._store


def error_from(call: Callable[[Any], object], target: Any) -> BaseException | None:
    """Return the exception that ``call(target)`` raises, or None."""
    try:
        call(target)
    except Exception as error:  # noqa: BLE001  the caller checks the type
        return error
    return None


# -- after close ----------------------------------------------------------------------------------


@pytest.mark.parametrize("name", CLIENT_CALLS)
def test_call_on_a_closed_client_raises_client_closed(client: Any, name: str) -> None:
    client.close()
    error = error_from(CLIENT_CALLS[name], client)
    assert type(error) is ClientClosed
    assert "this client is closed; create a new client" in str(error)
    client.close()


@pytest.mark.parametrize("name", LEASE_CALLS)
def test_call_on_a_lease_of_a_closed_client_raises_client_closed(client: Any, name: str) -> None:
    job = client.begin_async("vm", "save")
    step = job.nested()
    other = client.begin("other", "modify", agent="query")
    client.close()
    for lease, title in (job, job.job), (step, "nested job of save"), (other, other.job):
        if name in public_methods(type(getattr(lease, "_target", lease))):
            error = error_from(LEASE_CALLS[name], lease)
            assert type(error) is ClientClosed
            assert f"VM {lease.vm!r}: {title} (token {lease.token})" in str(error)


@pytest.mark.parametrize("name", LOCAL_LEASE_CALLS)
def test_local_lease_calls_report_a_loss_after_close(client: Any, name: str) -> None:
    job = client.begin_async("vm", "save")
    client.close()
    assert job.lost
    assert job.remaining == 0
    if name == "on_lost":
        calls: list[str] = []
        job.on_lost(lambda: calls.append("at once"))
        assert calls == ["at once"]
    elif name != "cancel_if_lost":
        assert type(error_from(LOCAL_LEASE_CALLS[name], job)) is LeaseLost


def test_lease_that_ended_or_was_lost_before_close_keeps_its_error(
    client: Any, server: MemoryServer
) -> None:
    ended = client.begin("ended", "modify")
    ended.end()
    evicted = client.begin("taken", "modify")
    client.evict("taken", [holder.ticket for holder in client.status("taken").holders])
    until(lambda: evicted.lost)
    lost = client.begin("lost", "modify")
    with server.changed:
        for session in list(server._sessions):
            server.close_session(session)
        server.changed.notify_all()
    until(lambda: lost.lost)
    client.close()
    for lease, kind in ((ended, distjob.NotOwner), (evicted, LeaseLost), (lost, LeaseLost)):
        error = error_from(LEASE_CALLS["end"], lease)
        assert type(error) is kind


class FatalError(BaseException):
    """Not an `Exception`, because the keep-alive loop survives those."""


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_client_is_closed_when_its_keepalive_loop_dies(client: Any) -> None:
    """The store is still open, but no call may succeed and suggest that the client works."""
    lease = client.begin("vm", "modify")

    def raise_fatal(_: str) -> bool:
        raise FatalError

    store_of(client).keep_alive = raise_fatal  # type: ignore[method-assign]
    renew_now(client)
    until(lambda: lease.lost)
    for name, call in CLIENT_CALLS.items():
        assert type(error_from(call, client)) is ClientClosed, name
    assert type(error_from(LEASE_CALLS["end"], lease)) is LeaseLost
    del store_of(client).keep_alive
    with contextlib.suppress(FatalError):  # The first close() raises the error of the failed task.
        client.close()


@pytest.mark.parametrize(
    ("get_expiring", "cause", "reason"),
    [
        (lambda held: held.session, "session", "the session could not be renewed in time"),
        (lambda held: held, "hold", "the job reached its hold limit"),
    ],
    ids=["session", "hold"],
)
def test_close_reports_a_loss_that_the_background_threads_have_not_seen(
    get_expiring: Callable[[Any], Any], cause: str, reason: str
) -> None:
    """A process that resumes from a pause may fail and close its client before the threads run."""
    events: list[Event] = []
    client = Client(MemoryStore(MemoryServer()), ttl=60.0, hooks=[events.append])
    lease = client.begin("vm", "modify", hold=60)
    expiring = get_expiring(lease._held)
    setattr(expiring, "deadline" if cause == "session" else "hold_until", clock.monotonic())
    # The client caches the earliest hold limit, so that must be due as well.
    client._state.holdings.next_limit = clock.monotonic()
    client.close()
    lost = [(event.how, event.why) for event in events if isinstance(event, Lost)]
    assert lost == [(cause, reason)]
    with pytest.raises(LeaseLost):
        lease.end()


# -- close during a call --------------------------------------------------------------------------


def close_during_call(client: Any) -> None:
    """Close a client that has calls in progress. Bypass the proxy, whose `close` would end them."""
    shorten_intervals(client, 0.02)  # `close` waits for such a call for up to half a TTL
    if isinstance(client, ProxyClient):
        client._thread.run(client._target.close())
    else:
        client.close()


@pytest.mark.parametrize("name", sorted(CLIENT_CALLS.keys() - {"with"}))
def test_client_call_in_progress_raises_client_closed(client: Any, name: str) -> None:
    store = store_of(client)
    with ThreadPoolExecutor(1) as pool:
        store.hang_outcome = "not made"
        call = pool.submit(CLIENT_CALLS[name], client)
        assert store.hanging.wait(TIMEOUT)
        close_during_call(client)
        error = call.exception(TIMEOUT)
    assert type(error) is ClientClosed
    assert "this client is closed" in str(error)


@pytest.mark.parametrize("name", sorted(LEASE_CALLS.keys() - {"wait_abort"}))
def test_lease_call_in_progress_raises_client_closed(client: Any, name: str) -> None:
    job, store = client.begin_async("vm", "save"), store_of(client)
    with ThreadPoolExecutor(1) as pool:
        store.hang_outcome = "not made"
        call = pool.submit(LEASE_CALLS[name], job)
        assert store.hanging.wait(TIMEOUT)
        close_during_call(client)
        assert type(call.exception(TIMEOUT)) is ClientClosed


def test_wait_abort_in_progress_raises_client_closed(client: Any) -> None:
    job = client.begin_async("vm", "save")
    with ThreadPoolExecutor(1) as pool:
        call = pool.submit(LEASE_CALLS["wait_abort"], job)
        until(lambda: has_watchers(job))
        close_during_call(client)
        assert type(call.exception(TIMEOUT)) is ClientClosed


def test_close_does_not_wait_for_a_sweep(client: Any, server: MemoryServer) -> None:
    """A sweep (a scan for expired jobs) can take minutes, during which no renewal would be sent."""
    state, store = getattr(client, "_target", client)._state, store_of(client)
    lease = client.begin("vm", "modify")
    trigger_sweep(client)
    # Wait until the first sweep has finished and scheduled the next.
    until(lambda: 0.0 < state.cleanup.sweep_at < inf)
    store.hang_outcome = "not made"
    trigger_sweep(client)
    assert store.hanging.wait(TIMEOUT)
    close_during_call(client)
    assert lease.lost
    assert server.scan() == []


def trigger_sweep(client: Any) -> None:
    """Make the periodic sweep due now, and wake the background task that runs it."""
    target = getattr(client, "_target", client)

    async def trigger() -> None:
        target._state.cleanup.sweep_at = 0.0
        target._state.cleanup.housekeeping_wakeup.set()
        target._store.interrupt()

    if isinstance(client, ProxyClient):
        client._thread.run(trigger())
    else:
        asyncio.run(trigger())


def has_watchers(job: Any) -> bool:
    """Return whether a `wait_abort` call is waiting on ``job``."""
    return bool(getattr(job, "_target", job)._held.watchers)


@pytest.mark.parametrize("name", ["begin", "begin_agent", "begin_async"])
def test_unanswered_commit_during_close_raises_outcome_unknown(client: Any, name: str) -> None:
    store = store_of(client)
    with ThreadPoolExecutor(1) as pool:
        store.hang_outcome = "unanswered"
        call = pool.submit(CLIENT_CALLS[name], client)
        assert store.hanging.wait(TIMEOUT)
        close_during_call(client)
        assert type(call.exception(TIMEOUT)) is OutcomeUnknown


# -- another process or event loop ----------------------------------------------------------------


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.forks
def test_calls_in_a_forked_child_raise_client_closed(client: Any) -> None:
    job = client.begin_async("vm", "save")
    calls = [(call, client) for call in CLIENT_CALLS.values()]
    calls += [(call, job) for call in LEASE_CALLS.values()]
    calls += [(call, job) for name, call in LOCAL_LEASE_CALLS.items() if name != "cancel_if_lost"]
    read, write = os.pipe()
    if (pid := os.fork()) == 0:  # pragma: no cover  the child
        errors = [error_from(call, target) for call, target in calls]
        report = [(type(error).__name__, str(error)) for error in errors]
        os.write(write, json.dumps(report).encode())
        os._exit(0)
    os.close(write)
    with os.fdopen(read, encoding="utf-8") as pipe:
        child_errors = json.load(pipe)
    assert os.waitpid(pid, 0)[1] == 0
    assert len(child_errors) == len(calls)
    for name, text in child_errors:
        assert name == "ClientClosed"
        assert f"this client belongs to process {os.getpid()}" in text
    job.end()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.forks
def test_child_forked_while_a_thread_holds_the_lock_does_not_deadlock(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The thread does not exist in the child, so the client's lock is never released there."""
    inside, forked, wall = threading.Event(), threading.Event(), clock.wall

    def blocking_wall() -> float:
        if threading.current_thread().name.startswith("at work"):
            inside.set()
            assert forked.wait(TIMEOUT)
        return wall()

    with (
        Client(MemoryStore(MemoryServer())) as client,
        ThreadPoolExecutor(1, "at work") as pool,
    ):
        monkeypatch.setattr(clock, "wall", blocking_wall)
        call = pool.submit(client.begin, "vm", "modify")
        assert inside.wait(TIMEOUT)
        if (pid := os.fork()) == 0:  # pragma: no cover  the child
            signal.signal(signal.SIGALRM, signal.SIG_DFL)  # Remove the handler of pytest-timeout.
            signal.alarm(20)
            error = error_from(CLIENT_CALLS["status"], client)
            os._exit(type(error) is not ClientClosed)
        forked.set()
        assert os.waitpid(pid, 0)[1] == 0
        call.result(TIMEOUT).end()


def test_calls_in_another_event_loop_raise_client_closed(server: MemoryServer) -> None:
    async def steps() -> None:
        async with aio.AsyncClient(await HangingAsyncStore.connect(server)) as client:
            job = await client.begin_async("vm", "save")
            await asyncio.to_thread(asyncio.run, assert_calls_refused(client, job))
            await job.end()

    asyncio.run(steps())


async def assert_calls_refused(client: aio.AsyncClient, job: aio.AsyncJobLease) -> None:
    """Check that every call raises `ClientClosed`. Run this outside the client's event loop."""
    calls = [partial(call, client) for name, call in CLIENT_CALLS.items() if name != "with"]
    calls += [partial(call, job) for call in LEASE_CALLS.values()]
    calls += [partial(LOCAL_LEASE_CALLS[name], job) for name in ("check", "on_lost", "on_abort")]
    calls += [client.__aenter__, job.__aenter__, job.cancel_if_lost().__aenter__]
    for call in calls:
        with pytest.raises(ClientClosed, match="belongs to another event loop"):
            await call()  # type: ignore[misc]
