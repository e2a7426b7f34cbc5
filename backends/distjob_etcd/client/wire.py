"""gRPC calls on one HTTP/2 connection, without I/O: bytes go in, bytes and results come out.

The h2 library implements HTTP/2. This module adds gRPC's message framing and status, a queue for
calls that wait for a stream, and the rule that decides whether a failed call was sent. A call is
reported as unsent in exactly three cases (RFC 9113, section 8.7):

- No stream was opened for it.
- The server reset its stream with REFUSED_STREAM.
- The server's GOAWAY frame names an earlier stream as the last one that it may have processed.

No PING is ever sent, so etcd's limit on keep-alive pings does not apply. Renewals keep the
connection in use, and their timeouts detect a dead one.

A `Wire` is not thread-safe.
"""

from __future__ import annotations

import contextlib
import struct
import threading
from collections import deque
from collections.abc import Callable
from typing import Any, TypeAlias
from urllib.parse import unquote

import hpack
from h2 import events, exceptions
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.settings import SettingCodes

from distjob_etcd.faults import ENDED, Code, Failure

Headers: TypeAlias = tuple[tuple[str, str], ...]

REFUSED = Failure(Code.UNAVAILABLE, "the connection accepts no more requests", before_send=True)
"""The result of a call that may be started again on a new connection."""
BUSY = Failure(Code.UNAVAILABLE, "all streams of the connection are in use", before_send=True)
"""The result of an urgent call that would have to wait for other calls."""
PING_DELAY = 0.05
"""Seconds to wait before answering a ping. etcd measures the bandwidth with a ping after every
request, unless its last ping is still unanswered. Answering at once makes each call a third slower.
"""

_PREFIX = struct.Struct(">BI")
"""The prefix of a gRPC message: whether it is compressed, and its length."""
_FRAME_HEADER = 9
_PING, _GOAWAY = 6, 7
_WINDOW = 1 << 24
"""The receive window in bytes, of the connection and of each stream."""
_MAX_CALLS = 256
"""The most calls in flight, except urgent ones. The cost of a new stream in h2 grows with them."""
_CONFIG = H2Configuration(
    validate_outbound_headers=False,
    normalize_outbound_headers=False,
    validate_inbound_headers=False,
    normalize_inbound_headers=False,
)


class Call:
    """One gRPC call.

    Args:
        headers: The request headers.
        deliver: Receives each response message, or the `Failure` that ends the call. A unary call
            gets only one of them. It must not block.
        request: The message of a unary call, or None for a streaming call.
        urgent: Whether the call takes priority over others.
    """

    def __init__(
        self,
        headers: Headers,
        deliver: Callable[[bytes | Failure], None],
        request: bytes | None,
        *,
        urgent: bool,
    ) -> None:
        self.headers = headers
        self.deliver = deliver
        self.urgent = urgent
        self.unary = request is not None
        self.stays_open = False
        """Whether a unary call ends its request side only after the response has arrived."""
        self.stream_id = 0
        self.outgoing = bytearray(b"" if request is None else _framed(request))
        self.incoming = bytearray()
        self.response_headers: dict[bytes, bytes] = {}
        self._unclaimed = threading.Lock()

    def claim(self) -> bool:
        """Return True to the first caller only. Thread-safe.

        The wire claims a call before it sends anything. So a caller that gives up and wins the
        claim knows that the call is never sent.
        """
        return self._unclaimed.acquire(blocking=False)


class _CachingEncoder(hpack.Encoder):
    """Encodes headers without HPACK's dynamic table, so that a header block can be reused.

    This saves a quarter of the CPU time of a call.
    """

    def __init__(self) -> None:
        super().__init__()
        self._blocks: dict[Headers, bytes] = {}

    def encode(self, headers: Any, huffman: bool = True) -> bytes:
        if (block := self._blocks.get(headers := tuple(headers))) is None:
            if len(self._blocks) > 100:  # each new auth token adds entries
                self._blocks.clear()
            encoder = hpack.Encoder()
            encoder.header_table_size = 0  # valid for every limit that a server can set
            fields = [hpack.NeverIndexedHeaderTuple(*field) for field in headers]
            block = self._blocks[headers] = encoder.encode(fields, huffman)
        return block


class _CachingDecoder(hpack.Decoder):
    """Decodes a header block only once, while the server uses no dynamic table."""

    def __init__(self) -> None:
        super().__init__()
        self._fields: dict[bytes, Any] = {}

    def decode(self, data: bytes, raw: bool = False) -> Any:
        if self.header_table_size or self.max_allowed_table_size:
            return super().decode(data, raw)
        if (fields := self._fields.get(data := bytes(data))) is None:
            if len(self._fields) > 100:
                self._fields.clear()
            fields = self._fields[data] = super().decode(data, raw)
        return fields


