"""HTTP/2 framing and flow control. The h2 library is the server, and checks what the client sends.

Frames that h2 does not send are written by hand, following RFC 9113.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Mapping
from typing import Any

import hpack
import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.settings import SettingCodes
from hypothesis import given
from hypothesis import strategies as st

from distjob_etcd.client.http2 import (
    FRAMES_PER_BANDWIDTH_PING,
    ErrorCode,
    Headers,
    Http2,
    ProtocolError,
)

HEADERS = ((":method", "POST"), (":scheme", "http"), (":path", "/x"), (":authority", "etcd"))
OK = [(":status", "200")]
OK_BLOCK = b"\x88"
"""`OK` in HPACK."""
DATA, HEADERS_FRAME, PRIORITY, RST_STREAM, SETTINGS, PUSH_PROMISE, PING, GOAWAY = range(8)
WINDOW_UPDATE, CONTINUATION = 8, 9
END_STREAM, END_HEADERS, PADDED = 1, 4, 8


def frame(kind: int, flags: int, stream_id: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream_id.to_bytes(4) + payload


class Peer:
    """A client that is connected to a server, and what each of them has received."""

    def __init__(self) -> None:
        self.client = Http2()
        self.server = H2Connection(H2Configuration(client_side=False))
        self.server.initiate_connection()
        self.seen: list[Any] = []
        """The server's events."""
        self.reported: list[tuple[int, object]] = []
        self.exchange()

    def on_headers(self, stream_id: int, headers: Mapping[bytes, bytes]) -> None:
        self.reported.append((stream_id, dict(headers)))

    def on_data(self, stream_id: int, data: bytes) -> None:
        self.reported.append((stream_id, data))

    def on_end(self, stream_id: int, reset: ErrorCode | None) -> None:
        self.reported.append((stream_id, reset))

    def on_goaway(self, last_stream_id: int, graceful: bool) -> None:
        self.reported.append((0, last_stream_id))

    def exchange(self) -> None:
        for _ in range(2):
            self.client.receive(self.server.data_to_send(), self)
            self.seen += self.server.receive_data(self.client.data_to_send())

    def open(self, headers: Headers = HEADERS) -> int:
        stream_id = self.client.open_stream(headers)
        self.exchange()
        return stream_id

    def events(self, kind: type[events.Event]) -> list[Any]:
        return [event for event in self.seen if isinstance(event, kind)]


def test_large_request_follows_both_windows_and_changed_settings() -> None:
    peer = Peer()
    stream_id, body = peer.open(), bytes(range(256)) * 1000
    rest = bytearray(body)

    def sent() -> int:
        peer.exchange()
        peer.client.send(stream_id, rest, last=True)
        peer.exchange()
        return len(body) - len(rest)

    assert sent() == 65535
    peer.server.increment_flow_control_window(1000, stream_id)
    assert sent() == 65535  # the connection's window is still empty
    peer.server.increment_flow_control_window(len(body))
    assert sent() == 66535
    peer.server.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 60535})
    peer.server.increment_flow_control_window(4000, stream_id)
    assert sent() == 66535  # the stream's window is negative
    assert not peer.events(events.StreamEnded)
    peer.server.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: len(body)})
    assert sent() == len(body)
    assert b"".join(event.data for event in peer.events(events.DataReceived)) == body
    assert len(peer.events(events.StreamEnded)) == 1


@pytest.mark.parametrize("cancelled", [False, True])
def test_receive_windows_are_refilled(cancelled: bool) -> None:
    """The data of a cancelled stream also counts towards the window of the connection."""
    peer, part = Peer(), bytes(16384)
    stream_id = 0
    for _ in range(5):  # 20 MiB, which is more than a window; h2 raises if it has no room
        if cancelled or not stream_id:
            stream_id = peer.open()
            peer.server.send_headers(stream_id, OK)
        for _ in range(256):
            peer.server.send_data(stream_id, part)
        if cancelled:
            peer.client.reset(stream_id)
        peer.exchange()
    assert peer.reported.count((stream_id, part)) == (0 if cancelled else 5 * 256)


def test_headers_larger_than_a_frame_arrive_in_both_directions() -> None:
    peer, long = Peer(), "~" * 20_000
    stream_id = peer.open((*HEADERS, ("token", long)))
    assert peer.events(events.RequestReceived)[0].headers[-1] == (b"token", long.encode())
    peer.server.send_headers(stream_id, [*OK, ("text", long)], end_stream=True)
    peer.exchange()
    expected = {b":status": b"200", b"text": long.encode()}
    assert peer.reported == [(stream_id, expected), (stream_id, None)]


