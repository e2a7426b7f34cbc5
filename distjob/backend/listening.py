"""Keep the feeds (subscriptions) of a source open, and move their events to the inbox.

Each feed is in one of three states:

- CLOSED: the feed is opened when its retry time has come. On success it becomes LIVE, and `Missed`
  is queued if the feed reports that events may have been lost. On failure the retry is delayed,
  with exponential backoff.
- LIVE: events are collected. After a period of silence the feed is pinged and becomes ASKED.
- ASKED: any message makes the feed LIVE again. After a second period of silence it has failed.

A feed that fails is closed. It is reopened at once if it had delivered a message, and otherwise
after the backoff delay. If it was vital, the source is first asked for its current feeds.

There is no background thread or task: the caller of `Listening.hear` does all this work.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import AsyncExitStack
from enum import Enum, auto

import msgspec

from distjob.backend.inbox import Inbox
from distjob.backend.life import Life
from distjob.backend.source import Fault, Feed, Source
from distjob.backend.world import World
from distjob.store import Event

FIRST_PAUSE, LONGEST_PAUSE = 0.02, 1.0
"""The first and the maximum delay, in seconds, between attempts to open a feed.

They are short because most failures are a restart or a failover, and so that a feed is back before
a waiter falls back to reading its VM after half a TTL.
"""
SHARE = 20
"""After a failed attempt, a non-vital feed also waits this many times the attempt's duration.

