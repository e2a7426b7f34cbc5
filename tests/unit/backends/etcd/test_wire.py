"""gRPC on HTTP/2, against the server side of h2: above all, which failed calls count as unsent."""

from __future__ import annotations

import struct

import pytest
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.settings import SettingCodes

from distjob_etcd.client.call import Call
from distjob_etcd.client.members import GroupKey
from distjob_etcd.client.wire import BUSY, REFUSED, ROTATED, Wire
from distjob_etcd.faults import ENDED, Code, Failure

HEADERS = ((":method", "POST"), (":scheme", "http"), (":path", "/x"), (":authority", "etcd"))
LOST = Failure(Code.UNAVAILABLE, "lost")


def framed(message: bytes) -> bytes:
    return struct.pack(">BI", 0, len(message)) + message


def goaway(last_stream_id: int, code: int = ErrorCodes.NO_ERROR) -> bytes:
    """Return a GOAWAY frame. h2 would refuse to send anything after its own."""
    return b"\x00\x00\x08\x07\x00\x00\x00\x00\x00" + struct.pack(">II", last_stream_id, code)


class Peer:
    """A `Wire` that is connected to a server, and the results of its calls by name."""

    def __init__(self, streams: int = 100) -> None:
        self.wire = Wire()
        self.server = H2Connection(H2Configuration(client_side=False))
        self.server.initiate_connection()
        self.server.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: streams})
        self.results: dict[str, list[bytes | Failure]] = {}
        self.seen: list[events.Event] = []
        self.exchange()

    def exchange(self) -> None:
        """Move all bytes in both directions; those for the client arrive one at a time."""
        for _ in range(3):
            for byte in self.server.data_to_send():
                self.wire.receive_data(bytes([byte]))
            self.seen += self.server.receive_data(self.wire.data_to_send())

    def start(self, name: str, request: bytes | None = b"?", *, urgent: bool = False) -> Call:
        call = Call(HEADERS, self.results.setdefault(name, []).append, request, urgent=urgent)
        self.wire.start(call)
        self.exchange()
        return call

    def reply(self, call: Call, data: bytes, status: str = "0", text: str = "") -> None:
        self.server.send_headers(call.stream_id, [(":status", "200")])
        self.server.send_data(call.stream_id, data)
        trailers = [("grpc-status", status), ("grpc-message", text)]
        self.server.send_headers(call.stream_id, trailers, end_stream=True)
        self.exchange()

    def streams(self, kind: type[events.Event]) -> list[int]:
        return [event.stream_id for event in self.seen if isinstance(event, kind)]  # type: ignore[attr-defined]


def test_lost_connection_leaves_only_waiting_calls_unsent() -> None:
    peer = Peer(streams=1)
    peer.start("sent"), peer.start("waiting")
    peer.wire.fail(LOST)
    peer.start("late")
    assert peer.results == {"sent": [LOST], "waiting": [REFUSED], "late": [REFUSED]}
    assert (LOST.unsent, REFUSED.unsent) == (False, True)


def test_call_that_its_caller_has_claimed_is_never_sent() -> None:
    peer = Peer(streams=1)
    first, abandoned, last = peer.start("first"), peer.start("abandoned"), peer.start("last")
    assert (first.claim(), abandoned.claim()) == (False, True)
    peer.reply(first, framed(b"!"))
    assert peer.streams(events.RequestReceived) == [first.stream_id, last.stream_id]


def test_goaway_after_an_error_leaves_later_streams_in_doubt_and_lets_earlier_ones_finish() -> None:
    peer = Peer()
    peer.start("watch", None)
    early = peer.start("early")
    peer.start("late")
    peer.wire.receive_data(goaway(2**31 - 1, ErrorCodes.INTERNAL_ERROR))
    assert peer.results == {"watch": [ENDED], "early": [], "late": []}
    peer.wire.receive_data(goaway(early.stream_id, ErrorCodes.INTERNAL_ERROR))
    peer.start("new")
    assert not peer.wire.finished
    peer.reply(early, framed(b"!"))
    [late] = peer.results.pop("late")
    assert isinstance(late, Failure)
    assert late.disconnected
    assert peer.results == {"watch": [ENDED], "early": [b"!"], "new": [REFUSED]}
    assert peer.wire.finished


