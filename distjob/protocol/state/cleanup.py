"""Work for the housekeeping loop: tickets to remove from the store, and the next sweep.

*Housekeeping* is the client's background cleanup. A *ticket* is a request's entry in a VM's record.
A *sweep* removes the tickets of expired sessions from all VMs. An *async job* is a long job, such
as a migration. It becomes an *orphan* if it outlives its owner's session. To *detach* it is to give
it up without ending it. In both cases another client can *adopt* it: become its owner.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from typing import NamedTuple

from distjob.protocol.effects import Signal

SWEEPER = "whoever holds this job sweeps".ljust(256, ".")
"""Name of a reserved VM. The client that holds its job sweeps the namespace.

The name is one byte too long for callers to use. It is a key in the store and must not change.
"""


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


class Cleanup:
    """The pending work of the housekeeping loop. Tickets are keyed by ``(vm, ticket_id)``."""

    def __init__(self, housekeeping_wakeup: Signal) -> None:
        self.housekeeping_wakeup = housekeeping_wakeup
        """Set when the housekeeping loop has work."""
        self.pending: dict[tuple[str, str], PendingCleanup] = {}
        """Tickets to remove. An entry stays until a commit or a read shows that it is gone."""
        self.in_flight: dict[tuple[str, str], bool] = {}
        """Tickets of begin calls in progress, which must not be mistaken for abandoned ones.

        The value is True for an adoption, whose job is detached again if the client closes.
        """
        self.interrupt_needed = False
        """There is new work that the loop does not notice while it is blocked in a receive."""
        self.sweep_at = inf
        """When the next sweep is due, on the local clock; infinite while a sweep runs."""

    def start_begin(self, vm: str, ticket_id: str, *, adopts: bool) -> None:
        """Record that a begin call owns this ticket."""
        self.in_flight[vm, ticket_id] = adopts

    def finish_begin(self, vm: str, ticket_id: str) -> None:
        """Undo `start_begin`. Safe to call twice."""
        self.in_flight.pop((vm, ticket_id), None)

    def is_tracked(self, vm: str, ticket_id: str) -> bool:
        """Return whether a begin call owns the ticket, or its removal is already scheduled."""
        return (vm, ticket_id) in self.in_flight or (vm, ticket_id) in self.pending

    def schedule(self, vm: str, ticket_id: str, *, detaches: bool, may_orphan: bool) -> None:
        """Schedule the removal of a ticket and wake the loop; see `PendingCleanup`."""
        self.pending[vm, ticket_id] = PendingCleanup(0.0, detaches, may_orphan and not detaches)
        self.housekeeping_wakeup.set()

    def pending_on(self, vm: str) -> dict[str, PendingCleanup]:
        """Return the pending tickets of ``vm``, by ticket id."""
        return {key[1]: entry for key, entry in self.pending.items() if key[0] == vm}

    def due_vms(self, now: float) -> list[str]:
        """Return the VMs that have a pending ticket that is due, each once."""
        return list(
            dict.fromkeys(key[0] for key, entry in self.pending.items() if entry.due <= now)
        )

    def postpone(self, vm: str, due: float) -> None:
        """Set the time of the next attempt for all pending tickets of ``vm``."""
        for key, entry in self.pending.items():
            if key[0] == vm:
                self.pending[key] = entry._replace(due=due)

    def mark_removed(self, vm: str, ticket_ids: Iterable[str]) -> None:
        """Forget tickets that are no longer in the record of ``vm``."""
        for ticket_id in ticket_ids:
            self.pending.pop((vm, ticket_id), None)

    def keep_only_orphans(self) -> None:
        """Forget the tickets that ended with the session, and make the others due now."""
        self.pending = {
            key: entry._replace(due=0.0) for key, entry in self.pending.items() if entry.may_orphan
        }

    def request_interrupt(self) -> None:
        """Set `interrupt_needed`, so that a blocked receive does not delay the new work."""
        self.interrupt_needed = True

    def clear_interrupt(self) -> None:
        """Reset `interrupt_needed`, because the loop is about to see the new work."""
        self.interrupt_needed = False

    def schedule_sweep(self, due: float) -> None:
        """Set the time of the next sweep."""
        self.sweep_at = due
