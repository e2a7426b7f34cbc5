"""gRPC calls on one HTTP/2 connection, without I/O: bytes go in, bytes and results come out.

`distjob_etcd.client.http2` implements HTTP/2. This module adds gRPC's status, a queue for calls
that wait for a stream, and the rule that decides whether a failed call was sent: **a call is unsent
only if no stream was opened for it, or if a GOAWAY without an error excludes its stream.** By
RFC 9113, REFUSED_STREAM also proves that a request was not processed. But HAProxy refuses streams
whose requests it has already forwarded. The tests check GOAWAY on real proxies.

nginx sends such a GOAWAY after every 1,000 requests. The queue then moves to the next connection as
a whole, so the cost does not depend on its length, and the order is kept.

No PING is ever sent, so etcd's limit on keep-alive pings does not apply. Renewals keep the
connection in use, and their timeouts detect a dead one.

A `Wire` is not thread-safe.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from operator import attrgetter
from urllib.parse import unquote

from distjob_etcd.client.call import Call, framed, take_message
from distjob_etcd.client.group import Group, GroupingQueue
from distjob_etcd.client.http2 import MAX_STREAM_ID, ErrorCode, Http2, ProtocolError
from distjob_etcd.faults import ENDED, Code, Failure

REFUSED = Failure(Code.UNAVAILABLE, "the connection accepts no more requests", before_send=True)
"""The result of a call that may be started again on a new connection."""
ROTATED = Failure(Code.UNAVAILABLE, "the server has closed the connection", before_send=True)
"""Like `REFUSED`, but the server has accepted other calls, so that starting again is progress."""
BUSY = Failure(Code.UNAVAILABLE, "all streams of the connection are in use", before_send=True)
"""The result of an urgent call that would have to wait for other calls."""

_ABORTED = Failure(Code.UNAVAILABLE, "the server is closing the connection after an error")
_IS_URGENT = attrgetter("urgent")
_MAX_CALLS = 256
"""The most calls in flight, except urgent ones, which must not queue behind them in the server."""


class Wire:
    """The protocol state of one connection."""

    def __init__(self) -> None:
        self.http = Http2()
        self.refusal: Failure | None = None
        """The result of every new call, once the connection accepts no more."""
        self.hand_over: Callable[[GroupingQueue], None] | None = None
        """Gets the queue when the refusal is `ROTATED`. Without it, the calls get that result."""
        self._urgent: deque[Call] = deque()
        """Urgent calls without a stream."""
        self._waiting = GroupingQueue()
        """The other calls without a stream."""
        self._active: dict[int, Call] = {}
        self._sending: dict[int, Call] = {}
        """Active calls with data that has not been sent, usually because of flow control."""

    @property
    def finished(self) -> bool:
        """Whether the connection has no calls and accepts none, so that it can be closed."""
        return self.refusal is not None and not self._active

    @property
    def idle(self) -> bool:
        """Whether the connection accepts calls, but has no unary call in flight. Thread-safe."""
        return self.refusal is None and not any(c.unary for c in self._active.copy().values())

    def start(self, call: Call) -> None:
        """Queue ``call``. `data_to_send` opens its stream."""
        if self.refusal is not None:
            call.deliver(self.refusal)
        elif not call.urgent:
            self._waiting.append(call)
        elif call.unary and not call.may_wait and 0 < self.http.stream_limit <= len(self._active):
            call.deliver(BUSY)
        else:
            self._urgent.append(call)

    def adopt(self, queue: GroupingQueue) -> None:
        """Take over the waiting calls of an earlier connection."""
        if self.refusal is not None:
            self._give_up(queue, self.refusal)
            return
        for call in self._waiting.drain():
            queue.append(call)
        self._waiting = queue

    def send(self, call: Call, message: bytes) -> None:
        """Queue a message of a streaming call."""
        call.outgoing += framed(message)
        if call.stream_id in self._active:
            self._sending[call.stream_id] = call

    def cancel(self, call: Call) -> None:
        """Forget ``call``, which its caller has tried to claim, and reset its stream.

        The stream of a group is reset only when all its members are cancelled.
        """
        if (owner := self._active.get(call.stream_id)) is None:
            return
        if isinstance(owner, Group) and owner is not call and owner.leave(call):
            return
        del self._active[call.stream_id]
        self._sending.pop(call.stream_id, None)
        self.http.reset(call.stream_id)

    def retire(self) -> None:
        """Accept no more calls and end the streaming ones. Unary calls in flight may finish."""
        self._refuse(REFUSED)
        for call in list(self._active.values()):
            if not call.unary:
                self.cancel(call)
                call.deliver(ROTATED if self.refusal is ROTATED else ENDED)

    def fail(self, failure: Failure) -> None:
        """End all calls, because the connection is lost or could not be made."""
        self._refuse(failure if failure.before_send else REFUSED)
        for call in list(self._active.values()):
            self.cancel(call)
            call.deliver(failure._replace(before_send=False))

    def data_to_send(self) -> bytes:
        """Start the waiting calls that the server's limits allow, and return the bytes to send."""
        limit = self.http.stream_limit
        while len(self._active) < limit and (
            self._urgent or (self._waiting.batches and len(self._active) < _MAX_CALLS)
        ):
            if self.http.next_stream_id > MAX_STREAM_ID:  # after 2**30 calls
                self.retire()
            elif not self._urgent:
                if (call := self._waiting.take(self)) is not None:
                    self._open(call)
            elif (call := self._urgent.popleft()).claim():
                self._open(call)
        if self._sending:
            for call in sorted(self._sending.values(), key=_IS_URGENT, reverse=True):
                last = call.unary and not call.stays_open
                self.http.send(call.stream_id, call.outgoing, last=last)
                if not call.outgoing:
                    del self._sending[call.stream_id]
        return self.http.data_to_send()

    def receive_data(self, data: bytes) -> None:
        """Process bytes from the server, and deliver the results that they complete."""
        try:
            self.http.receive(data, self)
        except ProtocolError as error:
            self.fail(Failure(Code.INTERNAL, f"the server violated HTTP/2: {error}"))

    def _open(self, call: Call) -> None:
        call.stream_id = stream_id = self.http.open_stream(call.headers)
        self._active[stream_id] = self._sending[stream_id] = call
        if isinstance(call, Group):
            for member in call.members:
                member.stream_id = stream_id

    def _refuse(self, refusal: Failure) -> None:
        self.refusal = self.refusal or refusal
        while self._urgent:
            self._urgent.popleft().deliver(self.refusal)
        if self._waiting.batches:
            queue, self._waiting = self._waiting, GroupingQueue()
            self._give_up(queue, self.refusal)

    def _give_up(self, queue: GroupingQueue, refusal: Failure) -> None:
        if refusal is ROTATED and self.hand_over is not None:
            self.hand_over(queue)
            return
        for call in queue.drain():
            call.deliver(refusal)

    # -- The `distjob_etcd.client.http2.Listener` interface ---------------------------------------

    def on_headers(self, stream_id: int, headers: Mapping[bytes, bytes]) -> None:
        self._active[stream_id].response_headers.update(headers)

    def on_data(self, stream_id: int, data: bytes) -> None:
        """Deliver the messages that do not have to wait for the status of their call."""
        call = self._active[stream_id]
        call.incoming += data
        while (call.stays_open or not call.unary) and (
            message := take_message(call.incoming)
        ) is not None:
            call.deliver(message)
            if call.stays_open:  # the caller has its result, and the server now ends the stream
                call.stays_open = call.unary = False
                self._sending.pop(stream_id, None)
                self.http.send(stream_id, bytearray(), last=True)

    def on_end(self, stream_id: int, reset: ErrorCode | None) -> None:
        call = self._active.pop(stream_id)
        self._sending.pop(stream_id, None)
        if reset is None:
            call.deliver(_result(call))
        else:
            call.deliver(Failure(Code.UNAVAILABLE, f"the server reset the stream ({reset.name})"))

    def on_goaway(self, last_stream_id: int, graceful: bool) -> None:
        accepted_calls = last_stream_id > 0 and self.http.next_stream_id > 1
        self._refuse(refusal := ROTATED if graceful and accepted_calls else REFUSED)
        self.retire()
        for call in list(self._active.values()):
            if call.stream_id > last_stream_id and not call.response_headers:
                self.cancel(call)
                call.deliver(refusal if graceful else _ABORTED)


def _result(call: Call) -> bytes | Failure:
    """Return the response or the failure of a call whose stream the server has ended."""
    headers = call.response_headers
    if (status := headers.get(b"grpc-status")) is None:  # a proxy or a web server has answered
        return Failure.from_http(headers.get(b":status", b"").decode(errors="replace"))
    if status != b"0":
        known = status.isdigit() and len(status) <= 2 and int(status) <= max(Code)
        text = unquote(headers.get(b"grpc-message", b"").decode(errors="replace"))
        return Failure.from_status(Code(int(status)) if known else Code.UNKNOWN, text)
    if not call.unary:
        return ENDED
    if (message := take_message(call.incoming)) is None:
        return Failure(Code.INTERNAL, "the reply contains no complete message")
    return message
