"""Sends requests through kazoo, waits for their results, and limits the number in flight.

kazoo's own result callbacks are not used. They run in a separate thread, which adds latency; they
run twice if the connection breaks while a request is queued; and they never run if the client is
stopped at that moment. `RequestResult` calls back exactly once, in the thread that sets the result.

If a server owes a reply and sends nothing for a whole timeout, the socket is aborted so that kazoo
tries another server. kazoo alone would wait longer than a session's TTL. A caller that gives up
earlier leaves the socket open, because the server may only be slow, and the abort would fail all
other requests. Later requests continue to measure the silence, so short calls add up to a timeout.

No request is ever sent twice.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, NamedTuple

from kazoo.client import KazooClient
from kazoo.exceptions import KazooException, RolledBackError, RuntimeInconsistency
from kazoo.handlers.threading import AsyncResult, KazooTimeoutError

from distjob._util.deadline import left
from distjob._util.locks import signal_safe
from distjob.backend.connection import StoreError
from distjob.backend.runtime import Runtime
from distjob_zookeeper import faults
from distjob_zookeeper.layout import ELECTION_ZXID_STEP

_SILENT_FRACTION = 0.95
"""The part of the timeout that counts as all of it. A request's time starts before it is sent."""
MAX_IN_FLIGHT = 200
"""The limit on requests in flight. Urgent requests are exempt, and a single batch may be larger.

kazoo notifies its I/O thread of each request by writing one byte to a pipe. At about 270 unread
bytes, as when a server is silent, that write blocks the caller, which may be an event loop.
"""
_QUEUE_REQUEST = KazooClient._call.__code__  # noqa: SLF001


