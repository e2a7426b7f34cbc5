"""The state of a store's etcd watches: decodes watch responses and builds watch requests.

One stream carries two watches. The first reports wake-ups (notices that a VM's record has changed)
for this client's sessions, whose keys share a prefix. The second reports the deletion of any
session key in the namespace. So the number of watches does not grow when sessions are opened or
queried.

On a new stream, each watch resumes after the last revision that it saw, and no event is lost. If
etcd has compacted that part of its history, this module queues a `Missed` event. If etcd has lost
that history, as after a restore, `Watches.begin` tells its caller.

``etcd grpc-proxy`` supports only a part of the watch protocol. Most releases ignore the ids that a
client chooses, and none answers a progress request: those of 3.4 crash on it. So watches get the
ids that the proxy would assign, and the ping is a request that the proxy and etcd both reject.

This module does no I/O and is not thread-safe. `distjob_etcd.subscription` locks it and sends its
requests.
"""

from __future__ import annotations

import itertools
import secrets
from collections import deque
from collections.abc import Collection, Sequence
from typing import TypeAlias

import msgspec

from distjob.backend.connection import EVERYBODY
from distjob.store import Ended, Event, Missed
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.layout import Layout

Requests: TypeAlias = list[rpc.WatchRequest]
Positions: TypeAlias = "Sequence[tuple[_Watch, int]]"
"""Each watch with its next revision, captured before etcd is asked for its current revision."""
_NO_WATCH = -1
"""The watch id in a response that refuses to create a watch."""


class _Watch(msgspec.Struct, eq=False):
    """One watch: the request that creates it, and the next revision that it expects."""

    create: rpc.WatchCreateRequest
    next: int
    confirmed: bool = False
    """Whether etcd has responded to this watch on the current stream."""