@pytest.mark.parametrize("length", [0, 126, 127, 128, 254, 255, 256, 16_000])
def test_header_is_encoded_without_a_log_record(length: int, caplog) -> None:
    caplog.set_level("DEBUG")
    headers = (("token", "x" * length), (":path", "/"))
    client = Http2()
    client.data_to_send()
    client.open_stream(headers)
    assert caplog.records == []
    assert tuple(hpack.Decoder().decode(client.data_to_send()[9:])) == headers


def test_padding_priorities_and_extensions_are_skipped() -> None:
    peer = Peer()
    peer.open()
    data = (
        frame(HEADERS_FRAME, END_HEADERS | PADDED | 32, 1, b"\x02" + bytes(5) + OK_BLOCK + bytes(2))
        + frame(PRIORITY, 0, 1, bytes(5))
        + frame(200, 0, 0, b"?")
        + frame(DATA, PADDED | END_STREAM, 1, b"\x03body" + bytes(3))
    )
    peer.client.receive(data, peer)
    assert peer.reported == [(1, {b":status": b"200"}), (1, b"body"), (1, None)]


def test_equal_blocks_that_refer_to_a_dynamic_table_are_decoded_again() -> None:
    """A server may use its table until it has seen the client's settings."""
    peer, encoder = Peer(), hpack.Encoder()
    blocks = [encoder.encode([("grpc-status", status)]) for status in "0077"]
    assert blocks[1] == blocks[3]
    for block in blocks:
        peer.client.receive(frame(HEADERS_FRAME, END_HEADERS, peer.open(), block), peer)
    expected = [{b"grpc-status": status} for status in (b"0", b"0", b"7", b"7")]
    assert [headers for _, headers in peer.reported] == expected


def test_stream_is_reset_only_if_the_request_has_not_ended() -> None:
    peer = Peer()
    ended, unfinished = peer.open(), peer.open()
    peer.client.send(ended, bytearray(), last=True)
    for stream_id in (ended, unfinished):
        peer.client.receive(
            frame(HEADERS_FRAME, END_HEADERS | END_STREAM, stream_id, OK_BLOCK), peer
        )
        peer.client.reset(stream_id)
    cancel = frame(RST_STREAM, 0, unfinished, ErrorCode.CANCEL.to_bytes(4))
    assert peer.client.data_to_send() == frame(DATA, END_STREAM, ended) + cancel


def test_only_the_bandwidth_ping_waits_for_further_requests() -> None:
    peer, bandwidth = Peer(), bytes([2, 4, 16, 16, 9, 14, 7, 7])
    stream_id = peer.open()
    peer.server.ping(bandwidth)
    peer.server.ping(b"12345678")

    def answered_after(frames: int) -> list[bytes]:
        for _ in range(frames):
            peer.client.send(stream_id, bytearray(b"?"), last=False)
        peer.exchange()
        return [event.ping_data for event in peer.events(events.PingAckReceived)]

    assert answered_after(0) == answered_after(FRAMES_PER_BANDWIDTH_PING - 1) == [b"12345678"]
    assert answered_after(1) == answered_after(100) == [b"12345678", bandwidth]


def test_stream_limit_lasts_until_the_server_changes_it() -> None:
    client, peer = Http2(), Peer()
    limits = [client.stream_limit]
    for payload in (b"", b"\x00\x03" + (7).to_bytes(4), b""):
        client.receive(frame(SETTINGS, 0, 0, payload), peer)
        limits.append(client.stream_limit)
    assert limits == [0, 2**31 - 1, 7, 7]


@pytest.mark.parametrize(
    "data",
    [
        pytest.param(frame(DATA, 0, 3), id="stream not opened"),
        pytest.param(frame(PUSH_PROMISE, END_HEADERS, 1, bytes(4)), id="push"),
        pytest.param(frame(DATA, 0, 1, bytes(16385))[:9], id="frame too long"),
        pytest.param(frame(DATA, PADDED, 1, b"\x01"), id="padding too long"),
        pytest.param(frame(HEADERS_FRAME, END_HEADERS, 1, b"\xff\x7f"), id="invalid HPACK"),
        pytest.param(frame(HEADERS_FRAME, 0, 1) + frame(DATA, 0, 1), id="interrupted block"),
        pytest.param(frame(CONTINUATION, END_HEADERS, 1, OK_BLOCK), id="continuation alone"),
        pytest.param(
            frame(HEADERS_FRAME, 0, 1) + 6 * frame(CONTINUATION, 0, 1, bytes(16384)),
            id="endless block",
        ),
        pytest.param(frame(RST_STREAM, 0, 1, b"\x07"), id="short reset"),
        pytest.param(frame(SETTINGS, 0, 0, b"\x00"), id="short setting"),
        pytest.param(frame(GOAWAY, 0, 0, bytes(4)), id="short GOAWAY"),
    ],
)
def test_invalid_frame_is_a_protocol_error(data: bytes) -> None:
    peer = Peer()
    peer.open()
    with pytest.raises(ProtocolError):
        peer.client.receive(data, peer)
    assert peer.reported == []