class _Http2(H2Connection):
    MAX_CLOSED_STREAMS = 8192  # h2's default costs several megabytes for each connection


class Wire:
    """The protocol state of one connection."""

    def __init__(self) -> None:
        self._http = _Http2(_CONFIG)
        self._http.encoder = _CachingEncoder()
        self._http.decoder = _CachingDecoder()
        self._http.initiate_connection()
        self._http.update_settings(
            {
                SettingCodes.HEADER_TABLE_SIZE: 0,
                SettingCodes.ENABLE_PUSH: 0,
                SettingCodes.INITIAL_WINDOW_SIZE: _WINDOW,
            }
        )
        self._http.increment_flow_control_window(_WINDOW)
        self.refusal: Failure | None = None
        """The result of every new call, once the connection accepts no more."""
        self._stream_limit: int | None = None
        """The server's limit of concurrent streams; None until its settings have arrived."""
        self._received = bytearray()
        self.pings = bytearray()
        """The server's PING frames that `answer_pings` has yet to answer."""
        self._waiting: deque[Call] = deque()
        """Calls without a stream. Urgent ones are in front."""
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
        elif call.unary and self._stream_limit and len(self._active) >= self._stream_limit:
            call.deliver(BUSY)
        else:
            self._waiting.appendleft(call)

    def send(self, call: Call, message: bytes) -> None:
        """Queue a message of a streaming call."""
        call.outgoing += _framed(message)
        if call.stream_id in self._active:
            self._sending[call.stream_id] = call

    def cancel(self, call: Call) -> None:
        """Forget ``call``, which its caller has tried to claim, and reset its stream."""
        if self._active.pop(call.stream_id, None) is not None:
            self._sending.pop(call.stream_id, None)
            with contextlib.suppress(exceptions.StreamClosedError):
                self._http.reset_stream(call.stream_id, ErrorCodes.CANCEL)

    def retire(self) -> None:
        """Accept no more calls and end the streaming ones. Unary calls in flight may finish."""
        self._refuse(REFUSED)
        for call in list(self._active.values()):
            if not call.unary:
                self.cancel(call)
                call.deliver(ENDED)

    def fail(self, failure: Failure) -> None:
        """End all calls, because the connection is lost or could not be made."""
        self._refuse(failure if failure.before_send else REFUSED)
        calls, self._active, self._sending = self._active, {}, {}
        for call in calls.values():
            call.deliver(failure._replace(before_send=False))

    def data_to_send(self) -> bytes:
        """Start the waiting calls that the server's limits allow, and return the bytes to send."""
        while self._waiting and self._has_room(self._waiting[0]):
            try:
                stream_id = self._http.get_next_available_stream_id()
            except exceptions.NoAvailableStreamIDError:  # after 2**30 calls
                self.retire()
                break
            if (call := self._waiting.popleft()).claim():
                call.stream_id = stream_id
                self._active[stream_id] = self._sending[stream_id] = call
                self._http.send_headers(stream_id, call.headers)
        if self._sending:
            for call in sorted(self._sending.values(), key=lambda call: not call.urgent):
                self._send_data(call)
        return self._http.data_to_send()

    def receive_data(self, data: bytes) -> None:
        """Process bytes from the server, and deliver the results that they complete."""
        buffer, end = self._received, 0
        buffer += data
        frames = bytearray()
        while (size := _FRAME_HEADER + int.from_bytes(buffer[end : end + 3])) <= len(buffer) - end:
            frame = buffer[end : end + size]
            end += size
            if frame[3] == _PING:
                self.pings += frame
            elif frame[3] == _GOAWAY and size >= _FRAME_HEADER + 8:
                # h2 rejects all frames after a GOAWAY, but a server that shuts down gracefully
                # still answers the calls in flight. So h2 never sees that frame.
                self._receive_frames(frames)
                frames.clear()
                self._on_goaway(int.from_bytes(frame[_FRAME_HEADER:][:4]) & 0x7FFFFFFF)
            else:
                frames += frame
        del buffer[:end]
        self._receive_frames(frames)

    def answer_pings(self) -> None:
        """Answer the server's pings. Call it `PING_DELAY` after `pings` has become non-empty."""
        pings, self.pings = self.pings, bytearray()
        self._receive_frames(pings)

    def _has_room(self, call: Call) -> bool:
        limit = self._stream_limit or 0
        return len(self._active) < (limit if call.urgent else min(limit, _MAX_CALLS))

    def _send_data(self, call: Call) -> None:
        """Send as much of the call's data as flow control allows."""
        http, data = self._http, call.outgoing
        while data:
            size = min(http.local_flow_control_window(call.stream_id), http.max_outbound_frame_size)
            if size <= 0:
                return
            last = call.unary and not call.stays_open and size >= len(data)
            http.send_data(call.stream_id, bytes(data[:size]), end_stream=last)
            del data[:size]
        del self._sending[call.stream_id]

    def _refuse(self, refusal: Failure) -> None:
        self.refusal = self.refusal or refusal
        while self._waiting:
            self._waiting.popleft().deliver(self.refusal)

    def _on_goaway(self, last_stream_id: int) -> None:
        self.retire()
        for call in list(self._active.values()):
            if call.stream_id > last_stream_id and not call.response_headers:
                self.cancel(call)
                call.deliver(REFUSED)

    def _receive_frames(self, frames: bytearray) -> None:
        try:
            received = self._http.receive_data(bytes(frames))
        except exceptions.ProtocolError as error:
            self.fail(Failure(Code.INTERNAL, f"the server violated HTTP/2: {error!r}"))
            return
        for event in received:
            if isinstance(event, events.RemoteSettingsChanged):
                self._stream_limit = self._http.remote_settings.max_concurrent_streams
            elif isinstance(event, events.DataReceived):
                self._http.acknowledge_received_data(event.flow_controlled_length, event.stream_id)
            if (call := self._active.get(getattr(event, "stream_id", 0))) is not None:
                self._on_event(call, event)

    def _on_event(self, call: Call, event: events.Event) -> None:
        if isinstance(event, events.ResponseReceived | events.TrailersReceived):
            call.response_headers.update(event.headers)
        elif isinstance(event, events.DataReceived):
            call.incoming += event.data
            self._deliver_messages(call)
        elif isinstance(event, events.StreamEnded):
            if call.unary and not (call.outgoing or call.stays_open):
                del self._active[call.stream_id]
            else:  # this side of the stream is still open
                self.cancel(call)
            call.deliver(_result(call))
        elif isinstance(event, events.StreamReset):
            self.cancel(call)
            if event.error_code == ErrorCodes.REFUSED_STREAM and not call.response_headers:
                call.deliver(BUSY)
            else:
                reason = getattr(event.error_code, "name", event.error_code)
                call.deliver(Failure(Code.UNAVAILABLE, f"the server reset the stream ({reason})"))

    def _deliver_messages(self, call: Call) -> None:
        """Deliver the messages that do not have to wait for the status of their call."""
        while (call.stays_open or not call.unary) and (
            message := _take_message(call.incoming)
        ) is not None:
            call.deliver(message)
            if call.stays_open:  # the caller has its result, and the server now ends the stream
                call.stays_open = call.unary = False
                self._sending.pop(call.stream_id, None)
                with contextlib.suppress(exceptions.ProtocolError):  # the stream is already closed
                    self._http.end_stream(call.stream_id)


