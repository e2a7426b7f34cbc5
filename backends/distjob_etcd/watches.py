"""The state of a store's etcd watches: decodes watch responses and builds watch requests.

One stream carries all watches. The *own watch* covers this client's sessions, whose keys share a
prefix. It reports their ends and their wake-ups (notices that a VM's record has changed). Each
session for which the client waits has a further watch. That one starts at the revision of the read
that found the session alive, so no end falls in between. It is cancelled when the session ends or
is no longer queried.

On a new stream, a watch resumes after the last revision that it saw, if that is recent. To resume,
etcd reads every later revision of every key and blocks writes meanwhile. So an older watch skips
the gap, as it must if etcd has compacted or lost that history. The receiver is told what to check:
it gets `Missed` if wake-ups may have been lost, and `Ended` for each session that may have ended.

``etcd grpc-proxy`` supports only a part of the watch protocol. Most releases ignore the ids that a
client chooses, and none answers a progress request: those of 3.4 crash on it. So watches get the
ids that the proxy would assign, and the ping is a request that the proxy and etcd both reject.

This module does no I/O and is not thread-safe. `distjob_etcd.subscription` locks it and sends its
requests.

The watch of another session ends at most two TTLs after the wait, so an idle client receives
nothing about other clients. A resumed watch replays at most 200 revisions.
"""

from __future__ import annotations

import itertools
import math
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
MAX_REPLAY = 200
"""The most revisions that a watch may be behind and still resume on a new stream."""
_NO_WATCH = -1
"""The watch id in a response that refuses to create a watch."""


class _Watch(msgspec.Struct, eq=False):
    """One watch: the request that creates it, and the next revision that it expects."""

    create: rpc.WatchCreateRequest
    next: int
    session: str | None = None
    """The session whose end is awaited; None for the own watch."""
    expires_at: float = math.inf


