"""The jobs that a client holds, and the notifications when one is lost or asked to abort.

*Housekeeping* is the client's background cleanup loop. A *step* is a nested job of an async
(long-running) job. To *detach* an async job is to give it up without ending it. A *ticket* is a
job's entry in the VM's *record* in the store. To *evict* a job is to remove that entry by force.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from functools import partial

from distjob.hooks import Ended, How, Lost
from distjob.protocol.effects import Clock, Signal
from distjob.protocol.state.limited import Limited
from distjob.protocol.state.outbox import Outbox
from distjob.protocol.state.session import Session
from distjob.rules.binding import Binding, binding_of
from distjob.rules.fence import Fence, fence_of
from distjob.rules.jobs import Job
from distjob.rules.messages import job_name
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AbortRequest, AsyncHolder, Holder, Progress


class HeldJob:
    """A granted job: the state behind a lease. All times are on the local monotonic clock."""

    __slots__ = (
        "_fence",
        "abort",
        "abort_callbacks",
        "binding",
        "detaches",
        "detaches_on_error",
        "end_note",
        "ended",
        "error",
        "evicted",
        "granted_at",
        "hold_until",
        "limited",
        "loss_callbacks",
        "loss_cause",
        "pending_progress",
        "phase",
        "place_of",
        "progress",
        "progress_due",
        "session",
        "ticket",
        "token",
        "used",
        "vm",
        "watchers",
    )

    def __init__(  # noqa: PLR0917  there is only one caller
        self,
        vm: str,
        holder: Holder,
        record: JobRecord,
        session: Session,
        granted_at: float,
        adopted: bool = False,
    ) -> None:
        self.vm = vm
        self.ticket = holder.ticket
        self.token = holder.token
        self._fence: Fence | JobRecord = record
        """The record of the grant, until `fence` replaces it with the result."""
        self.session = session
        self.granted_at = granted_at
        self.ended = False
        """The holder has started to end or detach the job."""
        self.error = ""
        """How the holder's work has failed, such as the type of an exception, or empty."""
        self.end_note = ""
        """For the history: what was unusual about the job's end, or empty."""
        self.detaches = adopted
        """Background cleanup detaches the job instead of ending it."""
        self.detaches_on_error: bool | None = None
        """Whether an exception in the lease's block detaches the job; None if its type decides."""
        self.hold_until = math.inf
        """The hold limit: when the job is lost even though its session is alive."""
        self.loss_cause: How | None = None
        """How the job was lost; None until the loss has been reported."""
        self.evicted = False
        """The job was removed from the record while its session was alive."""
        self.loss_callbacks: tuple[Callable[[], None], ...] = ()
        self.abort_callbacks: tuple[Callable[[AbortRequest], None], ...] = ()
        self.watchers: tuple[Signal, ...] = ()
        """Signals to set when the job is lost, ends, or is asked to abort."""
        self.used = False
        """Whether the owner of an async job has changed it or begun a step.

        If so, and the job may outlive its owner, a garbage-collected lease detaches the job.
        """
        self.phase = ""
        self.progress: Progress | None = None
        self.abort: AbortRequest | None = None
        self.pending_progress: Progress | None = None
        """Progress that has not been written to the store yet."""
        self.progress_due = 0.0
        """The earliest time for the next write of progress."""
        self.limited: Limited | None = None
        """The places that the job needs, if it or its async job was begun with limits."""
        self.place_of: Limited | None = None
        """For such a place, the jobs that need it."""
        self.binding: Binding | None = None
        """For an adopted job, what its record says about its places."""
        if isinstance(holder, AsyncHolder):
            self.binding = binding_of(holder) if adopted else None
            self.phase, self.progress, self.abort = holder.phase, holder.progress, holder.abort

    @property
    def fence(self) -> Fence:
        """The job's fence. It is computed on first use, because many jobs never need it."""
        fence = self._fence
        if not isinstance(fence, Fence):
            fence = self._fence = fence_of(fence, self.ticket.id)
        return fence

    @property
    def is_async(self) -> bool:
        """Whether this is an async job."""
        return self.ticket.job is Job.ASYNC

    @property
    def may_orphan(self) -> bool:
        """Whether the job stays in the record, without an owner, when its session ends."""
        return self.ticket.stays

    @property
    def deadline(self) -> float:
        """The time until which the job is certain to be held without another renewal."""
        own = min(self.session.deadline, self.hold_until)
        return own if self.limited is None else min(own, self.limited.deadline)

    def is_valid(self, now: float) -> bool:
        """Return whether the job is certain to be held at ``now``."""
        return (
            not self.ended
            and not self.evicted
            and now < self.hold_until
            and self.session.is_valid(now)
            and (self.limited is None or self.limited.lost_place(now) is None)
        )

    def wake_watchers(self) -> None:
        """Set all signals in `watchers`."""
        for signal in self.watchers:
            signal.set()


