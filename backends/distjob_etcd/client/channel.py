"""The channel to one etcd member: its calls, their timeouts, and the connection that they share.

distjob speaks gRPC itself instead of through grpcio, whose C threads make child processes abort or
hang after a fork. `distjob_etcd.client.supplied` adapts the grpcio channels that a user supplies.

A request is started again only if it is unsent by the rule of `distjob_etcd.client.wire`, or if
etcd itself has rejected its group.

After a request has timed out, all connections to the member are retired, so that the next request
resolves the name, reads the TLS files and connects again. Other requests in flight keep their own
timeouts. A call that had only a part of ``etcd.timeout`` retires nothing, unless the connection has
been silent for the rest too.

Jobs use only transactions. All other requests, which include renewals, are urgent: they are sent
first, and get a separate connection if the shared one has no free stream. If that connection cannot
be opened in half of their time, they take the next free stream of the shared one.
"""

from __future__ import annotations

import threading
from functools import partial
from math import inf
from typing import Any

from google.protobuf.message import DecodeError

from distjob._util import clock
from distjob._util.locks import signal_safe
from distjob.backend.runtime import Runtime
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.call import Call
from distjob_etcd.client.connection import Connection, LoopConnection, ThreadConnection
from distjob_etcd.client.dial import Dialer
from distjob_etcd.client.group import SEND_ALONE, GroupingQueue
from distjob_etcd.client.http2 import Headers
from distjob_etcd.client.members import (
    FULL_TIMEOUT,
    KEEP_ALIVE,
    METHODS,
    TXN,
    WATCH,
    GroupKey,
    Metadata,
    NewResults,
    Watch,
)
from distjob_etcd.client.results import TaskResults, ThreadResults, results_factory
from distjob_etcd.client.wire import BUSY, REFUSED, ROTATED
from distjob_etcd.faults import CANCELLED, ENDED, SILENT_ADVICE, Code, Failure, no_reply
from distjob_etcd.settings import EtcdSettings

_ATTEMPTS = 4
"""The most attempts to send a request that is refused each time.

`ROTATED` does not count: nginx closes a connection after 1,000 requests, however many more wait.
"""
_CLOSED = Failure(Code.CANCELLED, "the channel was closed", before_send=True)


