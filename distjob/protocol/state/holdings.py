"""The jobs that a client holds, and the notifications when one is lost or asked to abort."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from distjob.hooks import AbortRequested, Ended, How, Lost, Stalled
from distjob.protocol.effects import Clock, Signal
from distjob.protocol.state.held import HeldJob
from distjob.protocol.state.outbox import Outbox
from distjob.rules.keys import Key
from distjob.rules.queue import Record
from distjob.rules.ticket import AsyncHolder, Holder, Progress

STALL_AFTER = 60.0
"""Seconds without a change after which a job's progress is reported as stalled."""


class Holdings:
    """The jobs that the current session holds."""

    def __init__(
        self, clock: Clock, housekeeping_wakeup: Signal, outbox: Outbox, *, pushed: bool = False
    ) -> None:
        self._pushed = pushed
        self._clock = clock
        self._housekeeping_wakeup = housekeeping_wakeup
        self._outbox = outbox
        self.by_key: dict[Key, tuple[HeldJob, ...]] = {}
        """The jobs of each VM, usually one. A dict for each VM would take four times the memory.

        A job leaves this and the next three collections when it ends or is lost.
        """
        self.needs_read: set[Key] = set()
        """VMs whose record must be read: a job there may have been evicted or asked to abort."""
        self.with_pending_progress: set[HeldJob] = set()
        """Async jobs whose progress has not been written yet."""
        self._progress_changed_at: dict[HeldJob, float] = {}
        """When the progress of each job last changed, until it is reported as stalled."""
        self.next_limit = math.inf
        """No hold limit needs attention before this time, on the local clock."""
        self.dropped: deque[HeldJob] = deque()
        """Jobs to end because their lease was garbage-collected. Any thread appends, unlocked."""
        self.to_review: deque[HeldJob] = deque()
        """Jobs for which `Dependency.review` is due. Any thread appends, unlocked."""

    def jobs(self) -> list[HeldJob]:
        """Return the jobs of all VMs."""
        return [held for jobs in self.by_key.values() for held in jobs]

    def being_ended(self) -> list[HeldJob]:
        """Return the jobs whose end has started and has not been answered yet."""
        return [held for held in self.jobs() if held.ended]

    def find(self, key: Key, ticket_id: str) -> HeldJob | None:
        """Return the job of a ticket, or None if it is not held."""
        for held in self.by_key.get(key, ()):
            if held.ticket.id == ticket_id:
                return held
        return None

    def add(self, held: HeldJob) -> None:
        """Start to track a granted job."""
        self.by_key[held.key] = (*self.by_key.get(held.key, ()), held)
        if not self._pushed:  # the client must now poll for evictions and abort requests
            self._housekeeping_wakeup.set()

    def remove(self, held: HeldJob) -> None:
        """Stop tracking a job, without reporting a loss."""
        if self._untrack(held):
            held.loss_callbacks = ()
            if held.watchers:
                held.wake_watchers()

    def abandon(self, key: Key, ticket_id: str) -> HeldJob | None:
        """Mark a ticket's job as ended and stop tracking it. Return the job if it was held."""
        held = self.find(key, ticket_id)
        if held is None or held.ended:
            return None
        try:
            held.ended = True
            self.remove(held)
        except BaseException:  # from a signal handler; a later call would skip an ended job
            self.remove(held)
            raise
        return held

    def emit_ended(self, held: HeldJob, ended_at: float) -> None:
        """Report a job that was ended or abandoned to the extensions and the hooks.

        ``ended_at`` precedes the commit of the end, so the job never seems to overlap the next.
        """
        for extension in self._outbox.end_observers:
            extension.job_ended(held, ended_at)
        # An interrupted call is repeated. Extensions tolerate that, but hooks may not.
        if not self._outbox.has_hooks or held.end_emitted:
            return
        held.end_emitted = True
        job, seconds = held.name, self._clock.monotonic() - held.granted_at
        self._outbox.emit(
            Ended(
                **held.key.fields,
                job=job,
                job_name=held.accepted_name,
                ticket=held.ticket.id,
                api=str(held.ticket.api),
                controller=held.ticket.owner.controller,
                token=held.token,
                held=seconds,
                error=held.error,
            )
        )

    def mark_lost(self, held: HeldJob, reason: str, cause: How) -> None:
        """Report the loss of a job to its callbacks, its watchers and the hooks, at most once."""
        if held.loss_cause is not None:
            return
        held.loss_cause, held.cause = cause, held.cause or reason
        self._outbox.add_callbacks(held.loss_callbacks)
        held.loss_callbacks = ()
        held.wake_watchers()
        self._outbox.callback_wakeup.set()
        for extension in self._outbox.extensions:
            extension.job_lost(held, reason, cause)
        self._outbox.emit(
            Lost(
                **held.key.fields,
                job=held.name,
                job_name=held.accepted_name,
                ticket=held.ticket.id,
                api=str(held.ticket.api),
                controller=held.ticket.owner.controller,
                token=held.token,
                held=self._clock.monotonic() - held.granted_at,
                how=cause,
                why=reason,
            )
        )

    def mark_missing(self, held: HeldJob) -> None:
        """Report the loss of a job that is no longer in its VM's record."""
        if not self._untrack(held):
            return
        session = held.session
        if self._clock.monotonic() >= session.deadline:
            # After this process was frozen, the new record can arrive before the keep-alive loop
            # notices the expiry. That is not an eviction.
            self.mark_lost(held, session.loss_reason or session.timeout_reason, session.loss_cause)
        else:
            held.evicted = True
            self.mark_lost(held, "the job was taken away by force", "force")
        held.wake_watchers()  # also if the loss was reported earlier: a dependency is released now

    def lose_all(self, reason: str, cause: How) -> None:
        """Report all jobs as lost, except those being ended: their end call reports the outcome."""
        lost = self.jobs()
        self.by_key.clear()
        self.needs_read.clear()
        self.with_pending_progress.clear()
        self._progress_changed_at.clear()
        for held in lost:
            if held.ended or held.loss_cause is not None:
                held.wake_watchers()
            else:
                self.mark_lost(held, reason, cause)

    def apply_record(self, key: Key, record: Record, version: int) -> None:
        """Compare the jobs held on ``key`` with a record; report evictions and abort requests."""
        owners: dict[str, Holder] | None = None  # an ordinary end does not need them
        for held in self.by_key.get(key, ()):
            # A job's token is the version of the record that granted it.
            if held.token >= version or held.ended:
                continue  # the record is no newer than the grant, or the end call reports a loss
            if owners is None:
                owners = {holder.ticket.id: holder for holder in record.owners()}
            if (owned := owners.get(held.ticket.id)) is None:
                self.mark_missing(held)
            elif isinstance(owned, AsyncHolder) and owned.abort and held.abort is None:
                held.abort = owned.abort
                by, reason = owned.abort.by, owned.abort.reason
                self._outbox.emit(AbortRequested(**event_fields(held), by=by, reason=reason))
                self._outbox.add_callbacks(
                    partial(callback, owned.abort) for callback in held.abort_callbacks
                )
                held.wake_watchers()
                self._outbox.callback_wakeup.set()

    def request_read(self, key: Key, *, always: bool = False) -> None:
        """Make housekeeping read the record of ``key`` if a job is held there, or ``always``."""
        if always or key in self.by_key:
            self.needs_read.add(key)
            self._housekeeping_wakeup.set()

    def request_read_all(self) -> None:
        """Make housekeeping read the record of every held job, after a possible message loss."""
        for key in self.by_key:
            self.request_read(key)

    def start_read(self, key: Key) -> None:
        """Clear the read request for ``key``. A request made during the read stays pending."""
        self.needs_read.discard(key)

    def queue_progress(self, held: HeldJob, progress: Progress) -> None:
        """Set a job's progress locally, and have housekeeping write it when it is due."""
        if held.progress is None or progress.done != held.progress.done or not held.progress_due:
            self._progress_changed_at[held] = self._clock.monotonic()
        held.progress = held.pending_progress = progress
        if held not in self.with_pending_progress:
            self.with_pending_progress.add(held)
            self._housekeeping_wakeup.set()

    def unqueue_progress(self, held: HeldJob) -> None:
        """Stop housekeeping from writing the job's progress."""
        self.with_pending_progress.discard(held)

    def postpone_stall(self, held: HeldJob) -> None:
        """Note that the job's work goes on, although its progress has not changed."""
        if held in self._progress_changed_at:
            self._progress_changed_at[held] = self._clock.monotonic()

    def report_stalls(self, now: float) -> None:
        """Report the jobs whose progress has not changed for `STALL_AFTER` seconds."""
        for held, changed_at in tuple(self._progress_changed_at.items()):
            if now - changed_at >= STALL_AFTER:
                del self._progress_changed_at[held]
                self._outbox.emit(Stalled(**event_fields(held), seconds=now - changed_at))

    def set_hold_limit(self, held: HeldJob, deadline: float) -> None:
        """Make the job expire at ``deadline``, on the local clock, unless it expires earlier."""
        held.hold_until = min(deadline, held.hold_until)
        if held.hold_until < self.next_limit:
            self.next_limit = held.hold_until
            self._outbox.callback_wakeup.set()  # the callback loop must shorten its sleep

    def expire_hold_limits(self, now: float, margin: float, end: Callable[[HeldJob], None]) -> None:
        """Report jobs as lost at their hold limit, and pass them to ``end`` ``margin`` s later."""
        if now < self.next_limit:  # skip the scan of all jobs until a limit may be due
            return
        jobs = [held for held in self.jobs() if not held.ended]
        for held in jobs:
            if now >= held.hold_until:
                self.mark_lost(held, "the job reached its hold limit", "hold")
            if now >= held.hold_until + margin:
                end(held)
        times = (
            job.hold_until if now < job.hold_until else job.hold_until + margin for job in jobs
        )
        self.next_limit = min((time for time in times if time > now), default=math.inf)

    def _untrack(self, held: HeldJob) -> bool:
        """Remove the job from all collections. Return whether it was tracked."""
        jobs = self.by_key.get(held.key, ())
        if held not in jobs:
            return False
        if len(jobs) > 1:
            self.by_key[held.key] = tuple(other for other in jobs if other is not held)
        else:
            del self.by_key[held.key]
            self.needs_read.discard(held.key)
        self.with_pending_progress.discard(held)
        self._progress_changed_at.pop(held, None)
        return True


def event_fields(held: HeldJob) -> dict[str, Any]:
    """Return the fields of `JobEvent` for a held job."""
    ticket = held.ticket
    return {
        **held.key.fields,
        "job": held.name,
        "job_name": held.accepted_name,
        "ticket": ticket.id,
        "api": str(ticket.api),
        "controller": ticket.owner.controller,
    }
