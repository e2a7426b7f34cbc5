"""Deliberate bugs in limits, shared locks and the history. The checks must detect each one."""

from __future__ import annotations

from math import inf

from msgspec.structs import replace

from distjob.history.rules import Outcome, merge
from distjob.limits import protocol as limits
from distjob.limits.announcements import Announcement
from distjob.limits.binding import find_job
from distjob.limits.deadlock import is_deadlocked
from distjob.limits.permit_set import PermitSet
from distjob.limits.rules import ResourceRecord, terms_of
from distjob.limits.stale import find_stale
from distjob.protocol.aborts import AbortCheck
from distjob.rules.eviction import still_waiting
from support.mutants.mutation import Mutation


def limit_off_by_one(patch: Mutation) -> None:
    """Admit one holder more than the limit. Exclusive requests still work."""

    def has_room(self, ticket):
        terms = map(terms_of, (ticket, *(permit.ticket for permit in self.permits)))
        return all(len(self.permits) < each.capacity + each.shared for each in terms)

    patch.setattr(ResourceRecord, "has_room", has_room)


def limits_of_holders_ignored(patch: Mutation) -> None:
    """Apply only the limit of the request, unless the resource is held exclusively."""

    def has_room(self, ticket):
        shared = all(terms_of(permit.ticket).shared for permit in self.permits)
        return shared and len(self.permits) < terms_of(ticket).capacity

    patch.setattr(ResourceRecord, "has_room", has_room)


def writers_join_readers(patch: Mutation) -> None:
    """Admit an exclusive request beside one holder."""
    original = ResourceRecord.has_room

    def has_room(self, ticket):
        return original(self, ticket) or (len(self.permits) == 1 and not terms_of(ticket).shared)

    patch.setattr(ResourceRecord, "has_room", has_room)


def readers_pass_writers(patch: Mutation) -> None:
    """Admit a request that fits, although others wait."""
    patch.setattr(ResourceRecord, "admits", lambda self, t: not self.paused and self.has_room(t))


def tokens_repeat(patch: Mutation) -> None:
    """Round the tokens down."""
    original = ResourceRecord.at
    patch.setattr(ResourceRecord, "at", lambda self, version: original(self, version // 8 + 1))


def ownerless_jobs_lose_permits(patch: Mutation) -> None:
    """Treat a job without an owner as gone when looking for permits that have no job."""

    def find_owned_job(*args):
        job = find_job(*args)
        return None if job is None or job.owner_gone else job

    patch.replace(find_job, find_owned_job)


def permits_end_with_session(patch: Mutation) -> None:
    """Remove the permits of an expired session, although its job stays as an orphan."""
    original = ResourceRecord.evict

    def evict(self, ended, *, wall):
        kept = [p for p in self.permits if p.owner_gone or p.ticket.session not in ended]
        record = self if len(kept) == len(self.permits) else replace(self, permits=tuple(kept))
        return original(record, ended, wall=wall).promote(wall)

    patch.setattr(ResourceRecord, "evict", evict)


def permits_of_sync_jobs_kept(patch: Mutation) -> None:
    """Keep the permit of a sync job in a resource without a limit until the client closes."""
    original = PermitSet.release_all

    def release_all(self):
        if not self.bound:
            self.permits = tuple(p for p in self.permits if terms_of(p.ticket).capacity < 10)
        return original(self)

    patch.setattr(PermitSet, "release_all", release_all)


def permits_of_discarded_jobs_kept(patch: Mutation) -> None:
    """Never remove a permit whose job is gone."""

    def find_none(*args):
        return (yield from find_stale(*args))._replace(tickets=frozenset())

    patch.replace(find_stale, find_none)


def deadlocks_not_broken(patch: Mutation) -> None:
    """Keep all permits while waiting for another one, even if requests disagree about the order."""

    def never(*args, **kwargs):
        yield from ()
        return False

    patch.replace(is_deadlocked, never)


def permits_kept_while_the_vm_is_busy(patch: Mutation) -> None:
    """Never release the permits, although the job that holds the VM may be adding them."""
    patch.setattr(limits, "JOB_WAIT", inf)
    patch.setattr(limits, "MAX_JOB_WAIT", inf)
    patch.setattr(limits._JobWait, "_check", lambda *_: iter(()))


def turn_lost(patch: Mutation) -> None:
    """Rejoin a queue at its end after giving back a job or a permit."""
    patch.replace(limits._move_to_front, lambda _ticket, _wall, record: (record, None))


def abort_evicts_granted_targets(patch: Mutation) -> None:
    """Remove the ticket of a cancelled request even if it has been granted."""
    patch.replace(still_waiting, lambda _record, tickets: tickets)


def aborted_jobs_requested_again(patch: Mutation) -> None:
    """Request a job again without looking for an abort request."""
    patch.setattr(AbortCheck, "track", lambda *_: None)


def lost_tickets_trusted(patch: Mutation) -> None:
    """Assume that a ticket which has ended with its session was not aborted."""
    patch.setattr(AbortCheck, "_is_accounted_for", lambda *_: True)


def lost_announcements_written_again(patch: Mutation) -> None:
    """Add an announcement again that has been removed with its session."""
    original = Announcement._write

    def write(self, *args):
        if self.expired:
            self._session = None
        return original(self, *args)

    patch.setattr(Announcement, "_write", write)


def history_reports_ends_as_losses(patch: Mutation) -> None:
    """Show a job that its holder has ended as lost."""

    def faulty_merge(entries):
        lost = Outcome.LOST
        return [replace(e, outcome=lost) if e.outcome == "ended" else e for e in merge(entries)]

    patch.replace(merge, faulty_merge)


def history_not_merged(patch: Mutation) -> None:
    """Keep every report about a request as an entry of its own."""
    patch.replace(merge, list)