class RequestResult(AsyncResult):  # type: ignore[misc]
    """A kazoo result that runs its callbacks immediately and exactly once."""

    def __init__(self, handler: Any) -> None:
        super().__init__(handler)
        self._callbacks_lock = signal_safe(threading.Lock())
        self._ready_callbacks: list[Callable[[], object]] = []

    def set(self, value: Any = None) -> None:
        super().set(value)
        self._run_callbacks()

    def set_exception(self, exception: BaseException) -> None:
        super().set_exception(exception)
        self._run_callbacks()
        # kazoo calls this from a bare ``except:`` around a send, which would swallow Ctrl-C.
        caught = sys.exception()
        if caught and (trace := caught.__traceback__) and trace.tb_frame.f_code is _QUEUE_REQUEST:
            socket_failed = isinstance(caught, AttributeError) or getattr(caught, "errno", None)
            if not socket_failed:
                raise caught

    def get_nowait(self) -> Any:
        """Return the value or raise the error, without a lock that Ctrl-C could leave held."""
        if not self.ready():
            raise KazooTimeoutError
        if self.exception is not None:
            raise self.exception
        return self.value

    def on_ready(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` once when the result is ready, or now if it already is.

        The callback must not block or send requests.
        """
        with self._callbacks_lock:
            if not self.ready():
                self._ready_callbacks.append(callback)
                return
        callback()

    def _run_callbacks(self) -> None:
        with self._callbacks_lock:
            callbacks, self._ready_callbacks = self._ready_callbacks, []
        for callback in callbacks:
            callback()


class MultiFailure(NamedTuple):
    """The result of a multi (a ZooKeeper transaction) that failed and changed nothing."""

    op_index: int
    """The index of the operation that failed."""
    error: KazooException


# -- Requests -------------------------------------------------------------------------------------

Request = Callable[[KazooClient], RequestResult]
"""A function that sends one request with the given client."""
Watch = Callable[[Any], None]
"""Called once, in a kazoo thread, when a node changes. kazoo registers each callable only once."""


def get_data(path: str, watch: Watch | None = None) -> Request:
    """Build a request for a node's (data, stat)."""
    return lambda client: client.get_async(path, watch=watch)


def get_children(path: str, watch: Watch | None = None) -> Request:
    """Build a request for the names of a node's children."""
    return lambda client: client.get_children_async(path, watch=watch)


def get_children_and_stat(path: str) -> Request:
    """Build a request for a node's (child names, stat), read atomically."""
    return lambda client: client.get_children_async(path, include_data=True)


def exists(path: str) -> Request:
    """Build a request for a node's stat, which is None if the node does not exist."""
    return lambda client: client.exists_async(path)


def get_acls(path: str) -> Request:
    """Build a request for a node's (ACL, stat)."""
    return lambda client: client.get_acls_async(path)


def sync(path: str) -> Request:
    """Build a request that makes the server catch up with its leader, which may be deposed."""
    return lambda client: client.sync_async(path)


def barrier(path: str) -> Request:
    """Build a request after which the reads of its batch see every write that was acknowledged.

    A `sync` is not enough in an ensemble: a deposed leader answers it alone until syncLimit has
    passed. A transaction needs a quorum, even if it only checks ``path``, and even if that fails.
    A standalone server is spared that write to its log. Only an election raises the upper half of
    the zxid, which is 0 until the first reply.
    """

    def send(client: KazooClient) -> RequestResult:
        if 0 < client.last_zxid < ELECTION_ZXID_STEP:
            return sync(path)(client)
        return multi(lambda txn: txn.check(path, -1))(client)

    return send


def multi(build: Callable[[Any], object]) -> Request:
    """Build a transaction. ``build`` adds its operations at the moment it is sent."""

    def send(client: KazooClient) -> RequestResult:
        txn = client.transaction()
        build(txn)
        result: RequestResult = txn.commit_async()
        return result

    return send


def create(path: str, data: bytes = b"") -> Request:
    """Build a transaction that creates one node."""
    return multi(lambda txn: txn.create(path, data))


class _Unanswered(NamedTuple):
    """A request whose caller has stopped waiting for it."""

    result: RequestResult
    transport: Any
    sent_at: float

    def silent_since(self) -> float:
        """Return since when the server has owed the reply and sent nothing; else infinity."""
        if self.result.ready() or self.transport.aborted:
            return inf
        return float(max(self.sent_at, self.transport.last_read_at))


class Requester:
    """Sends requests through one kazoo client and waits for their results."""

    def __init__(self, client: KazooClient, runtime: Runtime, timeout: float) -> None:
        self.client = client
        self.timeout = timeout
        """Seconds to wait for a connection, and for the results of each batch."""
        self.where = "ZooKeeper at " + ",".join(f"{host}:{port}" for host, port in client.hosts)
        self.limiter = InflightLimiter(runtime)
        self.runtime = runtime
        self._unanswered: _Unanswered | None = None
        """The request from which the server's silence is measured."""

    async def request(
        self, *requests: Request, change: bool = False, urgent: bool = False, weight: int = 1
    ) -> list[Any]:
        """Send a batch of requests in order, and return their results.

        Args:
            requests: The requests, as built by `get_data`, `multi` and the like.
            change: Whether any of them is a write.
            urgent: Whether to bypass the limit on requests in flight, so that a session's renewal,
                for example, does not wait behind other work.
            weight: The number of requests as which each of them counts towards that limit.

        Returns:
            One result per request. An error in `faults.EXPECTED_ERRORS` is returned, not raised. A
            multi that failed with such an error gives a `MultiFailure`.

        Raises:
            StoreError: There is no connection, the batch timed out, or a request failed otherwise.
                ``applied`` says whether a write may have been applied.
        """
        seconds = left(self.timeout)  # the timeout, shortened to the caller's deadline
        started_at = self.runtime.monotonic()
        self._leave_silent_server()  # before sending, so that a write does not become in doubt
        self._check_connected()
        limiter, batch = self.limiter, object()
        results: list[RequestResult] = []
        release = partial(limiter.release, batch)
        try:
            if not urgent and not await limiter.acquire(batch, len(requests) * weight, seconds):
                raise StoreError(
                    f"{self.where}: too many requests are in flight; nothing was changed"
                )
            self._check_connected()
            transport, sent_at = self.client.handler.transport, self.runtime.monotonic()
            results.extend(map(self._queue, requests))
            _when_all_ready(results, release)
        except BaseException:  # a signal handler can raise anywhere, also in `acquire`
            _when_all_ready(results, release)
            raise
        if not await self._wait_for_results(results, started_at + seconds):
            if self._silent_since() > sent_at:  # otherwise an earlier request has waited longer
                self._unanswered = _Unanswered(results[-1], transport, sent_at)
            self._leave_silent_server()
        try:
            return [_value_of(result) for result in results]
        except faults.ERRORS as error:
            waited = self.runtime.monotonic() - started_at
            fault = faults.to_fault(error, self.where, self._last_warning(), waited, change=change)
            if change and len(results) > 1:  # the other requests may have been applied
                fault.applied = "unknown"
            raise fault from error

    async def _wait_for_results(self, results: Sequence[RequestResult], deadline: float) -> bool:
        """Return whether all ``results`` are ready by ``deadline``."""
        runtime, when_ready = self.runtime, partial(_when_all_ready, results)
        # A renewal must not spend another whole timeout on a server that is already silent.
        if (check_at := self._silent_since() + self.timeout) < deadline:
            await runtime.answered(when_ready, check_at - runtime.monotonic())
            self._leave_silent_server()  # kazoo then fails the results
        return await runtime.answered(when_ready, deadline - runtime.monotonic())

    def _silent_since(self) -> float:
        return inf if self._unanswered is None else self._unanswered.silent_since()

    def _leave_silent_server(self) -> None:
        """Abort the socket if its server has owed a reply, and sent nothing, for a timeout."""
        if (request := self._unanswered) is None:
            return
        if self.runtime.monotonic() - request.silent_since() >= _SILENT_FRACTION * self.timeout:
            request.transport.abort()

    def send(self, request: Request, on_ready: Callable[[RequestResult], object]) -> RequestResult:
        """Send a request without waiting. ``on_ready`` gets its result, in kazoo's thread."""
        result = self._queue(request)
        result.on_ready(lambda: on_ready(result))
        return result

    def _queue(self, request: Request) -> RequestResult:
        """Pass a request to kazoo's thread, which sends one request for each byte in its pipe."""
        try:
            return request(self.client)
        except BaseException:
            # A signal handler may have raised before kazoo wrote the byte. Every later request
            # would then wait for the next one. kazoo ignores a spare byte.
            with suppress(OSError, AttributeError):  # the client was stopped
                self.client._connection._write_sock.send(b"\0")  # noqa: SLF001
            raise

    @property
    def connected(self) -> bool:
        """Whether kazoo is connected and its socket has not been aborted."""
        return bool(self.client.connected) and not self.client.handler.transport.aborted

    def _check_connected(self) -> None:
        """Raise `StoreError` if disconnected. kazoo would send the request too late."""
        if not self.connected:
            raise StoreError(f"{self.where}: not connected{self._last_warning()}")

    def _last_warning(self) -> str:
        """Return kazoo's last warning and a DNS problem as a suffix for a message, or ""."""
        problems = [] if self.connected else [*self.client.handler.resolver.problems.values()]
        text = "; ".join(filter(None, (self.client.logger.last_message, *problems[:1])))
        return f" ({text})" if text else ""


def _when_all_ready(results: Sequence[RequestResult], callback: Callable[[], object]) -> None:
    """Call ``callback`` once, when all ``results`` are ready."""
    # Results arrive in order, so waiting for the last one is usually enough.
    for result in reversed(results):
        if not result.ready():
            result.on_ready(
                partial(_when_all_ready, results, callback)
            )  # a closure would form a reference cycle
            return
    callback()


def _value_of(result: RequestResult) -> Any:
    """Return the value of a result. Return expected errors too, and raise all others."""
    try:
        value = result.get_nowait()
    except faults.EXPECTED_ERRORS as error:
        # The result keeps the error, whose traceback would keep the result and all callers' frames.
        return error.with_traceback(None)
    if not isinstance(value, list):
        return value
    errors = [(index, op) for index, op in enumerate(value) if isinstance(op, KazooException)]
    if not errors:
        return value
    # Operations before the failed one report a rollback, and those after it were not run.
    secondary = (RolledBackError, RuntimeInconsistency)
    failure = MultiFailure(*next((e for e in errors if not isinstance(e[1], secondary)), errors[0]))
    if not isinstance(failure.error, faults.EXPECTED_ERRORS):
        raise failure.error
    return failure


# -- The limit on requests in flight --------------------------------------------------------------


class InflightLimiter:
    """A first-in, first-out counting semaphore for requests, usable from threads and tasks."""

    def __init__(self, runtime: Runtime, limit: int = MAX_IN_FLIGHT) -> None:
        self._runtime = runtime
        self._limit = limit
        self._reserved: dict[object, int] = {}
        """The number of slots of each batch in flight."""
        self.waiting: set[object] = set()
        """The waiting batches. The first holds `_head_lock`, and is woken when it fits."""
        self._head_lock = runtime.lock()
        self._head_size = 0
        self._wake_head: Callable[[], object] = _no_op
        self._lock = signal_safe(threading.Lock())
        """Guards the counters and the callback. It is held briefly and never across an await."""

    @property
    def in_flight(self) -> int:
        """The number of reserved slots."""
        return sum(self._reserved.copy().values())

    async def acquire(self, batch: object, size: int, seconds: float) -> bool:
        """Reserve ``size`` slots for ``batch``. Return False after ``seconds`` without room."""
        deadline = self._runtime.monotonic() + seconds
        if self._try_acquire(batch, size, first=False):
            return True
        try:
            if not await self._head_lock.take(seconds):
                return False
            try:
                remaining = deadline - self._runtime.monotonic()
                await self._runtime.answered(partial(self._register_head, size), remaining)
                # A caller that is cancelled before this line holds no slots.
                return self._try_acquire(batch, size, first=True)
            finally:
                self._head_lock.leave()
        finally:
            self.waiting.discard(batch)

    def release(self, batch: object) -> None:
        """Forget ``batch`` and free its slots, if it has any. Can be called from any thread."""
        with self._lock:
            self._reserved.pop(batch, None)
            self.waiting.discard(batch)
            callback = self._wake_head if self._fits(self._head_size) else _no_op
        callback()

    def _try_acquire(self, batch: object, size: int, *, first: bool) -> bool:
        """Reserve ``size`` slots if possible, and return whether that succeeded.

        ``first`` is True for the caller at the head of the queue. Any other caller succeeds only if
        the queue is empty, and is counted as waiting if it fails.
        """
        with self._lock:
            fits = self._fits(size) and (first or not self.waiting)
            if fits:
                self._reserved[batch] = size
            elif not first:
                self.waiting.add(batch)
            if first:
                self._wake_head = _no_op
            return fits

    def _fits(self, size: int) -> bool:
        """Return whether ``size`` more requests are allowed. An oversized batch may run alone."""
        in_flight = self.in_flight
        return not in_flight or in_flight + size <= self._limit

    def _register_head(self, size: int, callback: Callable[[], object]) -> None:
        """Call ``callback`` when ``size`` slots are free for the first waiting caller."""
        with self._lock:
            self._head_size, self._wake_head = size, callback
        self.release(None)  # slots may have been freed in the meantime


def _no_op() -> None:
    """Do nothing. The callback while no caller is waiting."""