def _framed(message: bytes) -> bytes:
    return _PREFIX.pack(0, len(message)) + message


def _take_message(buffer: bytearray) -> bytes | None:
    """Remove the first message from ``buffer`` and return it; None if it is incomplete."""
    if len(buffer) < _PREFIX.size:
        return None
    compressed, size = _PREFIX.unpack_from(buffer)
    end = _PREFIX.size + size
    if compressed or len(buffer) < end:  # this client offers no compression
        return None
    message = bytes(buffer[_PREFIX.size : end])
    del buffer[:end]
    return message


def _result(call: Call) -> bytes | Failure:
    """Return the response or the failure of a call whose stream the server has ended."""
    headers = call.response_headers
    if (status := headers.get(b"grpc-status")) is None:  # a proxy or a web server has answered
        http = headers.get(b":status", b"").decode(errors="replace")
        wrong_server = http in ("400", "404", "405", "415", "501")
        code = Code.UNIMPLEMENTED if wrong_server else Code.UNAVAILABLE
        return Failure(code, f"the reply has the HTTP status {http} and no gRPC status")
    if status != b"0":
        known = status.isdigit() and len(status) <= 2 and int(status) <= max(Code)
        text = unquote(headers.get(b"grpc-message", b"").decode(errors="replace"))
        return Failure.from_status(Code(int(status)) if known else Code.UNKNOWN, text)
    if not call.unary:
        return ENDED
    if (message := _take_message(call.incoming)) is None:
        return Failure(Code.INTERNAL, "the reply contains no complete message")
    return message
