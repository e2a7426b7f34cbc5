"""How `Watches` decodes watch responses and builds the next requests, tested without a server.

Each session has a key in etcd, whose deletion means that the session has ended. A write to the key
is a *wake-up*: a notice that a VM's record has changed. One watch covers the keys of this client's
sessions, and each awaited session has another.
"""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from distjob.backend.connection import EVERYBODY
from distjob.store import Ended, Event, Missed, Woken
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.layout import Layout
from distjob_etcd.watches import MAX_REPLAY, Watches, WatchRejected

LAYOUT = Layout("ns")
# The prefix that the own watch covers, and a session of the client "me".
WAKEUPS, SESSION = "me.", "me.1"


class Stream:
    """The `Watches` of the client "me", together with a fake of etcd's side of the stream."""

    def __init__(self, revision: int = 100) -> None:
        self.watches = Watches(LAYOUT, "me", revision)
        self.starts: dict[int, int] = {}
        self.watch_ids: dict[str, int] = {}
        self.cancelled: list[int] = []

    def record_requests(self, requests: Sequence[rpc.WatchRequest]) -> None:
        for request in requests:
            if request.HasField("cancel_request"):
                self.cancelled.append(request.cancel_request.watch_id)
                continue
            create = request.create_request
            watched = create.key[len(LAYOUT.sessions) :].decode()
            self.watch_ids[watched] = create.watch_id
            self.starts[create.watch_id] = create.start_revision

    def open(self, latest: int) -> None:
        """Open a new stream with etcd at revision ``latest``."""
        self.record_requests(self.watches.begin(self.watches.positions(), (), no_keys(latest)))

    def watch(self, session: str, revision: int = 100, until: float = 10.0) -> None:
        self.record_requests(self.watches.watch(session, revision, until))

    def respond(self, watched: str, *events: rpc.Event, **fields: object) -> None:
        response = rpc.WatchResponse(watch_id=self.watch_ids[watched], events=events, **fields)  # type: ignore[arg-type]
        self.record_requests(self.watches.handle_response(response))

    def start(self, watched: str) -> int:
        return self.starts[self.watch_ids[watched]]

    def take(self) -> Sequence[tuple[str, Event]]:
        return self.watches.take()


def no_keys(revision: int) -> rpc.RangeResponse:
    return rpc.RangeResponse(header=rpc.ResponseHeader(revision=revision))


def for_session(*events: Event) -> list[tuple[str, Event]]:
    return [(SESSION, event) for event in events]


def for_all(*events: Event) -> list[tuple[str, Event]]:
    return [(EVERYBODY, event) for event in events]


def wakeup(session: str, revision: int, text: bytes = b"2:vm:x") -> rpc.Event:
    """Build a wake-up. ``text`` is ``<length of VM name>:<VM name>[:<record's value>]``."""
    kv = rpc.KeyValue(key=LAYOUT.session_key(session), value=text, mod_revision=revision)
    return rpc.Event(kv=kv)


def deletion(session: str, revision: int) -> rpc.Event:
    kv = rpc.KeyValue(key=LAYOUT.session_key(session), mod_revision=revision)
    return rpc.Event(type=rpc.Event.DELETE, kv=kv)


def opened_stream(latest: int = 100) -> Stream:
    stream = Stream()
    stream.open(latest)
    return stream


def test_each_watch_resumes_at_its_last_seen_revision() -> None:
    stream = opened_stream()
    assert stream.start(WAKEUPS) == 100
    stream.respond(WAKEUPS, wakeup(SESSION, 105), wakeup(SESSION, 107))
    stream.watch("x", 106)
    assert stream.take() == for_session(Woken("vm", 105, b"x"), Woken("vm", 107, b"x"))
    assert stream.take() == []
    stream.open(200)
    # Not 108: some etcd releases drop a deletion if a watch starts at a compacted revision.
    assert stream.start(WAKEUPS) == 107
    assert stream.start("x") == 106
    stream.respond(WAKEUPS, wakeup(SESSION, 107), wakeup(SESSION, 108))
    assert stream.take() == for_session(Woken("vm", 108, b"x"))


def test_buffered_events_survive_a_reconnect() -> None:
    stream = opened_stream()
    stream.respond(WAKEUPS, wakeup(SESSION, 105))
    stream.open(200)
    assert stream.take() == for_session(Woken("vm", 105, b"x"))


def test_stream_is_confirmed_once_the_own_watch_has_a_response() -> None:
    """The client waits for ``confirmed`` before it treats a new stream as open."""
    stream = opened_stream()
    stream.open(100)
    assert not stream.watches.confirmed
    stream.watch("a")
    stream.respond("a")
    assert not stream.watches.confirmed
    stream.respond(WAKEUPS)
    assert stream.watches.confirmed
    stream.open(120)
    assert not stream.watches.confirmed


def test_all_fragments_of_a_revision_are_delivered() -> None:
    stream = opened_stream()
    stream.respond(WAKEUPS, wakeup(SESSION, 105), fragment=True)
    stream.respond(WAKEUPS, wakeup(SESSION, 105), wakeup(SESSION, 106))
    assert [event.version for _, event in stream.take() if isinstance(event, Woken)] == [
        105,
        105,
        106,
    ]


def test_end_of_a_watched_session_is_reported_once_and_cancels_its_watch() -> None:
    stream = opened_stream()
    for session in ("a", "b", SESSION):
        stream.watch(session)
    stream.respond("a", deletion("a", 101))
    stream.respond("a", deletion("a", 102))
    stream.respond(SESSION, deletion(SESSION, 103))
    stream.respond(WAKEUPS, deletion(SESSION, 103))
    assert stream.take() == for_all(Ended("a"), Ended(SESSION))
    assert stream.cancelled == [stream.watch_ids["a"], stream.watch_ids[SESSION]]
    stream.respond("a", canceled=True)  # the confirmation is no rejection