Opening a feed keeps the caller from reading the others. This limits that to 1/20 of the time.
"""


class State(Enum):
    """The state of a feed: closed, open, or open and waiting for the answer to a ping."""

    CLOSED = auto()
    LIVE = auto()
    ASKED = auto()


class _Subscription(msgspec.Struct, eq=False):
    """A feed and its connection state."""

    feed: Feed
    state: State = State.CLOSED
    retry_at: float = 0.0
    """The time at which to open the feed, if it is closed."""
    last_activity: float = 0.0
    """The time of the last message or ping."""
    backoff: float = 0.0
    """The delay before the next attempt if this one fails; 0 once the feed has delivered."""

    @property
    def open(self) -> bool:
        return self.state is not State.CLOSED


class Listening:
    """Manages the feeds of a source, and delivers their events.

    Args:
        source: The source that provides the feeds.
        world: The I/O runtime of the store.
        inbox: The buffer for the events.
        life: The lifecycle state of the store.
        quiet: Seconds of silence after which a feed is pinged. After as many again it is closed.
    """

    def __init__(
        self, source: Source, world: World, inbox: Inbox, life: Life, quiet: float
    ) -> None:
        self._source = source
        self._world = world
        self._inbox = inbox
        self._life = life
        self._ping_after = quiet
        self._receive_lock = world.lock()
        """Held by the caller that is receiving or reconnecting."""
        self._subscriptions: list[_Subscription] = []
        self._needs_discovery = True
        """Whether the source must be asked for its current feeds."""
        self._interrupted = False
        self._closed = False

    async def mend(self) -> None:
        """Open the closed feeds that are due, unless a running `hear` call takes care of that.

        Raises:
            Fault: A vital feed could not be opened, and no other vital feed is open.
        """
        if await self._receive_lock.take(0.0):
            try:
                await self._reconnect()
            finally:
                self._receive_lock.leave()

    async def hear(self, session: str, seconds: float) -> Sequence[Event]:
        """Wait up to ``seconds`` for events for ``session``, and return them.

        After `interrupt` it returns early, possibly with no events. Cancelling it loses no events.

        Raises:
            Fault: A vital feed could not be opened, and no other vital feed is open.
        """
        deadline = self._world.monotonic() + seconds
        async with self._receive_lock:
            try:
                return await self._receive(session, deadline)
            finally:
                if self._closed:
                    await self._close()

    def interrupt(self) -> None:
        """Make the current `hear` call, or else the next one, return at once. Thread-safe."""
        self._interrupted = True
        self._world.bell.ring()

    async def close(self, patience: float) -> None:
        """Close all feeds, after waiting up to ``patience`` seconds for a running `hear` to return.

        If this call is cancelled, that `hear` call closes the feeds.
        """
        self._closed = True
        self.interrupt()
        locked = await self._receive_lock.take(patience)
        try:
            await self._close()
        finally:
            if locked:
                self._receive_lock.leave()

    async def _close(self) -> None:
        async with AsyncExitStack() as closing:  # closes all feeds even if one fails
            for subscription in self._subscriptions:
                closing.push_async_callback(subscription.feed.close)

    async def _receive(self, session: str, deadline: float) -> Sequence[Event]:
        while True:
            self._life.check()
            try:
                await self._collect()
            except BaseException:
                # A signal handler may have raised after events were taken from a feed. A task can
                # only be cancelled at an await, where no events are lost.
                if self._world.kind == "threads":
                    self._inbox.miss()
                raise
            # No await may follow until the return, or a cancellation would lose the events.
            events = self._inbox.take(session)
            if events or self._interrupted or self._world.monotonic() >= deadline:
                self._interrupted = False
                return events
            if await self._reconnect():
                continue  # Reopening may have queued `Missed`: return it at once.
            wait = min(deadline, self._next_wakeup()) - self._world.monotonic()
            await self._world.bell.wait(wait, self._descriptors())

    async def _collect(self) -> None:
        """Move new events to the inbox. Ping silent feeds, and close those that have failed."""
        for subscription in self._subscriptions:
            if not subscription.open:
                continue
            try:
                events = await subscription.feed.take()
                if events is None:
                    await self._check_silence(subscription)
                    continue
            except Fault:
                await self._disconnect(subscription)
                continue
            subscription.state = State.LIVE
            subscription.last_activity = self._world.monotonic()
            subscription.backoff = 0.0
            for session, event in events:
                self._inbox.put(session, event)

    async def _check_silence(self, subscription: _Subscription) -> None:
        """Ping a feed that has been silent too long. Raise `Fault` if a ping went unanswered."""
        now = self._world.monotonic()
        if now - subscription.last_activity < self._ping_after:
            return
        if subscription.state is State.ASKED:
            msg = f"silent for {now - subscription.last_activity + self._ping_after:.1f} seconds"
            raise Fault(msg)
        await subscription.feed.prod()
        subscription.state, subscription.last_activity = State.ASKED, now

    async def _disconnect(self, subscription: _Subscription) -> None:
        """Close a feed and schedule its reopening: at once if it had worked, else with backoff."""
        subscription.state = State.CLOSED
        subscription.retry_at = self._world.monotonic() + subscription.backoff
        subscription.backoff = min(max(FIRST_PAUSE, 2 * subscription.backoff), LONGEST_PAUSE)
        self._needs_discovery = self._needs_discovery or subscription.feed.vital
        await subscription.feed.close()

    async def _reconnect(self) -> bool:
        """Open the closed feeds that are due, and return whether any was opened.

        Raise `Fault` if a vital feed fails to open and no other vital feed is open. During the
        backoff delay that follows, the fault is not raised again.
        """
        if self._needs_discovery and all(
            map(self._is_due, filter(_is_vital_and_closed, self._subscriptions))
        ):
            await self._discover()
        fault: Fault | None = None
        opened = False
        for subscription in self._subscriptions:
            if subscription.open or not self._is_due(subscription):
                continue
            try:
                await self._open(subscription)
            except Fault as error:
                fault = error if subscription.feed.vital else fault
            else:
                opened = True
        if fault is not None and not any(
            subscription.open and subscription.feed.vital for subscription in self._subscriptions
        ):
            raise fault
        return opened

    async def _discover(self) -> None:
        """Ask the source for its current feeds, and close the ones that it no longer lists."""
        feeds = await self._source.feeds()
        previous = {id(subscription.feed): subscription for subscription in self._subscriptions}
        self._subscriptions = [
            previous.pop(id(feed)) if id(feed) in previous else _Subscription(feed)
            for feed in feeds
        ]
        self._needs_discovery = False
        for subscription in previous.values():
            await subscription.feed.close()

    async def _open(self, subscription: _Subscription) -> None:
        started = self._world.monotonic()
        try:
            missed = await subscription.feed.open()
        except BaseException:  # including cancellation
            await self._disconnect(subscription)
            if not subscription.feed.vital:
                subscription.retry_at += SHARE * (self._world.monotonic() - started)
            raise
        subscription.state, subscription.last_activity = State.LIVE, self._world.monotonic()
        if missed and subscription.feed.vital:
            self._inbox.miss()

    def _is_due(self, subscription: _Subscription) -> bool:
        return subscription.retry_at <= self._world.monotonic()

    def _next_wakeup(self) -> float:
        """Return the time of the next ping, poll or attempt to reopen a feed."""
        now = self._world.monotonic()
        return min(
            (
                min(subscription.last_activity + self._ping_after, now + subscription.feed.pause())
                if subscription.open
                else subscription.retry_at
                for subscription in self._subscriptions
            ),
            default=now + FIRST_PAUSE,
        )

    def _descriptors(self) -> Collection[int]:
        """Return the file descriptors that become readable when an open feed has a message."""
        descriptors = (
            subscription.feed.when_readable()
            for subscription in self._subscriptions
            if subscription.open
        )
        return [fd for fd in descriptors if fd is not None]


def _is_vital_and_closed(subscription: _Subscription) -> bool:
    return subscription.feed.vital and not subscription.open
