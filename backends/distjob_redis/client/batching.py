"""The queue of blocking calls that have found no idle connection.

The next connection that becomes free, or is opened, sends the whole queue in one round trip. So a
call waits for at most one other round trip, however many threads and however few connections there
are, and never depends on a new connection while another one works.

Temporary worker threads send these batches and open the connections. A caller only waits, so its
deadline, a signal or the kill of its greenlet cannot affect other calls. No lock is shared, because
a signal handler may use the store. Callers check their request again at growing intervals, in case
an exception from a signal handler has prevented the start of a worker.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from redis.exceptions import (
    ConnectionError,  # noqa: A004
    RedisError,
    ResponseError,
    TimeoutError,  # noqa: A004
)

from distjob._util import clock
from distjob._util.deadline import left, suspended
from distjob.backend._net.inherited import halt_if_forked
from distjob.backend.interrupts import ThreadEvent, start_thread
from distjob.backend.runtime import run_sync
from distjob_redis.client.attempts import Attempts
from distjob_redis.client.pool import Pool, Slot
from distjob_redis.client.server import TOO_LATE
from distjob_redis.client.wire import pack_command

if TYPE_CHECKING:
    from distjob_redis.client.blocking import BlockingServer

START_TIME = 0.1
"""Seconds for which a worker that is starting makes another one unnecessary."""
MAX_RECHECK_INTERVAL = 1.0


def run_in_thread(function: Callable[[], None]) -> bool:
    """Start a thread. Return False if there are too many, or the interpreter is exiting."""
    context, pid = copy_context(), os.getpid()

    def target() -> None:
        context.run(function)
        halt_if_forked(pid)

    try:
        start_thread(threading.Thread(target=target, name="distjob-redis", daemon=True))
    except RuntimeError:
        return False
    return True


class _Request:
    """One or more commands that are sent together."""

    __slots__ = ("changed", "claim", "connect_error", "data", "outcome", "reply_count")

    def __init__(self, data: bytes, reply_count: int) -> None:
        self.data, self.reply_count = data, reply_count
        self.claim = threading.Lock()
        """Taken once: by the worker that sends the request, or by the caller that gives up."""
        self.changed = ThreadEvent()
        self.connect_error: Exception | None = None
        """The error of an attempt to connect that has failed while the request was queued."""
        self.outcome: list[Any] | Exception | None = None

    def finish(self, outcome: list[Any] | Exception) -> None:
        self.outcome = outcome
        self.changed.set()


class Batcher:
    """Sends queued requests on the connections of ``pool``, and adds connections to it."""

    def __init__(self, server: BlockingServer, pool: Pool) -> None:
        self._server = server
        self._pool = pool
        self._attempts = Attempts(server.timeout)
        self._starting_until = -inf
        self.queue: dict[_Request, None] = {}

    def send(self, data: bytes, reply_count: int, *, is_write: bool) -> list[Any]:
        """Queue packed commands, and return their replies. Raises `StoreError`."""
        request = _Request(data, reply_count)
        try:
            self.queue[request] = None
            self._wait_until_sent(request)
        finally:
            was_sent = not request.claim.acquire(blocking=False)
            self.queue.pop(request, None)
            self._twin.queue.pop(request, None)
        if not was_sent:
            if request.connect_error is not None:
                raise request.connect_error.with_traceback(None)
            text = "no reply on any of the client's connections" if self._is_served() else TOO_LATE
            raise self._server.to_fault(TimeoutError(text))
        while request.outcome is None and (seconds := left(self._server.timeout)) > 0:
            request.changed.wait(seconds)  # the worker's socket has the timeout
            request.changed.clear()
        if isinstance(outcome := request.outcome, list):
            return outcome
        error = outcome or TimeoutError("no reply before the call's deadline")
        raise self._server.to_fault(error, is_write=is_write) from error

    def start_worker(self) -> bool:
        """Start a worker if it has something to do. Return False if no thread can be started."""
        now = clock.monotonic()
        if now >= self._starting_until and (self._pool.idle or self._should_open()):
            self._starting_until = now + START_TIME
            if not run_in_thread(self._work):
                self._starting_until = -inf
                return False
        return True

    def notify(self) -> None:
        """Make the waiting callers look at the connections again."""
        for request in self.queue.copy() | self._twin.queue.copy():
            request.changed.set()

    def probe_idle_connections(self) -> None:
        """Take the idle connections out of use until they have answered a PING."""
        for slot in list(iter(self._pool.take, None)):
            slot.is_suspect = True
            if not run_in_thread(partial(self._probe, slot)):
                self._pool.remove(slot)

    def discard_replies(self, slot: Slot, count: int, seconds: float) -> None:
        """Take over ``slot`` from a caller that has stopped waiting for ``count`` replies.

        The connection is used again if they come within ``seconds``. On a slow server a new one
        takes several round trips, during which calls would borrow the connection for renewals.
        """
        if not run_in_thread(partial(self._discard_replies, slot, count, seconds)):
            self._pool.remove(slot)
            self.notify()

    def work_or_delegate(self) -> None:
        """Start a worker, or else do its next step in this thread."""
        if not self.start_worker():
            self._step()

    @property
    def _twin(self) -> Batcher:
        return self._server.twin.batcher

    def _is_served(self, *, or_suspect: bool = False) -> bool:
        pools = self._pool, self._server.twin.slots
        return any(pool.has_connection(or_suspect=or_suspect) for pool in pools)

    def _wait_until_sent(self, request: _Request) -> None:
        """Return when a worker has taken ``request``, or when it must fail."""
        give_up_at, interval = inf, START_TIME  # each step of connecting has its own timeout
        while not request.claim.locked():
            if self._is_served():
                give_up_at = min(give_up_at, clock.monotonic() + self._server.timeout)
            elif request.connect_error is not None and not self._is_served(or_suspect=True):
                return
            self.work_or_delegate()
            if not self._pool.has_connection() and self._is_served():
                if (delay := self._attempts.until_borrowing()) > 0:
                    interval = min(interval, delay)
                else:
                    self._twin.queue[request] = None
                    self._twin.work_or_delegate()
            if (seconds := left(give_up_at - clock.monotonic())) <= 0:
                return
            request.changed.wait(min(seconds, interval))
            request.changed.clear()
            interval = min(2 * interval, MAX_RECHECK_INTERVAL)

    def _should_open(self) -> bool:
        is_served, waiting = self._is_served(), self.queue.copy()
        if not self._attempts.is_due(is_served=is_served) or self._pool.room() <= 0:
            return False
        return is_served or not waiting or any(r.connect_error is None for r in waiting)

    def _work(self) -> None:
        self._starting_until = -inf
        while self._step() and self.queue:
            pass

    def _step(self) -> bool:
        """Send the queue on an idle or a new connection. Return False if there is none."""
        if (slot := self._server.take_usable() or self._open()) is None:
            return False
        batch: deque[_Request] = deque()
        for request in self.queue.copy():
            self.queue.pop(request, None)
            if request.claim.acquire(blocking=False):
                batch.append(request)
        if batch:
            self._exchange(slot, batch)
        else:
            self._pool.give_back(slot)
        return True

    def _open(self) -> Slot | None:
        """Return a slot with a new connection; None if no attempt is due, or if it fails."""
        if not self._should_open() or (slot := self._pool.add()) is None:
            return None
        try:
            self._attempts.begin()
            with suspended():  # later calls can use a connection that is too late for this one
                self._pool.fill(slot, run_sync(self._server.open_connection()))
        except BaseException as error:
            self._pool.remove(slot)
            if isinstance(error, Exception):
                for request in self.queue.copy():
                    request.connect_error = error
            self._attempts.fail(error, is_served=self._is_served())
            self.notify()
            if not isinstance(error, Exception):
                raise
            return None
        self._attempts.succeed()
        return slot

    def _probe(self, slot: Slot) -> None:
        self._exchange(slot, deque([_Request(pack_command(("PING",)), 1)]))
        self.notify()

    def _discard_replies(self, slot: Slot, count: int, seconds: float) -> None:
        try:
            if not slot.connection.can_read(timeout=seconds):
                raise TimeoutError
            for _ in range(count):
                _read_reply(slot.connection)
        except Exception as error:  # noqa: BLE001  `close` can cause any error in redis-py
            self._pool.remove(slot)
            self._server.connection_lost(timed_out=isinstance(error, TimeoutError))
        else:
            self._pool.give_back(slot)
        self.notify()

    def _exchange(self, slot: Slot, batch: deque[_Request]) -> None:
        """Send ``batch``, finish each of its requests, and give ``slot`` back or remove it."""
        connection = slot.connection
        try:
            connection.send_packed_command([b"".join(request.data for request in batch)])
            while True:
                replies = [_read_reply(connection) for _ in range(batch[0].reply_count)]
                if len(batch) == 1:
                    break
                batch.popleft().finish(replies)
        except BaseException as error:
            self._pool.remove(slot)
            timed_out = isinstance(error, TimeoutError)
            self._server.connection_lost(timed_out=timed_out, was_suspect=slot.is_suspect)
            # redis-py raises some replies, such as LOADING. They reject only their own command: the
            # later ones may have been executed.
            if isinstance(error, RedisError | OSError):
                batch.popleft().finish(error)
            for request in batch:
                request.finish((TimeoutError if timed_out else ConnectionError)(str(error)))
            self.notify()
            if not isinstance(error, Exception):
                raise
        else:
            self._release(slot)  # first, so that the caller's next command finds it idle
            batch[0].finish(replies)

    def _release(self, slot: Slot) -> None:
        was_suspect, slot.is_suspect = slot.is_suspect, False
        if was_suspect and self._pool.room() < 0:  # it has been replaced
            self._pool.remove(slot)
        else:
            self._pool.give_back(slot)


def _read_reply(connection: Any) -> Any:
    try:
        return connection.read_response(disable_decoding=True)
    except ResponseError as error:
        return error