def test_graceful_goaway_leaves_only_later_streams_unsent() -> None:
    peer = Peer(streams=3)
    early, _, answered = peer.start("early"), peer.start("late"), peer.start("answered")
    peer.start("waiting")
    peer.server.send_headers(answered.stream_id, [(":status", "200")])
    peer.exchange()
    peer.wire.receive_data(goaway(early.stream_id))
    peer.wire.fail(LOST)
    unsent = {"late": [ROTATED], "waiting": [ROTATED]}
    assert peer.results == {"early": [LOST], "answered": [LOST], **unsent}


def test_queue_moves_to_the_next_connection_behind_the_refused_call() -> None:
    old, new = Peer(streams=2), Peer(streams=0)
    accepted, refused, waiting = old.start("accepted"), old.start("refused"), old.start("waiting")
    later = new.start("later")
    old.wire.hand_over = new.wire.adopt
    old.wire.receive_data(goaway(accepted.stream_id))
    assert old.results == {"accepted": [], "refused": [ROTATED], "waiting": []}
    again = Call(HEADERS, print, b"?", urgent=False)
    again.position = refused.position
    new.wire.start(again)
    new.server.update_settings({SettingCodes.MAX_CONCURRENT_STREAMS: 3})
    new.exchange()
    assert [call.stream_id for call in (again, waiting, later)] == [1, 3, 5]
    assert waiting.wire is new.wire


def test_queue_that_moves_to_a_failed_connection_stays_unsent() -> None:
    old, new = Peer(streams=1), Peer()
    accepted, _ = old.start("accepted"), old.start("waiting")
    new.wire.fail(LOST)
    old.wire.hand_over = new.wire.adopt
    old.wire.receive_data(goaway(accepted.stream_id))
    assert old.results["waiting"] == [REFUSED]


@pytest.mark.parametrize(("streams", "last_stream_id"), [(1, 0), (0, 2**31 - 1)])
def test_goaway_that_accepts_no_call_uses_up_an_attempt(streams: int, last_stream_id: int) -> None:
    peer = Peer(streams)
    peer.start("call")
    peer.wire.receive_data(goaway(last_stream_id))
    assert peer.results == {"call": [REFUSED]}


@pytest.mark.parametrize("code", list(ErrorCodes))
def test_reset_leaves_the_call_in_doubt(code: ErrorCodes) -> None:
    peer = Peer()
    peer.server.reset_stream(peer.start("call").stream_id, code)
    peer.exchange()
    [failure] = peer.results["call"]
    assert isinstance(failure, Failure)
    assert not failure.unchanged


@pytest.mark.parametrize(
    ("data", "status", "text", "code", "unchanged"),
    [
        (b"", "7", "etcdserver:%20permission denied", Code.PERMISSION_DENIED, True),
        (b"", "2", "etcdserver: permission denied", Code.PERMISSION_DENIED, True),
        (framed(b"!"), "14", "etcdserver: request timed out", Code.UNAVAILABLE, False),
        (b"", "99", "new", Code.UNKNOWN, False),
        (b"", "0", "", Code.INTERNAL, False),
        (framed(b"cut")[:-1], "0", "", Code.INTERNAL, False),
        (b"\x01" + framed(b"compressed")[1:], "0", "", Code.INTERNAL, False),
    ],
)
def test_reply_without_success_and_a_whole_message_is_a_failure(
    data: bytes, status: str, text: str, code: Code, unchanged: bool
) -> None:
    peer = Peer()
    peer.reply(peer.start("call"), data, status, text)
    [failure] = peer.results["call"]
    assert isinstance(failure, Failure)
    assert (failure.code, failure.unchanged) == (code, unchanged)


@pytest.mark.parametrize(("status", "permanent"), [("403", True), ("404", False), ("503", False)])
def test_http_error_of_a_proxy_leaves_the_outcome_unknown(status: str, permanent: bool) -> None:
    peer = Peer()
    peer.server.send_headers(peer.start("call").stream_id, [(":status", status)], end_stream=True)
    peer.exchange()
    [failure] = peer.results["call"]
    assert isinstance(failure, Failure)
    fault = failure.fault("here:1", change=True)
    assert (fault.applied, fault.permanent, status in str(fault)) == ("unknown", permanent, True)


