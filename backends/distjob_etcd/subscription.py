"""The watch stream that delivers wake-ups and session ends to one store.

A wake-up tells a session that a VM's record has changed. The stream's reader queues events and
signals ``runtime.wakeup``, on which the receiving caller waits. That caller collects them with
`EtcdSubscription.take`. `distjob_etcd.watches` decides what is watched and decodes the responses.
`distjob.backend.subscriptions` decides when to open, ping and close the subscription.
"""

from __future__ import annotations

import threading
from collections.abc import Collection, Sequence

from distjob._util import failover
from distjob._util.locks import signal_safe
from distjob.backend.connection import StoreError, Subscription
from distjob.store import Event
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.cluster import Cluster
from distjob_etcd.client.members import RANGE, Member
from distjob_etcd.client.streams import Stream, TaskStream, ThreadStream
from distjob_etcd.client.wire import ROTATED
from distjob_etcd.faults import CANCELLED, Failure, watch_refused
from distjob_etcd.layout import Layout
from distjob_etcd.watches import Requests, Watches, WatchRejected


class EtcdSubscription(Subscription):
    """Watches wake-ups and session ends, and reports what a disconnect may have hidden.

    ``client`` is the prefix of this client's session ids. ``own_sessions`` is the set in which the
    store connection keeps its open sessions.
    """

    def __init__(
        self, cluster: Cluster, layout: Layout, client: str, own_sessions: set[str]
    ) -> None:
        self._own_sessions = own_sessions
        self._cluster = cluster
        self._runtime = cluster.runtime
        self._lock = signal_safe(threading.Lock())
        """Guards the attributes below. It is held briefly and never across an await."""
        self._watches = Watches(layout, client, cluster.revision)
        self._stream: Stream | None = None
        self._received = False
        """Whether any response, even one without events, has arrived since the last `take`."""
        cluster.on_failover = self._on_failover

    # -- Called by the store connection, from any thread or task
    # ------------------------------------------

    def add_events(self, events: Collection[tuple[str, Event]]) -> None:
        """Queue locally generated (session, event) pairs and wake the receiver."""
        with self._lock:
            self._watches.add_events(events)
        self._runtime.wakeup.set()

    def restart(self) -> None:
        """Cancel the stream, so that the receiver opens a new one."""
        with self._lock:
            stream = self._stream
        if stream is not None:
            stream.cancel()

    def watch(self, session: str, revision: int, seconds: float) -> None:
        """Report `Ended` if ``session``, which was alive at ``revision``, ends in ``seconds``."""
        until = self._runtime.monotonic() + seconds
        try:
            with self._lock:
                self._send(self._watches.watch(session, revision, until))
        except BaseException:  # a signal handler may have raised before the request was sent
            self.restart()
            raise

    def saw_end_of(self, session: str) -> bool:
        """Return whether the stream has shown that ``session``, one of this client's, has ended."""
        with self._lock:
            return session in self._watches.own_ends

    # -- The `Subscription` interface, called by the receiver
    # --------------------------------------------

    async def open(self) -> bool:
        """Open a stream and wait for etcd to confirm it. `take` reports any loss of events."""
        deadline = self._cluster.deadline()
        stream = await self._open_stream()
        while stream.end_reason is ROTATED and self._runtime.monotonic() < deadline:
            stream = await self._open_stream()
        if stream.end_reason is not None:
            raise self._fault(stream, stream.end_reason)
        return False

    async def _open_stream(self) -> Stream:
        """Return a new stream once it is confirmed or has ended."""
        with self._lock:
            positions, own_sessions = self._watches.positions(), self._own_sessions.copy()
        # This read also refreshes the auth token. etcd rejects a stream with an expired token.
        own_keys = await self._cluster.request(RANGE, self._watches.own_keys_request())
        member, metadata = self._cluster.current()
        stream_class = TaskStream if self._runtime.kind == "tasks" else ThreadStream
        with self._lock:
            stream = self._stream = stream_class(member, metadata, self._on_response)
            self._send(self._watches.begin(positions, own_sessions, own_keys))
            self._received = False
        stream.start()
        started_at, deadline = self._runtime.monotonic(), self._cluster.deadline()
        while stream.end_reason is None and not self._watches.confirmed:
            if (remaining := deadline - self._runtime.monotonic()) <= 0:
                if self._cluster.is_full_timeout(deadline - started_at):
                    self._cluster.fail_over(member)
                msg = f"etcd at {member.name}: timed out waiting for the watch to start"
                silence = StoreError(msg)
                failover.mark(silence, "lost reply")
                raise silence
            # This may consume a signal meant for other callers. That is safe, because they check
            # for events before they wait.
            await self._runtime.wakeup.wait(remaining)
        return stream

    async def take(self) -> Sequence[tuple[str, Event]] | None:
        """Return the queued events, or None if no response has arrived since the last call.

        An empty result shows that the stream works. Raises `StoreError` after a disconnect.
        """
        with self._lock:
            self._send(self._watches.expire(self._runtime.monotonic()))
            events = self._watches.take()
            received, self._received = self._received, False
            stream = self._stream
        if stream is not None and stream.end_reason is not None:
            if not events:
                raise self._fault(stream, stream.end_reason)
            # Deliver the events first, and wake the receiver again so that its next call raises.
            self._runtime.wakeup.set()
        return events if events or received else None

    async def prod(self) -> None:
        """Ping the server on the stream."""
        with self._lock:
            self._send([self._watches.ping()])

    async def close(self) -> None:
        """Cancel the stream and wait for its reader to finish."""
        with self._lock:
            stream, self._stream = self._stream, None
        if stream is None:
            return
        stream.cancel()
        await self._runtime.answered(stream.on_finished, self._cluster.timeout)

    def _fault(self, stream: Stream, reason: Failure | StoreError) -> StoreError:
        """Return the fault for an ended stream, and fail over if its member may be the cause."""
        if isinstance(reason, StoreError):
            return reason
        if reason.try_next_member and reason is not CANCELLED:
            self._cluster.fail_over(stream.member)
        return reason.fault(stream.member.name, change=False, prefix=self._cluster.prefix)

    def _on_failover(self, member: Member) -> None:
        """Cancel the stream if it uses ``member``, which has stopped responding."""
        with self._lock:
            stream = self._stream
        if stream is not None and stream.member is member:
            stream.cancel()

    def _send(self, requests: Requests) -> None:
        """Send ``requests`` on the stream. Without one, drop them: a new stream creates all
        watches.
        """
        if self._stream is not None:
            for request in requests:
                self._stream.send(request)

    def _on_response(self, stream: Stream, response: rpc.WatchResponse | None) -> None:
        """Handle a response, or the end of the stream (None). Called by the stream's reader."""
        with self._lock:
            if stream is not self._stream:
                return  # the stream was closed or replaced
            if response is not None and stream.end_reason is None:
                self._received = True
                try:
                    self._send(self._watches.handle_response(response))
                except WatchRejected as refused:
                    prefix = self._cluster.prefix
                    stream.end_reason = watch_refused(stream.member.name, str(refused), prefix)
                    stream.cancel()
        self._runtime.wakeup.set()