class Holdings:
    """The jobs that the current session holds."""

    def __init__(
        self, clock: Clock, housekeeping_wakeup: Signal, outbox: Outbox, *, pushed: bool = False
    ) -> None:
        self._pushed = pushed
        self._clock = clock
        self._housekeeping_wakeup = housekeeping_wakeup
        self._outbox = outbox
        self.by_vm: dict[str, tuple[HeldJob, ...]] = {}
        """The jobs of each VM, usually one. A dict for each VM would take four times the memory."""
        self.needs_read: set[str] = set()
        """VMs whose record must be read: a job there may have been evicted or asked to abort."""
        self.with_pending_progress: set[HeldJob] = set()
        """Async jobs whose progress has not been written yet."""
        self.next_limit = math.inf
        """No hold limit needs attention before this time, on the local clock."""
        self.dropped: deque[HeldJob] = deque()
        """Jobs to end because their lease was garbage-collected. Any thread appends, unlocked."""
        self.to_review: deque[HeldJob] = deque()
        """Jobs with limits that may be gone, or may have lost a place. Any thread appends."""

    def jobs(self) -> list[HeldJob]:
        """Return the jobs of all VMs."""
        return [held for jobs in self.by_vm.values() for held in jobs]

    def being_ended(self) -> list[HeldJob]:
        """Return the jobs whose end has started and has not been answered yet."""
        return [held for held in self.jobs() if held.ended]

    def find(self, vm: str, ticket_id: str) -> HeldJob | None:
        """Return the job of a ticket, or None if it is not held."""
        for held in self.by_vm.get(vm, ()):
            if held.ticket.id == ticket_id:
                return held
        return None

    def add(self, held: HeldJob) -> None:
        """Start to track a granted job."""
        self.by_vm[held.vm] = (*self.by_vm.get(held.vm, ()), held)
        if not self._pushed:  # the client must now poll for evictions and abort requests
            self._housekeeping_wakeup.set()

    def remove(self, held: HeldJob) -> None:
        """Stop tracking a job, without reporting a loss."""
        if self._untrack(held):
            held.loss_callbacks = ()
            if held.watchers:
                held.wake_watchers()

    def abandon(self, vm: str, ticket_id: str) -> HeldJob | None:
        """Mark a ticket's job as ended and stop tracking it. Return the job if it was held."""
        held = self.find(vm, ticket_id)
        if held is None or held.ended:
            return None
        held.ended = True
        self.remove(held)
        return held

    def emit_ended(self, held: HeldJob, ended_at: float) -> None:
        """Report a job that was ended or abandoned to the history and the hooks.

        ``ended_at`` precedes the commit of the end, so that the entry never overlaps the next one.
        """
        if self._outbox.history is not None:
            self._outbox.history.add_ended(held, ended_at)
        if not self._outbox.has_hooks:
            return
        job, seconds = job_name(held.ticket), self._clock.monotonic() - held.granted_at
        self._outbox.emit(
            Ended(
                vm=held.vm,
                job=job,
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
        held.loss_cause = cause
        self._outbox.add_callbacks(held.loss_callbacks)
        held.loss_callbacks = ()
        held.wake_watchers()
        self._outbox.callback_wakeup.set()
        if self._outbox.history is not None:
            self._outbox.history.add_lost(held, reason, cause)
        self._outbox.emit(
            Lost(
                vm=held.vm,
                job=job_name(held.ticket),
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
        held.wake_watchers()  # also if the loss was reported earlier: the places are released now

    def lose_all(self, reason: str, cause: How) -> None:
        """Report all jobs as lost, except those being ended: their end call reports the outcome."""
        lost = self.jobs()
        self.by_vm.clear()
        self.needs_read.clear()
        self.with_pending_progress.clear()
        for held in lost:
            if held.ended or held.loss_cause is not None:
                held.wake_watchers()
            else:
                self.mark_lost(held, reason, cause)

    def apply_record(self, vm: str, record: JobRecord, version: int) -> None:
        """Compare the jobs held on ``vm`` with a record; report evictions and abort requests."""
        for held in self.by_vm.get(vm, ()):
            # A job's token is the version of the record that granted it.
            if held.token >= version or held.ended:
                continue  # the record is no newer than the grant, or the end call reports a loss
            if record.holder_of(held.ticket.id) is None:
                self.mark_missing(held)
            elif held.abort is None and (owned := record.owned(held.ticket.id)) and owned.abort:
                held.abort = owned.abort
                self._outbox.add_callbacks(
                    partial(callback, owned.abort) for callback in held.abort_callbacks
                )
                held.wake_watchers()
                self._outbox.callback_wakeup.set()

    def request_read(self, vm: str, *, always: bool = False) -> None:
        """Make housekeeping read the record of ``vm`` if a job is held there, or ``always``."""
        if always or vm in self.by_vm:
            self.needs_read.add(vm)
            self._housekeeping_wakeup.set()

    def request_read_all(self) -> None:
        """Make housekeeping read the record of every held job, after a possible message loss."""
        for vm in self.by_vm:
            self.request_read(vm)

    def start_read(self, vm: str) -> None:
        """Clear the read request for ``vm``. A request made during the read stays pending."""
        self.needs_read.discard(vm)

    def queue_progress(self, held: HeldJob, progress: Progress) -> None:
        """Set a job's progress locally, and have housekeeping write it when it is due."""
        held.progress = held.pending_progress = progress
        if held not in self.with_pending_progress:
            self.with_pending_progress.add(held)
            self._housekeeping_wakeup.set()

    def unqueue_progress(self, held: HeldJob) -> None:
        """Stop housekeeping from writing the job's progress."""
        self.with_pending_progress.discard(held)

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
        jobs = self.by_vm.get(held.vm, ())
        if held not in jobs:
            return False
        if len(jobs) > 1:
            self.by_vm[held.vm] = tuple(other for other in jobs if other is not held)
        else:
            del self.by_vm[held.vm]
            self.needs_read.discard(held.vm)
        self.with_pending_progress.discard(held)
        return True