class Watches:
    """The two watches of one store.

    ``client`` is the prefix of the store's session ids. Events after ``revision`` are reported.
    """

    def __init__(self, layout: Layout, client: str, revision: int) -> None:
        self._layout = layout
        self._client = client
        self._watch_ids = itertools.count()
        self._pings = 0
        """The number of unanswered pings on the current stream."""
        # Request fragmented responses: a channel supplied by the user accepts only 4 MiB per
        # message.
        create = rpc.WatchCreateRequest(fragment=True, filters=[rpc.WatchCreateRequest.NODELETE])
        create.key, create.range_end = layout.client_sessions_range(client)
        self._wakeups = _Watch(create, revision + 1)
        create = rpc.WatchCreateRequest(fragment=True, filters=[rpc.WatchCreateRequest.NOPUT])
        create.key, create.range_end = layout.sessions, layout.sessions_end
        self._session_ends = _Watch(create, revision + 1)
        self._watches = (self._session_ends, self._wakeups)
        self._watched: set[str] = set()
        self._events: list[tuple[str, Event]] = []
        self.own_ends: deque[str] = deque(maxlen=8)
        """The latest sessions of this client whose key was deleted. Unlike `Ended`, it is proof."""

    # -- Events ---------------------------------------------------------------------------------

    def watch(self, sessions: Collection[str]) -> None:
        """Queue `Ended` when one of ``sessions`` ends. Call this before checking their liveness.

        After a gap in etcd's history, `Ended` is also queued for those that are still alive.
        """
        self._watched.update(sessions)

    def unwatch(self, sessions: Collection[str]) -> None:
        """Stop watching ``sessions``, which are known to have ended."""
        self._watched.difference_update(sessions)

    def add_events(self, events: Collection[tuple[str, Event]]) -> None:
        """Queue locally generated (session, event) pairs."""
        self._events += events

    def take(self) -> Sequence[tuple[str, Event]]:
        """Remove and return the queued (session, event) pairs."""
        events, self._events = self._events, []
        return events

    # -- The stream -----------------------------------------------------------------------------

    def positions(self) -> Positions:
        """Capture the position of each watch, for `begin`.

        Call this before reading etcd's revision. A position captured later could be ahead of that
        revision and would look like data loss.
        """
        return [(watch, watch.next) for watch in self._watches]

    def begin(self, positions: Positions, latest: int) -> tuple[bool, Requests]:
        """Prepare the watches for a new stream.

        Args:
            positions: The result of `positions`.
            latest: etcd's current revision. After data loss etcd restarts its revisions, and a
                watch that kept its position would receive nothing until etcd caught up.

        Returns:
            Whether events were lost, and the first requests to send on the stream.
        """
        ahead = [watch for watch, next_revision in positions if next_revision > latest + 1]
        for watch in ahead:
            watch.next = latest + 1
        if self._session_ends in ahead:
            self._report_all_ended()
        self._watch_ids, self._pings = itertools.count(), 0
        # Start at the last revision seen, not the next one. Older releases silently drop a deletion
        # if a watch starts at the revision of a compaction (etcd issue 18089).
        requests = [self._create(watch, watch.next - 1) for watch in self._watches]
        for watch in self._watches:
            watch.confirmed = False
        return bool(ahead), requests

    @property
    def confirmed(self) -> bool:
        """Whether etcd has responded to both watches on the current stream."""
        return all(watch.confirmed for watch in self._watches)

    def ping(self) -> rpc.WatchRequest:
        """Return a request to watch an empty range. Its rejection shows that the stream works."""
        self._pings += 1
        key = self._layout.sessions
        create = rpc.WatchCreateRequest(key=key, range_end=key, watch_id=_NO_WATCH)
        return rpc.WatchRequest(create_request=create)

    def handle_response(self, response: rpc.WatchResponse) -> Requests:
        """Queue the events of a response, and return the requests to send next.

        Raises:
            WatchRejected: etcd cancelled a watch for a reason other than compaction.
        """
        watch_id = response.watch_id
        watch = next((watch for watch in self._watches if watch.create.watch_id == watch_id), None)
        if response.canceled and response.compact_revision and watch is not None:
            return [self._skip_compacted(watch, response.compact_revision)]
        if response.canceled and watch_id == _NO_WATCH and self._pings:
            # If this is the rejection of a real watch, the answer to the ping raises instead.
            self._pings -= 1
            return []
        if response.canceled and (watch is not None or watch_id == _NO_WATCH):
            raise WatchRejected(response.cancel_reason or "a watch was refused")
        if watch is None:
            return []
        watch.confirmed = True
        for event in response.events:
            if event.kv.mod_revision >= watch.next:  # a lagging member may repeat events
                self._queue_event(watch, event)
        if response.events:
            last = response.events[-1].kv.mod_revision
            # After a fragment, more events of the same revision may follow.
            watch.next = max(watch.next, last if response.fragment else last + 1)
        return []

    def _queue_event(self, watch: _Watch, event: rpc.Event) -> None:
        """Convert an etcd event to a wake-up or a session end, and queue it with its recipient.

        The recipient `EVERYBODY` stands for all sessions of this client.
        """
        session = event.kv.key[len(self._layout.sessions) :].decode(errors="surrogatepass")
        if watch is self._wakeups:
            if (woken := self._layout.decode_wakeup(event.kv)) is not None:
                self._events.append((session, woken))
            return
        if session.startswith(self._client):
            self.own_ends.append(session)
        if session in self._watched:
            self._watched.discard(session)
            self._events.append((EVERYBODY, Ended(session)))
        elif session.startswith(self._client):
            self._events.append((session, Ended(session)))

    def _skip_compacted(self, watch: _Watch, compacted: int) -> rpc.WatchRequest:
        """Report `Missed` after a compaction, and return a request that resumes after the gap."""
        watch.next = max(watch.next, compacted)
        self._events.append((EVERYBODY, Missed()))
        if watch is self._session_ends:
            self._report_all_ended()
        return self._create(watch, watch.next)

    def _report_all_ended(self) -> None:
        """Report all watched sessions as ended, because deletions may have been missed.

        Some may still be alive. `Ended` is only a hint: the receiver checks each session again.
        """
        self._events += [(EVERYBODY, Ended(session)) for session in sorted(self._watched)]
        self._watched.clear()

    def _create(self, watch: _Watch, start: int) -> rpc.WatchRequest:
        """Build the request that creates ``watch``, with the stream's next id, counted from 0."""
        watch.create.watch_id, watch.create.start_revision = next(self._watch_ids), max(start, 1)
        request = rpc.WatchRequest(create_request=watch.create)
        # The proxy merges watches of equal ranges, even into one that a compaction has ended, and
        # they then get no events. This suffix makes the range unique and adds no key to it.
        request.create_request.range_end += secrets.token_hex(8).encode()
        return request


class WatchRejected(Exception):
    """etcd rejected a watch, usually because the stream's auth token is invalid or has expired."""
