"""Work for the housekeeping loop: tickets to remove from the store, and the next sweep."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from math import inf
from typing import Literal, NamedTuple

from distjob.protocol.effects import Op, Signal
from distjob.rules.keys import Key
from distjob.rules.ticket import Eviction

Batch = Literal["removals", "progress", "reads"]
"""The kinds of work that housekeeping does for many records at once."""


class PendingCleanup(NamedTuple):
    """A ticket that no caller owns any more, and that may still be in its VM's record.

    A ticket normally ends with its session. The exception is an async job that outlives its owner,
    which the client's next session must clean up.
    """

    due: float
    """When to try the removal, on the local clock; 0 means now."""
    detaches: bool
    """Detach the ticket's async job instead of ending it, for example after a failed adoption."""
    may_orphan: bool
    """The ticket's async job becomes an orphan if the session ends first."""
    cause: str | None = None
    """The reason that is stored if the job is detached; see `HeldJob.cause`."""
    on_removed: tuple[Callable[[], None], ...] = ()
    """See `Cleanup.after_removal`."""


class Cleanup:
    """The pending work of the housekeeping loop. Tickets are keyed by ``(key, ticket_id)``."""

    def __init__(self, housekeeping_wakeup: Signal) -> None:
        self.housekeeping_wakeup = housekeeping_wakeup
        """Set when the housekeeping loop has work."""
        self.pending: dict[tuple[Key, str], PendingCleanup] = {}
        """Tickets to remove. An entry stays until a commit or a read shows that it is gone."""
        self._tickets: dict[Key, dict[str, None]] = {}
        """An index of `pending` by record, so that the work for one VM does not visit all."""
        self.batches: set[Batch] = set()
        """The batches that are running."""
        self.in_flight: dict[tuple[Key, str], bool] = {}
        """Tickets of begin calls in progress, which must not be mistaken for abandoned ones.

        The value is True for an adoption, whose job is detached again if the client closes.
        """
        self.dropped: deque[tuple[Key, str]] = deque()
        """Tickets in `in_flight` whose calls were interrupted. Any thread appends, unlocked."""
        self.to_start: deque[Callable[[], Op[None]]] = deque()
        """Operations that the callback loop starts for the callbacks of `after_removal`."""
        self.aborted: deque[Eviction] = deque(maxlen=1000)
        """The latest removed tickets that were aborted or evicted; see protocol/aborts.py."""
        self.interrupt_needed = False
        """There is new work that the loop does not notice while it is blocked in a receive."""
        self.sweep_at = inf
        """When the next sweep is due, on the local clock; infinite while a sweep runs."""

    def start_begin(self, key: Key, ticket_id: str, *, adopts: bool) -> None:
        """Record that a begin call owns this ticket."""
        self.in_flight[key, ticket_id] = adopts

    def finish_begin(self, key: Key, ticket_id: str) -> None:
        """Undo `start_begin`. Safe to call twice."""
        self.in_flight.pop((key, ticket_id), None)

    def is_tracked(self, key: Key, ticket_id: str) -> bool:
        """Return whether a begin call owns the ticket, or its removal is already scheduled."""
        return (key, ticket_id) in self.in_flight or (key, ticket_id) in self.pending

    def schedule(
        self,
        key: Key,
        ticket_id: str,
        *,
        detaches: bool,
        may_orphan: bool,
        cause: str | None = None,
    ) -> None:
        """Schedule the removal of a ticket and wake the loop; see `PendingCleanup`."""
        self._tickets.setdefault(key, {})[ticket_id] = None
        entry = PendingCleanup(0.0, detaches, may_orphan and not detaches, cause)
        if earlier := self.pending.get((key, ticket_id)):
            entry = entry._replace(cause=cause or earlier.cause, on_removed=earlier.on_removed)
        self.pending[key, ticket_id] = entry
        self.housekeeping_wakeup.set()

    def after_removal(self, key: Key, ticket_id: str, callback: Callable[[], None]) -> None:
        """Call ``callback`` when this client has removed the ticket, or now if it is not pending.

        The callback must not block. It is not called for a ticket that ends with its session.
        """
        if entry := self.pending.get((key, ticket_id)):
            self.pending[key, ticket_id] = entry._replace(on_removed=(*entry.on_removed, callback))
        else:
            callback()

    def pending_on(self, key: Key) -> dict[str, PendingCleanup]:
        """Return the pending tickets of ``key``, by ticket id."""
        tickets = self._tickets.get(key, ())
        return {ticket: entry for ticket in tickets if (entry := self.pending.get((key, ticket)))}

    def due_keys(self, now: float) -> list[Key]:
        """Return the keys that have a pending ticket that is due, each once."""
        return list(
            dict.fromkeys(key for (key, _), entry in self.pending.items() if entry.due <= now)
        )

    def postpone(self, key: Key, due: float) -> None:
        """Set the time of the next attempt for all pending tickets of ``key``."""
        for ticket_id, entry in self.pending_on(key).items():
            self.pending[key, ticket_id] = entry._replace(due=due)

    def mark_removed(self, key: Key, ticket_ids: Iterable[str]) -> None:
        """Forget tickets that are no longer in the record of ``key``."""
        for ticket_id in ticket_ids:
            entry = self.pending.pop((key, ticket_id), None)
            for callback in entry.on_removed if entry else ():
                callback()
        self._prune_index(key)

    def _prune_index(self, key: Key) -> None:
        if remaining := self.pending_on(key):
            self._tickets[key] = dict.fromkeys(remaining)
        else:
            self._tickets.pop(key, None)

    def note_aborted(self, notices: Iterable[Eviction]) -> None:
        """Add to `aborted` the notices of tickets that are about to be removed."""
        known = set(self.aborted)
        self.aborted.extend(each for each in notices if each not in known)

    def keep_only_orphans(self) -> None:
        """Forget the tickets that ended with the session, and make the others due now."""
        self.pending = {
            ids: entry._replace(due=0.0) for ids, entry in self.pending.items() if entry.may_orphan
        }
        for key in list(self._tickets):
            self._prune_index(key)

    def finish_batch(self, batch: Batch) -> None:
        """Wake the loop, which has not started any work of this kind during the batch."""
        self.batches.discard(batch)
        self.request_interrupt()
        self.housekeeping_wakeup.set()

    def request_interrupt(self) -> None:
        """Set `interrupt_needed`, so that a blocked receive does not delay the new work."""
        self.interrupt_needed = True

    def clear_interrupt(self) -> None:
        """Reset `interrupt_needed`, because the loop is about to see the new work."""
        self.interrupt_needed = False

    def schedule_sweep(self, due: float) -> None:
        """Set the time of the next sweep."""
        self.sweep_at = due
