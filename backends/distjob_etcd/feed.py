"""The one watch stream of a store: opened, heard, cut.

Its reader sorts what comes and rings the bell; whoever receives takes it. What is watched, and what
an answer means, is decided in `distjob_etcd.watches`; when it is opened, asked and given up, in
`distjob.backend.listening`.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence

from distjob.backend.source import Fault, Feed
from distjob.store import Event
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.cluster import Cluster
from distjob_etcd.client.members import RANGE, Member
from distjob_etcd.client.streams import Stream, TaskStream, ThreadStream
from distjob_etcd.faults import CUT, Failure, watch_refused
from distjob_etcd.layout import Layout
from distjob_etcd.watches import Refused, Requests, Watches

_PROGRESS = rpc.WatchRequest(progress_request=rpc.WatchProgressRequest())


class EtcdFeed(Feed):
    """The watch on wake-ups and ends of sessions; after a cut it resumes, and nothing is missed."""

    def __init__(self, cluster: Cluster, layout: Layout, client: str) -> None:
        self._cluster = cluster
        self._layout = layout
        self._world = cluster.world
        self._lock = threading.Lock()
        """Guards what follows; it is held for moments, never over an await."""
        self._watches = Watches(layout, client, cluster.revision)
        self._stream: Stream | None = None
        self._heard = False
        """Whether something has come, be it no event, since the last `take`."""
        cluster.left = self._leave

    # -- of the watches, from any thread or task ------------------------------------------------

    def tell(self, events: Collection[tuple[str, Event]]) -> None:
        with self._lock:
            self._watches.tell(events)
        self._world.bell.ring()

    def watch(self, sessions: Collection[str]) -> None:
        with self._lock:
            self._watches.watch(sessions)

    def unwatch(self, sessions: Collection[str]) -> None:
        with self._lock:
            self._watches.unwatch(sessions)

    # -- what whoever receives asks -------------------------------------------------------------

    async def open(self) -> bool:
        with self._lock:
            seen = self._watches.seen()
        # Its token is good then, too: a stream that begins with one that has ended is refused.
        latest = (await self._cluster.ask(RANGE, self._layout.latest())).header.revision
        member, metadata = self._cluster.here()
        kind = TaskStream if self._world.kind == "tasks" else ThreadStream
        with self._lock:
            stream = self._stream = kind(member, metadata, self._hear)
            lost, requests = self._watches.begin(seen, latest)
            self._request(requests)
            self._heard = False
        stream.start()
        until = self._cluster.until()
        while stream.ending is None and not self._watches.confirmed:
            if (left := until - self._world.monotonic()) <= 0:
                self._cluster.leave(member)
                raise Fault(f"etcd at {member.name}: the watch was not answered in time")
            await self._world.bell.wait(left)  # rung for others, too: they look before they wait
        if stream.ending is not None:
            raise self._fault(stream, stream.ending)
        return lost

    async def take(self) -> Sequence[tuple[str, Event]] | None:
        with self._lock:
            events = self._watches.take()
            heard, self._heard = self._heard, False
            stream = self._stream
        if stream is not None and stream.ending is not None:
            if not events:
                raise self._fault(stream, stream.ending)
            self._world.bell.ring()  # to be asked again: its end has rung already
        return events if events or heard else None

    async def prod(self) -> None:
        with self._lock:
            self._request([_PROGRESS])

    async def close(self) -> None:
        with self._lock:
            stream, self._stream = self._stream, None
        if stream is None:
            return
        stream.cut()
        await self._world.answered(stream.when_over, self._cluster.timeout)

    def _fault(self, stream: Stream, ending: Failure | Fault) -> Fault:
        """How ``stream`` has ended. Where that may be its member's fault, another is asked next."""
        if isinstance(ending, Fault):
            return ending
        if ending.elsewhere and ending is not CUT:
            self._cluster.leave(stream.member)
        return ending.fault(stream.member.name, change=False, prefix=self._cluster.prefix)

    def _leave(self, member: Member) -> None:
        """The cluster has left ``member``; so do we."""
        with self._lock:
            stream = self._stream
        if stream is not None and stream.member is member:
            stream.cut()

    def _request(self, requests: Requests) -> None:
        """Without a stream there is no need: the next one begins with all watches."""
        if self._stream is not None:
            for request in requests:
                self._stream.send(request)

    def _hear(self, stream: Stream, answer: rpc.WatchResponse | None) -> None:
        """By the stream's reader: ``answer``, or its end."""
        with self._lock:
            if stream is not self._stream:
                return  # it was closed
            if answer is not None and stream.ending is None:
                self._heard = True
                try:
                    self._request(self._watches.hear(answer))
                except Refused as refused:
                    prefix = self._cluster.prefix
                    stream.ending = watch_refused(stream.member.name, str(refused), prefix)
                    stream.cut()
        self._world.bell.ring()