class Http2Channel:
    """A `Channel` to the endpoint ``name`` that connects on first use, and again when necessary."""

    def __init__(self, name: str, settings: EtcdSettings, runtime: Runtime) -> None:
        self._new_results = results_factory(runtime)
        self._connection_class = LoopConnection if runtime.kind == "tasks" else ThreadConnection
        self.timeout = settings.timeout
        self._dialer = Dialer(name, settings)
        self._scheme = "https" if settings.secure else "http"
        # Reentrant, because a signal handler may use the store.
        self._lock = signal_safe(threading.RLock())
        self._shared: Connection | None = None
        self._connections: list[Connection] = []
        """The shared connection, and the others that still have calls in flight."""
        self._closed = False

    async def call(
        self,
        method: str,
        request: Any,
        timeout: float,
        metadata: Metadata,
        group_key: GroupKey | None = None,
        *,
        new_results: NewResults | None = None,
    ) -> Any:
        """Send ``request`` once, and return the response or a `Failure`."""
        deadline = clock.monotonic() + timeout
        # The bytes get no variable, which error trackers would record: they may have a password.
        headers, encode = self._headers(method, metadata), request.SerializeToString
        result: bytes | Failure = REFUSED
        attempts, position, may_wait = 0, None, False
        while attempts < _ATTEMPTS:
            separate = result is BUSY  # a renewal must not wait for a stream
            if (connection := self._connection(separate=separate)) is None:
                return _CLOSED
            results = (new_results or self._new_results)()
            call = Call(headers, results.put, encode(), urgent=method != TXN, group_key=group_key)
            call.stays_open, call.may_wait = method == KEEP_ALIVE, may_wait
            call.position = position = call.position if position is None else position
            outcome = None
            try:
                connection.post(partial(connection.wire.start, call), gather=group_key is not None)
                if separate:
                    outcome = await results.get(max(0.0, deadline - clock.monotonic()) / 2)
                if outcome is None and (connection.established or not separate):
                    outcome = await results.get(max(0.0, deadline - clock.monotonic()))
            finally:
                if outcome is None:
                    connection, sent = self._cancel(connection, call)
                if separate:
                    connection.close()
            # A connection sends nothing before it is established, and by now the call has ended.
            if separate and not connection.established:
                outcome, may_wait = REFUSED, True
            if outcome is None:
                return self._timed_out(connection, timeout, sent=sent)
            if (result := outcome) is SEND_ALONE:
                group_key = None
            elif result not in (REFUSED, ROTATED, BUSY):
                break
            attempts += result is not ROTATED
            if clock.monotonic() >= deadline:
                return self._timed_out(connection, timeout, sent=False)
        return _decode(METHODS[method][1], result)

    def watch(self, metadata: Metadata) -> Watch:
        """Start a watch stream, without blocking."""
        results = self._new_results()
        call = Call(self._headers(WATCH, metadata), results.put, None, urgent=True)
        return _Http2Watch(self._connection(separate=False), call, results)

    def retire(self, silent_since: float = inf) -> None:
        """Close the connection after its calls, unless data has arrived since ``silent_since``."""
        shared = self._shared
        # An attempt to connect has its own timeout.
        if shared and shared.usable and shared.established and shared.received_at < silent_since:
            shared.retire()

    async def close(self) -> None:
        """Close all connections, which cancels the calls in flight."""
        with self._lock:
            self._closed = True
        for connection in self._connections:
            connection.close()

    def _headers(self, method: str, metadata: Metadata) -> Headers:
        return (
            (":method", "POST"),
            (":scheme", self._scheme),
            (":path", method),
            (":authority", self._dialer.authority),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            *metadata,
        )

    def _connection(self, *, separate: bool) -> Connection | None:
        """Return the shared connection, or a ``separate`` new one. None after `close`."""
        shared = self._shared
        if not (separate or self._closed) and shared is not None and shared.usable:
            return shared
        with self._lock:
            if self._closed:
                return None
            if self._shared is not shared and not separate:  # another thread has replaced it
                return self._shared
            connection = self._connection_class(self._dialer)
            self._connections = [*(old for old in self._connections if not old.ended), connection]
            connection.wire.hand_over = self._hand_over
            connection.open()
            if not separate:
                self._shared = connection
            return connection

    def _hand_over(self, queue: GroupingQueue) -> None:
        """Move the waiting calls of a connection that the server has closed to the next one."""
        if (connection := self._connection(separate=False)) is not None:
            connection.post(partial(connection.wire.adopt, queue))
            return
        for call in queue.drain():
            call.deliver(_CLOSED)

    def _cancel(self, connection: Connection, call: Call) -> tuple[Connection, bool]:
        """Give up a ``call`` that was started on ``connection``, and may have moved since.

        Returns:
            The connection that has the call now, and whether the call may have been sent.
        """
        if sent := not call.claim():
            connection = next((c for c in self._connections if c.wire is call.wire), connection)
            if call.wire in (None, connection.wire):  # otherwise its connection has ended
                connection.post(partial(connection.wire.cancel, call))
        elif connection.wire.refusal is ROTATED:
            connection = self._shared or connection
        return connection, sent

    def _timed_out(self, connection: Connection, timeout: float, *, sent: bool) -> Failure:
        """Return the failure of a call that timed out, and retire connections that may be dead.

        An unsent call retires them only if no other timeout would: an attempt to connect and each
        request in flight have their own.
        """
        stalled = sent or (connection.established and connection.wire.idle)
        # A connection that is already retired says nothing about the newer ones.
        if stalled and not connection.retired and self._seems_dead(connection, timeout):
            for suspect in self._connections:
                suspect.retire()
        if not sent:
            step = "waiting behind other requests" if connection.established else self._dialer.step
            text = f"timed out after {timeout:.1f} s while {step}"
            advice = SILENT_ADVICE if connection.established else self._dialer.advice(SILENT_ADVICE)
            failure = Failure(Code.DEADLINE_EXCEEDED, text, before_send=True, advice=advice)
            return failure._replace(was_accepted=self._dialer.was_accepted)
        return no_reply(timeout)

    def _seems_dead(self, connection: Connection, waited: float) -> bool:
        """Record a timeout after ``waited`` seconds; return whether to replace ``connection``."""
        now, limit = clock.monotonic(), FULL_TIMEOUT * self.timeout
        # Connecting does not count, or no new connection would survive on a slow link.
        started_at = max(now - waited, connection.established_at)
        if connection.unanswered_at < connection.received_at:
            connection.unanswered_at = started_at
        # The waits of several short calls add up, as long as nothing at all arrives.
        return now - min(started_at, connection.unanswered_at) >= limit


class _Http2Watch:
    """A `Watch` on ``connection``, which is None if the channel is closed."""

    def __init__(
        self, connection: Connection | None, call: Call, results: ThreadResults | TaskResults
    ) -> None:
        self._connection = connection
        self._call = call
        self._results = results
        if connection is None:
            results.put(_CLOSED)
        else:
            connection.post(partial(connection.wire.start, call))

    def send(self, request: rpc.WatchRequest) -> None:
        if (connection := self._connection) is not None:
            connection.post(partial(connection.wire.send, self._call, request.SerializeToString()))

    async def receive(self) -> Any:
        result, connection = await self._results.get(None), self._connection
        if result is ENDED and connection is not None and connection.retired:
            return CANCELLED  # this client has ended the stream, so the member has not failed
        return _decode(rpc.WatchResponse, result)

    def cancel(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            self._results.put(CANCELLED)
            if not self._call.claim():
                connection.post(partial(connection.wire.cancel, self._call))


def _decode(response_type: Any, result: bytes | Failure | None) -> Any:
    if not isinstance(result, bytes):
        return result
    try:
        return response_type.FromString(result)
    except DecodeError:
        return Failure(Code.INTERNAL, f"the reply is not a valid {response_type.__name__}")