class Watches:
    """The watches of one store.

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
        create = rpc.WatchCreateRequest(fragment=True)
        create.key, create.range_end = layout.client_sessions_range(client)
        self._own = _Watch(create, revision + 1)
        self._watched: dict[str, _Watch] = {}
        """The other watches, by session. `expire` drops those that are no longer queried."""
        self._by_id: dict[int, _Watch] = {}
        self._next_expiry = math.inf
        """No watch expires before this time."""
        self._events: list[tuple[str, Event]] = []
        """The events since the last `take`. A client receives for as long as it has a session."""
        self.confirmed = False
        """Whether etcd has responded to the own watch on the current stream."""
        self.own_ends: deque[str] = deque(maxlen=8)
        """The latest sessions of this client whose key was deleted. Unlike `Ended`, it is proof."""

    # -- Events ---------------------------------------------------------------------------------

    def watch(self, session: str, revision: int, until: float) -> Requests:
        """Queue `Ended` if ``session``, which was alive at ``revision``, ends before ``until``."""
        self._next_expiry = min(self._next_expiry, until)
        if (watch := self._watched.get(session)) is not None:
            watch.next, watch.expires_at = max(watch.next, revision + 1), until
            return []
        key, filters = self._layout.session_key(session), [rpc.WatchCreateRequest.NOPUT]
        create = rpc.WatchCreateRequest(key=key, range_end=key + b"\0", filters=filters)
        watch = self._watched[session] = _Watch(create, revision + 1, session, until)
        return [self._resume(watch)]

    def expire(self, now: float) -> Requests:
        """Drop the watches whose time has passed, and return the requests that cancel them."""
        if now < self._next_expiry:
            return []
        expired = [session for session, watch in self._watched.items() if watch.expires_at <= now]
        requests = [self._cancel(session) for session in expired]
        self._next_expiry = min(watch.expires_at for watch in self._all())
        return requests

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
        return [(watch, watch.next) for watch in self._all()]

    def own_keys_request(self) -> rpc.RangeRequest:
        """Build a quorum read of the keys that the own watch covers, for `begin`."""
        return rpc.RangeRequest(key=self._own.create.key, range_end=self._own.create.range_end)

    def begin(
        self, positions: Positions, own_sessions: Collection[str], own_keys: rpc.RangeResponse
    ) -> Requests:
        """Prepare the watches for a new stream, and return the first requests to send on it.

        Args:
            positions: The result of `positions`.
            own_sessions: The sessions that this client had open at that time.
            own_keys: The response to `own_keys_request`, with etcd's current revision. After data
                loss etcd restarts its revisions, and a watch that kept its position would receive
                nothing until etcd caught up.
        """
        latest = own_keys.header.revision
        ahead = {watch for watch, next_revision in positions if next_revision > latest + 1}
        for watch in self._all():
            if watch not in ahead and watch.next > latest - MAX_REPLAY:
                continue
            if watch.session is not None:
                self._report_ended(watch.session)
                continue
            # The keys show what happened in the gap, so an idle client has nothing to check.
            woken = any(kv.value and kv.mod_revision >= watch.next for kv in own_keys.kvs)
            if woken or watch in ahead:
                self._events.append((EVERYBODY, Missed()))
            ended = set(own_sessions).difference(map(self._session_of, own_keys.kvs))
            self._events += [(session, Ended(session)) for session in ended]
            watch.next = latest + 1
        self._watch_ids, self._by_id = itertools.count(), {}
        self._pings, self.confirmed = 0, False
        return [self._resume(watch) for watch in self._all()]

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
        watch = self._by_id.get(watch_id)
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
        self.confirmed |= watch is self._own
        requests: Requests = []
        for event in response.events:
            if event.kv.mod_revision >= watch.next:  # a lagging member may repeat events
                requests += self._queue_event(event)
        if response.events:
            last = response.events[-1].kv.mod_revision
            # After a fragment, more events of the same revision may follow.
            watch.next = max(watch.next, last if response.fragment else last + 1)
        return requests

    def _all(self) -> list[_Watch]:
        return [self._own, *self._watched.values()]

    def _session_of(self, kv: rpc.KeyValue) -> str:
        return kv.key[len(self._layout.sessions) :].decode(errors="surrogatepass")

    def _queue_event(self, event: rpc.Event) -> Requests:
        """Convert an etcd event to a wake-up or a session end, and queue it with its recipient."""
        session = self._session_of(event.kv)
        if event.type == rpc.Event.PUT:
            if (woken := self._layout.decode_wakeup(event.kv)) is not None:
                self._events.append((session, woken))
            return []
        # Two watches report the end of an own session for which the client also waits.
        if session.startswith(self._client) and session not in self.own_ends:
            self.own_ends.append(session)
            if session not in self._watched:
                self._events.append((session, Ended(session)))
        return [self._report_ended(session)] if session in self._watched else []

    def _skip_compacted(self, watch: _Watch, compacted: int) -> rpc.WatchRequest:
        """Report what a compaction may have hidden, and return the next request for ``watch``."""
        if watch.session is not None:
            return self._report_ended(watch.session)
        del self._by_id[watch.create.watch_id]
        watch.next = max(watch.next, compacted)
        self._events.append((EVERYBODY, Missed()))
        return self._create(watch, watch.next)

    def _report_ended(self, session: str) -> rpc.WatchRequest:
        """Queue `Ended` for all sessions of this client, and `_cancel` the watch.

        After a gap, ``session`` may still be alive. `Ended` is only a hint: the receiver queries
        the session again, which creates a new watch.
        """
        self._events.append((EVERYBODY, Ended(session)))
        return self._cancel(session)

    def _cancel(self, session: str) -> rpc.WatchRequest:
        """Drop the watch of ``session``, and return the request that cancels it."""
        watch_id = self._watched.pop(session).create.watch_id
        self._by_id.pop(watch_id, None)
        return rpc.WatchRequest(cancel_request=rpc.WatchCancelRequest(watch_id=watch_id))

    def _resume(self, watch: _Watch) -> rpc.WatchRequest:
        """Build the request that creates ``watch`` at its position."""
        # Start at the last revision seen, not the next one. Some versions of etcd silently drop a
        # deletion if a watch starts at the revision of a compaction (etcd issue 18089).
        return self._create(watch, watch.next - 1)

    def _create(self, watch: _Watch, start: int) -> rpc.WatchRequest:
        """Build the request that creates ``watch``, with the stream's next id, counted from 0."""
        watch.create.watch_id, watch.create.start_revision = next(self._watch_ids), max(start, 1)
        self._by_id[watch.create.watch_id] = watch
        request = rpc.WatchRequest(create_request=watch.create)
        # The proxy merges watches of equal ranges, even into one that a compaction has ended, and
        # they then get no events. This suffix makes the range unique and adds no key to it.
        request.create_request.range_end += secrets.token_hex(8).encode()
        return request


class WatchRejected(Exception):
    """etcd rejected a watch, usually because the stream's auth token is invalid or has expired."""