def test_watch_expires_unless_its_session_is_queried_again() -> None:
    stream = opened_stream()
    stream.watch("a", until=10.0)
    stream.watch("b", until=10.0)
    assert stream.watches.watch("b", 100, 20.0) == []
    for now, expired in (9.0, ""), (10.0, "a"), (20.0, "ab"):
        stream.record_requests(stream.watches.expire(now))
        assert stream.cancelled == [stream.watch_ids[session] for session in expired]
    assert stream.take() == []


def test_only_recent_watches_resume() -> None:
    stream, latest = opened_stream(), 101 + MAX_REPLAY
    stream.watch("old")
    stream.watch("recent")
    stream.watch("recent", latest - 5)
    stream.open(latest)
    assert (stream.start(WAKEUPS), stream.start("recent")) == (latest, latest - 5)
    assert stream.take() == for_all(Ended("old"))


def test_end_of_an_own_session_is_reported() -> None:
    stream = opened_stream()
    stream.respond(WAKEUPS, wakeup(SESSION, 101), wakeup("me.2", 101, b"1:x"))
    stream.respond(WAKEUPS, deletion(SESSION, 102))
    expected = [
        (SESSION, Woken("vm", 101, b"x")),
        ("me.2", Woken("x", 101, None)),
        (SESSION, Ended(SESSION)),
    ]
    assert stream.take() == expected
    # The client can also queue this event itself, as it does when etcd has lost data.
    stream.watches.add_events([(SESSION, Ended(SESSION))])
    assert stream.take() == for_session(Ended(SESSION))


def test_compacted_history_is_skipped_and_reported_as_missed() -> None:
    stream = opened_stream()
    stream.watch("a")
    stream.respond(WAKEUPS, wakeup(SESSION, 101))
    stream.respond(WAKEUPS, canceled=True, compact_revision=150)
    assert stream.start(WAKEUPS) == 150
    assert stream.take() == [*for_session(Woken("vm", 101, b"x")), *for_all(Missed())]
    stream.respond("a", canceled=True, compact_revision=150)
    # "a" may have ended in the gap. `Ended` is only a hint: the client then asks etcd about "a".
    assert stream.take() == for_all(Ended("a"))


def test_watches_restart_when_the_server_revision_goes_back() -> None:
    stream = opened_stream()
    stream.watch("a")
    stream.respond(WAKEUPS, wakeup(SESSION, 105))
    stream.open(7)
    assert stream.start(WAKEUPS) == 7
    assert stream.take() == [*for_session(Woken("vm", 105, b"x")), *for_all(Missed(), Ended("a"))]
    stream.respond(WAKEUPS, wakeup(SESSION, 8))
    assert stream.take() == for_session(Woken("vm", 8, b"x"))


def test_event_received_during_the_revision_query_is_not_a_revision_drop() -> None:
    """Before it reconnects, the client asks etcd for its current revision.

    Here the answer is 100, and event 105 arrives before `begin` is called. No data was lost.
    """
    stream = opened_stream()
    seen = stream.watches.positions()
    stream.respond(WAKEUPS, wakeup(SESSION, 105))
    requests = stream.watches.begin(seen, (), no_keys(100))
    stream.record_requests(requests)
    assert stream.start(WAKEUPS) == 105
    assert stream.take() == for_session(Woken("vm", 105, b"x"))


def test_unreadable_wakeup_is_reported_as_missed() -> None:
    stream = opened_stream()
    # Only the first value is malformed. An empty value is not a wake-up and is ignored.
    stream.respond(WAKEUPS, wakeup(SESSION, 101, b"by hand"), wakeup(SESSION, 102, b""))
    assert stream.take() == for_session(Missed())


@pytest.mark.parametrize("id_kind", ["known", "none"])
def test_rejected_watch_raises_watch_rejected(id_kind: str) -> None:
    stream = opened_stream()
    watch_id = stream.watch_ids[WAKEUPS] if id_kind == "known" else -1
    refusal = rpc.WatchResponse(watch_id=watch_id, canceled=True, cancel_reason="permission denied")
    with pytest.raises(WatchRejected, match="permission denied"):
        stream.watches.handle_response(refusal)


def test_each_ping_accounts_for_one_rejection() -> None:
    """A ping is a deliberately invalid watch request. Its rejection shows that the stream works."""
    watches = opened_stream().watches
    rejection = rpc.WatchResponse(watch_id=-1, canceled=True)
    watches.ping()
    assert watches.handle_response(rejection) == []
    with pytest.raises(WatchRejected):
        watches.handle_response(rejection)


def test_responses_for_replaced_watches_are_ignored() -> None:
    """After a gap, a watch is recreated with a new id, because etcd accepts each id only once."""
    stream = opened_stream()
    old_id = stream.watch_ids[WAKEUPS]
    stream.respond(WAKEUPS, canceled=True, compact_revision=150)
    assert stream.watch_ids[WAKEUPS] != old_id
    assert stream.take() == for_all(Missed())
    for response in (
        rpc.WatchResponse(watch_id=old_id, events=[wakeup(SESSION, 151)]),
        rpc.WatchResponse(watch_id=old_id, canceled=True),
    ):
        assert stream.watches.handle_response(response) == []
    assert stream.take() == []
