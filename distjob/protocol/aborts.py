"""Keep a call from losing an abort request when it requests its async job again.

An operator can abort a job as soon as it is granted, which may be long before its call returns. The
call may then give the job back, or lose it with its session, and the next ticket would have no
abort request. So **a call requests an async job again only if it knows that its last ticket was not
aborted**:

- While the ticket's session lives, only this client or an eviction can remove the ticket. The
  client sees what it removes (`Cleanup.aborted`), and evicting an aborted job leaves a notice.
- After the session has ended, any client can remove the ticket. The call goes on only if the record
  still shows the ticket, or a job that has blocked it all the time.
"""

from __future__ import annotations

from itertools import chain

from distjob.errors import BackendUnavailable, JobEvicted, OutcomeUnknown
from distjob.protocol.effects import Op, Wait, perform
from distjob.protocol.retry import ENDED_BY_STORE, GRACE, backoff, live_session, lose_session
from distjob.protocol.state import ClientState, HeldJob, Session
from distjob.protocol.update import read_record
from distjob.protocol.wait import probe
from distjob.protocol.withdraw import abandon_now
from distjob.rules.eviction import cancellations_of
from distjob.rules.keys import Key
from distjob.rules.messages import owner_name, shown
from distjob.rules.queue import Record
from distjob.rules.ticket import AsyncHolder, Holder, Owner, Ticket, becomes_orphan

_NOT_REMOVED = "the store did not confirm the removal of its last ticket"


class AbortCheck:
    """The last ticket of one call on one VM, until it is known not to have been aborted."""

    __slots__ = ("_last", "blockers", "job")

    def __init__(self) -> None:
        self._last: tuple[Key, Ticket, Session] | None = None
        self.job: HeldJob | None = None
        """The ticket's job, if the call has held it."""
        self.blockers: tuple[Holder, ...] = ()
        """The jobs for which the ticket has waited."""

    def track(self, key: Key, ticket: Ticket, session: Session) -> None:
        """Note that this ticket is in the record, or may have been."""
        self._last = key, ticket, session

    def clear(self) -> None:
        """Note that the ticket has left the record without an abort request."""
        self._last, self.job, self.blockers = None, None, ()

    def run(self, state: ClientState, deadline: float | None) -> Op[None]:
        """Return when the call can request its job again. Its last ticket is then given up.

        Without a ``deadline``, make one attempt, and leave the rest to the next run.

        Raises:
            JobEvicted: The ticket was aborted, or evicted with a notice.
            BackendUnavailable: The store does not answer by ``deadline``, or no longer shows
                whether the ticket was aborted.
            OutcomeUnknown: The store does not answer by ``deadline``, and the ticket's job may
                still be in the record as an orphan.
        """
        failures = 0
        while self._last is not None:
            key, ticket, session = self._last
            state.check_open()
            self._raise_if_aborted(state, key, ticket, key.kind.empty)
            state.set_deadline(state.clock.monotonic() + 2 * GRACE)
            record, cause = None, "the store has not ended its former session"
            try:
                record = yield from _final_record(state, key, ticket, session)
            except BackendUnavailable as error:
                cause = str(error)
            if record is not None:
                self._raise_if_aborted(state, key, ticket, record)
                if not (session.alive or self._is_accounted_for(ticket, record)):
                    raise untraceable(key)
                self.clear()
            elif deadline is None:
                return
            elif failures and state.clock.monotonic() >= deadline:
                raise _not_repeated(state, key, ticket, cause)
            else:
                failures += 1
                yield from perform(Wait(backoff(failures)))

    def _raise_if_aborted(
        self, state: ClientState, key: Key, ticket: Ticket, record: Record
    ) -> None:
        removed = (notice for notice in state.cleanup.aborted if notice.ticket == ticket.id)
        held = self.job.abort if self.job else None
        if found := held or next(chain(removed, cancellations_of(record, {ticket.id})), None):
            raise cancelled(key, "cancelled", found.by, found.reason)

    def _is_accounted_for(self, ticket: Ticket, record: Record) -> bool:
        """Return whether ``record`` would show an abort of this ticket, whose session has ended."""
        # An abort wakes the owner, so it now finds the session ended. Only an orphan would get it.
        if (own := record.owned(ticket.id)) is not None:
            return not becomes_orphan(own)
        return record.waits(ticket.id) or any(
            record.has_holder(job)
            if isinstance(job, AsyncHolder)
            else record.holder_of(job.ticket.id)
            for job in self.blockers
        )


def _final_record(
    state: ClientState, key: Key, ticket: Ticket, session: Session
) -> Op[Record | None]:
    """Return a record after which the ticket cannot be granted, or None if there is none yet."""
    if session.is_valid(state.clock.monotonic()):
        if not (yield from abandon_now(state, session, key, ticket.id, may_orphan=ticket.stays)):
            raise BackendUnavailable(_NOT_REMOVED)
        ended, _ = yield from probe(state, frozenset((session.id,)))
        if not ended and session.alive:
            return key.kind.empty
        yield from lose_session(state, session, ENDED_BY_STORE)
    elif session.alive:  # after a freeze, this call can run before the keep-alive loop
        yield from lose_session(state, session, session.timeout_reason)
    # Housekeeping soon closes a lost session that the store has kept.
    ended, _ = yield from probe(state, frozenset((session.id,)))
    if not ended:
        return None
    record = (yield from read_record(state, key)).record
    if record.async_holder(ticket.id) and _may_be_orphan(state, key, ticket):
        # Housekeeping would be too late for a caller that closes its client after the error.
        successor = yield from live_session(state, state.clock.monotonic() + GRACE)
        state.set_deadline(state.clock.monotonic() + 2 * GRACE)
        yield from abandon_now(state, successor, key, ticket.id, may_orphan=True)
        if _may_be_orphan(state, key, ticket):
            raise BackendUnavailable(_NOT_REMOVED)
    return record


def _may_be_orphan(state: ClientState, key: Key, ticket: Ticket) -> bool:
    """Return whether this client has yet to remove a ticket whose job outlives its session."""
    entry = state.cleanup.pending.get((key, ticket.id))
    return entry is not None and entry.may_orphan


def _not_repeated(
    state: ClientState, key: Key, ticket: Ticket, cause: str
) -> BackendUnavailable | OutcomeUnknown:
    """Return the error of a request whose last ticket could not be checked in time."""
    text = f"{key}: the request could not be repeated: {cause}"
    if not _may_be_orphan(state, key, ticket):
        return BackendUnavailable(text)
    return OutcomeUnknown(
        f"{text}. Treat the job as not held. It may stay as an orphan until this client's next"
        " session removes it",
        **key.fields,
        job=key.kind.job_name(ticket),
    )


def cancelled(key: Key, how: str, by: Owner, reason: str) -> JobEvicted:
    """Return the error of a request for ``key`` that an operator has stopped. ``how`` is a verb."""
    why = f": {shown(reason)}" if reason else ", who gave no reason"
    text = f"{key}: the request was {how} by {owner_name(by)}{why}. It is no longer queued"
    return JobEvicted(text, by=by, reason=reason, **key.fields)


def untraceable(key: Key) -> BackendUnavailable:
    """Return the error of a request whose cancellation would have been removed with its session."""
    return BackendUnavailable(
        f"{key}: the request has lost its session, and may have been aborted meanwhile."
        " Nothing is held; repeat the request if it is still wanted"
    )