FRAMES = st.builds(
    frame, st.integers(0, 10), st.integers(0, 63), st.integers(0, 2), st.binary(max_size=9)
)


@given(st.lists(FRAMES, max_size=6))
def test_nothing_is_reported_after_the_end_of_a_stream(frames: list[bytes]) -> None:
    """Random frames also raise no other error than `ProtocolError`."""
    peer = Peer()
    peer.open()
    with contextlib.suppress(ProtocolError):
        peer.client.receive(b"".join(frames), peer)
    of_stream = [what for stream_id, what in peer.reported if stream_id]
    assert all(isinstance(what, dict | bytes) for what in of_stream[:-1])


class RandomPeer(Peer):
    """A server that interleaves headers, data, padding, resets, pings and settings at random."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self.rng = rng
        self.responses: dict[int, list[object]] = {}
        """The reports that the client must make for each stream."""
        self.responding: list[int] = []

    def serve(self, data: bytes) -> bytes:
        rng, server = self.rng, self.server
        cut = rng.randint(0, len(data))
        for event in server.receive_data(data[:cut]) + server.receive_data(data[cut:]):
            self.seen.append(event)
            if isinstance(event, events.DataReceived):
                server.acknowledge_received_data(len(event.data), event.stream_id)
            elif isinstance(event, events.StreamEnded):
                self.responding.append(event.stream_id)
        if self.responding:
            self._respond(rng.choice(self.responding))
        if (choice := rng.random()) < 0.02:
            server.ping(rng.randbytes(8))
        elif choice < 0.04:
            server.update_settings({SettingCodes.HEADER_TABLE_SIZE: rng.choice((0, 4096))})
        return server.data_to_send()

    def _respond(self, stream_id: int) -> None:
        rng, response = self.rng, self.responses.setdefault(stream_id, [])
        if (choice := rng.random()) < 0.2 or not response:
            last = bool(response)
            headers = [*([] if last else OK), ("text", "~" * rng.choice((0, 30, 30, 11_000)))]
            self.server.send_headers(stream_id, headers, end_stream=last)
            response.append({name.encode(): value.encode() for name, value in headers})
            response += [None] if last else []
        elif choice < 0.3:
            self.server.reset_stream(stream_id, ErrorCode.REFUSED_STREAM)
            response.append(ErrorCode.REFUSED_STREAM)
        else:
            response.append(data := rng.randbytes(rng.choice((0, 1, 100, 16_000))))
            self.server.send_data(stream_id, data, pad_length=rng.choice((None, 0, 255)))
        if not isinstance(response[-1], dict | bytes):
            self.responding.remove(stream_id)


@pytest.mark.second_tier
@pytest.mark.parametrize("seed", range(20))
def test_concurrent_exchanges_are_intact_however_the_bytes_are_split(seed: int) -> None:
    rng = random.Random(seed)
    peer, in_transit = RandomPeer(rng), bytearray()
    requests: dict[int, bytes] = {}
    unsent: dict[int, bytearray] = {}
    for _ in range(20_000):
        if len(requests) < 8 and rng.random() < 0.3:
            stream_id = peer.client.open_stream(HEADERS)
            requests[stream_id] = rng.randbytes(rng.choice((0, 1, 500, 16_385, 70_000)))
            unsent[stream_id] = bytearray(requests[stream_id])
        for stream_id, rest in unsent.items():
            peer.client.send(stream_id, rest, last=True)
        unsent = {stream_id: rest for stream_id, rest in unsent.items() if rest}
        in_transit += peer.serve(peer.client.data_to_send())
        size = rng.choice((0, 1, 2, 8, 9, 10, rng.randrange(40_000)))
        peer.client.receive(bytes(in_transit[:size]), peer)
        del in_transit[:size]
        if sum(not isinstance(what, dict | bytes) for _, what in peer.reported) == 8:
            break
    else:
        pytest.fail("the exchange has stalled")
    for stream_id, body in requests.items():
        parts = (e.data for e in peer.events(events.DataReceived) if e.stream_id == stream_id)
        assert b"".join(parts) == body
        assert [what for of, what in peer.reported if of == stream_id] == peer.responses[stream_id]