def test_protocol_violation_ends_all_calls_with_an_unknown_outcome() -> None:
    peer = Peer()
    peer.start("call")
    peer.wire.receive_data(b"\x00\x00\x01\x00\x00\x00\x00\x00\x00x")  # DATA on stream 0
    [failure] = peer.results["call"]
    assert isinstance(failure, Failure)
    assert not failure.unchanged
    assert peer.wire.finished


def test_urgent_call_waits_neither_for_a_stream_nor_behind_other_data() -> None:
    peer = Peer(streams=2)
    peer.start("large", bytes(200_000))
    urgent = peer.start("urgent", urgent=True)
    peer.start("third", urgent=True)
    assert peer.results["third"] == [BUSY]
    peer.server.increment_flow_control_window(10)
    peer.server.increment_flow_control_window(10, stream_id=1)
    peer.exchange()
    assert peer.streams(events.StreamEnded) == [urgent.stream_id]


def test_call_that_stays_open_ends_its_side_after_the_response() -> None:
    peer = Peer()
    results: list[bytes | Failure] = []
    call = Call(HEADERS, results.append, b"?", urgent=True)
    call.stays_open = True
    peer.wire.start(call)
    peer.exchange()
    assert peer.streams(events.StreamEnded) == []
    peer.server.send_headers(call.stream_id, [(":status", "200")])
    peer.server.send_data(call.stream_id, framed(b"!"))
    peer.exchange()
    assert (results, peer.streams(events.StreamEnded)) == ([b"!"], [call.stream_id])


def test_connection_is_retired_when_its_stream_ids_run_out() -> None:
    peer = Peer()
    peer.wire.http.next_stream_id = 2**31 + 1
    peer.start("call")
    assert peer.results == {"call": [REFUSED]}
    assert peer.wire.finished


# -- groups; tests/fault/etcd/test_groups.py has the tests on a real server -----------------------


def start_group(peer: Peer, *names: str) -> list[Call]:
    """Start a transaction for each name, before the wire can send any of them."""
    calls = []
    for name in names:
        deliver = peer.results.setdefault(name, []).append
        key = GroupKey(name, puts=False)
        calls.append(Call(HEADERS, deliver, b"", urgent=False, group_key=key))
        peer.wire.start(calls[-1])
    peer.exchange()
    return calls


def test_single_transaction_is_sent_unchanged() -> None:
    peer = Peer()
    start_group(peer, "alone")
    sent = [event.data for event in peer.seen if isinstance(event, events.DataReceived)]
    assert sent == [framed(b"")]


def test_stream_of_a_group_is_reset_when_its_last_member_is_cancelled() -> None:
    peer = Peer()
    first, last = start_group(peer, "first", "last")
    peer.wire.retire()
    peer.wire.cancel(first)
    peer.exchange()
    assert (peer.streams(events.StreamReset), peer.wire.finished) == ([], False)
    peer.wire.cancel(last)
    peer.exchange()
    assert (peer.streams(events.StreamReset), peer.wire.finished) == ([last.stream_id], True)


def test_goaway_after_an_error_leaves_all_members_of_a_later_group_in_doubt() -> None:
    peer = Peer()
    start_group(peer, "first", "last")
    peer.wire.receive_data(goaway(0, ErrorCodes.INTERNAL_ERROR))
    [first], [last] = peer.results.values()
    assert all(isinstance(failure, Failure) and failure.disconnected for failure in (first, last))
    assert peer.wire.finished


@pytest.mark.parametrize(
    "reply", [b"\xff", b"", b"\x1a\x02\x22\x00"], ids=["invalid", "empty", "one response"]
)
def test_reply_that_does_not_match_the_group_leaves_all_outcomes_unknown(reply: bytes) -> None:
    peer = Peer()
    peer.reply(start_group(peer, "first", "last")[0], framed(reply))
    [failure] = peer.results["first"]
    assert isinstance(failure, Failure)
    assert not failure.unchanged
    assert peer.results["last"] == [failure]
