"""The begin calls of one client that wait in a queue, and which of them receives wake-ups.

Only one operation of a client receives the session's messages at a time, and it dispatches them for
all. The receiver is normally a waiter; if there is none, it is housekeeping.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from math import inf

from distjob._util.cached import cached_property
from distjob.protocol.effects import Clock, Signal
from distjob.protocol.state.cache import Snapshot
from distjob.rules.delays import DelayLog
from distjob.rules.keys import Key
from distjob.rules.record import JobRecord
from distjob.store import ABSENT

HOUSEKEEPING = object()
"""The value of `Waiters.receiver` while the housekeeping loop receives."""


class QueueView:
    """A snapshot with an index of its queue. The waiters of one key share it.

    If each of thousands of waiters searched the queue, the client could not renew its session.
    """

    def __init__(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self.record = snapshot.record
        self.positions = {ticket.id: index for index, ticket in enumerate(self.record.queue)}
        """The index of each waiter, by ticket id."""

    @cached_property
    def due(self) -> frozenset[str]:
        """The ticket ids of the waiters that must commit their own grants."""
        return frozenset(ticket.id for ticket in self.record.due())


_NO_VIEW = QueueView(Snapshot(ABSENT, JobRecord()))


class Waiter:
    """The local state of one begin call that waits."""

    __slots__ = (
        "_latest",
        "delays",
        "needs_probe",
        "needs_read",
        "poll_at",
        "seen_version",
        "signal",
        "ticket_id",
        "timed_out",
        "view",
        "woken",
    )

    def __init__(self, ticket_id: str, signal: Signal) -> None:
        self.ticket_id = ticket_id
        self.signal = signal
        self.delays = DelayLog()
        self.woken = False
        self.needs_read = False
        """The record must be read, because a wake-up may have been lost."""
        self.needs_probe = False
        """The liveness of the sessions ahead must be checked, because one may have ended."""
        self.poll_at = inf
        """When to read the record even if no message has arrived, on the local clock."""
        self.timed_out = False
        """The waiter is leaving the queue. It keeps a job that is granted at the last moment."""
        self.view = _NO_VIEW
        """The record in which it waits. A newer one replaces it while the waiter sleeps."""
        self.seen_version = ABSENT
        """The version of the last view that the waiter itself has looked at."""
        self._latest = _NO_VIEW

    def see(self, snapshot: Snapshot) -> None:
        """Make ``snapshot`` the waiter's view."""
        if self._latest.snapshot is snapshot:
            self.view = self._latest
        elif self.view.snapshot is not snapshot:
            self.view = QueueView(snapshot)
        self.seen_version = snapshot.version

    def see_later(self, view: QueueView) -> None:
        """Give the waiter a newer record, so that it keeps no older one while it sleeps.

        A record in which it no longer waits is not its view yet: the job that this record grants
        may be evicted before the waiter runs.
        """
        self._latest = view
        if self.ticket_id in view.positions and view.snapshot.version > self.view.snapshot.version:
            self.view = view

    def wake(self) -> None:
        """Make the waiter check its state."""
        self.woken = True
        self.signal.set()

    def clear_wakeup(self) -> None:
        """Undo `wake`, so that the waiter can sleep again."""
        self.woken = False
        self.signal.clear()

    def request_read(self) -> None:
        """Wake the waiter and make it read the record."""
        self.needs_read = True
        self.wake()

    def request_probe(self) -> None:
        """Wake the waiter and make it check whether the sessions ahead of it are alive."""
        self.needs_probe = True
        self.wake()


class Waiters:
    """All waiters of one client."""

    def __init__(
        self, clock: Clock, new_signal: Callable[[], Signal], housekeeping_wakeup: Signal
    ) -> None:
        self._clock = clock
        self._new_signal = new_signal
        self._housekeeping_wakeup = housekeeping_wakeup
        self.by_key: dict[Key, dict[str, Waiter]] = {}
        """The waiters by key and ticket id. A key is removed with its last waiter."""
        self.receiver: Waiter | object | None = None
        """The current receiver: a waiter, `HOUSEKEEPING` or None. The receiver sets it itself."""
        self.receive_stopped_at = clock.monotonic()
        """When the last receiver stopped.

        A waiter that is stuck on its VM's record does not receive, so housekeeping takes over when
        there has been no receiver for a while.
        """
        self.receive_until = -inf
        """When the receive of a waiter ends, unless a message arrives."""
        self._unchecked_until = -inf
        """Housekeeping relies on the current receive to last until this time."""

    def next_check(self, interval: float) -> float:
        """Return when housekeeping must next check that there is a receiver.

        It checks every ``interval``, except during a receive that has been quiet for a while.
        """
        now = self._clock.monotonic()
        quiet = isinstance(self.receiver, Waiter) and now > self.receive_stopped_at + interval / 2
        self._unchecked_until = self.receive_until if quiet else -inf
        return max(now, self._unchecked_until) + interval

    def note_receive_stopped(self) -> None:
        """Record the end of a receive, and wake housekeeping if it has relied on a later end."""
        self.receive_stopped_at = self._clock.monotonic()
        if self.receive_stopped_at < self._unchecked_until:
            self._unchecked_until = -inf
            self._housekeeping_wakeup.set()

    def register(self, key: Key, ticket_id: str) -> Waiter:
        """Return the waiter of a ticket, creating it if necessary.

        Register before the commit that joins the queue: a wake-up can arrive before the reply.
        """
        waiters = self.by_key.setdefault(key, {})
        if ticket_id not in waiters:
            waiters[ticket_id] = Waiter(ticket_id, self._new_signal())
        return waiters[ticket_id]

    def unregister(self, key: Key, ticket_id: str, *, retry: bool = False) -> None:
        """Remove a waiter, and pass its pending read and its receiver role to another one.

        ``retry`` means that an earlier call of this method was interrupted at an unknown point.
        """
        waiters = self.by_key.get(key)
        if waiters is None and not retry:
            return
        removed = waiters and waiters.pop(ticket_id, None)
        if not waiters:
            self.by_key.pop(key, None)
        elif removed.needs_read if removed else retry:  # an interrupted call may have lost a read
            self.request_read(key)
        self.ensure_receiver()

    def request_read(self, key: Key) -> None:
        """Make one waiter for ``key`` read the record on behalf of all of them."""
        for waiter in self.by_key.get(key, {}).values():
            waiter.request_read()
            return

    def wake_all(self) -> None:
        """Wake every waiter and make it read its record."""
        for waiter in self._all():
            waiter.request_read()

    def ensure_receiver(self) -> None:
        """If there is no receiver, wake a waiter to take over, or else the housekeeping loop."""
        if self.receiver is not None:
            return
        if self.by_key:
            next(self._all()).wake()
        else:
            self._housekeeping_wakeup.set()

    def _all(self) -> Iterator[Waiter]:
        return (waiter for waiters in self.by_key.values() for waiter in waiters.values())
