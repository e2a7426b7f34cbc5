"""The permits of the jobs of one call with ``limits=``: their loss, and their release.

The permits are released after the last job of the call. If the store has confirmed the end of all
async jobs, the permits are removed. Otherwise such a job may still exist, for example as an orphan.
Then the permits only lose their owner, and stale.py decides whether they stay.

The end of a job calls `PermitSet.release`. The callback loop calls `PermitSet.review` for all other
ways in which a job can go: garbage collection, the hold limit, an eviction, a lost session or an
interrupted end.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from math import inf

from distjob.limits.stale import clean_resource
from distjob.protocol import lease
from distjob.protocol.effects import Op, Spawn, Wait, perform
from distjob.protocol.retry import GRACE, STORE_ERRORS
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState, HeldJob
from distjob.protocol.withdraw import clean_up_now


class PermitSet:
    """Links the jobs of one call to their permits, as their `Dependency`.

    The jobs and the permits may belong to different shards, whose operations run concurrently. So
    each change here is a single operation on an attribute, a set or a dict.
    """

    __slots__ = (
        "_interrupted",
        "_lost",
        "_state",
        "_states",
        "_watches",
        "adding",
        "beginning",
        "bound",
        "permits",
        "resources",
        "running",
        "unconfirmed",
    )

    def __init__(
        self,
        state: ClientState,
        resources: tuple[str, ...],
        *,
        bound: bool,
        beginning: bool = False,
    ) -> None:
        self._state = state
        """The state of any shard, through which the others are reached."""
        self.resources = resources
        """The names of the resources. After an adoption, some may have no entry in `permits`."""
        self.bound = bound
        """The permits are bound to an async job, and stay taken while that job exists."""
        self.beginning = beginning
        """The begin call is still running, so its jobs must not become orphans."""
        self.adding = False
        """A call of ``add_limits`` is running."""
        self.permits: tuple[HeldJob, ...] = ()
        self.running: set[HeldJob] = set()
        """The jobs that still need the permits."""
        self.unconfirmed: set[HeldJob] = set()
        """The async jobs whose end the store has not confirmed."""
        self._interrupted: set[HeldJob] = set()
        """The jobs whose end call has raised, possibly before it could stop tracking them."""
        self._states: dict[HeldJob, ClientState] = {}
        """For each job and each permit, the state of its shard."""
        self._watches: tuple[_Watch, ...] = ()
        self._lost: HeldJob | None = None

    def add_job(self, state: ClientState, job: HeldJob) -> None:
        """Make the lease of ``job`` depend on the permits, which are added afterwards."""
        watch = _Watch(state, job)
        self._states[job] = state
        self._watches += (watch,)
        self.running.add(job)
        if job.is_async:
            self.unconfirmed.add(job)
        job.watchers += (watch,)
        job.dependency = self

    def add_permit(self, state: ClientState, permit: HeldJob) -> None:
        """Add a permit. Its loss is reported to all jobs."""
        self._states[permit] = state
        self.permits += (permit,)
        permit.watchers += self._watches
        permit.part_of = self

    # -- validity ------------------------------------------------------------------------------

    @property
    def deadline(self) -> float:
        return min(map(_deadline_of, self.permits), default=inf)

    @property
    def expiry(self) -> float:
        return min((permit.deadline for permit in self.permits if not permit.ended), default=inf)

    def is_lost(self, now: float) -> bool:
        """Return whether a permit was lost before it was released. A loss is final."""
        for permit in self.permits if self._lost is None else ():
            if not permit.is_valid(now) and not permit.ended:  # another thread may set `ended`
                self._lost = permit
                break
        return self._lost is not None

    def describe_loss(self) -> str:
        permit = self._lost or min(self.permits, key=_deadline_of)
        session = permit.session
        why = "it was evicted" if permit.evicted else session.loss_reason or session.timeout_reason
        return f"its permit in {permit.key} ({why})"

    def refresh(self) -> Op[None]:
        for permit in self.permits:
            yield from on_shard(self._state, permit.key.name, partial(lease.refresh, held=permit))

    def renew_every(self, seconds: float) -> None:
        for permit in self.permits:
            self._states[permit].sessions.renew_every(permit.session, seconds)

    # -- release -------------------------------------------------------------------------------

    def release(self, job: HeldJob, *, ended: bool) -> Op[None]:
        """Release the permits if ``job`` was the last one to need them.

        If a store does not answer, the client releases its permits in the background.
        """
        if job not in self.running:  # a nested job, or one that another operation has finished
            return
        try:
            if ended:
                self.unconfirmed.discard(job)
            self.running.discard(job)
            if not self.running:
                yield from self.release_all()
        except BaseException:  # the call was cancelled: continue in the background
            self.release_later(job)
            raise

    def release_later(self, job: HeldJob) -> None:
        """Have the callback loop release the permits, even if ``job`` has been finished before."""
        self.running.add(job)
        for watch in self._watches:
            watch.set()

    def release_all(self) -> Op[None]:
        """Release all permits, last first. It is safe to do this again, or concurrently."""
        permits = {permit.key.name: permit for permit in self.permits}
        for name in reversed(self.resources):
            release = partial(self._release_one, name=name, permit=permits.get(name))
            with suppress(*STORE_ERRORS):
                yield from on_shard(self._state, name, release)

    def _release_one(self, state: ClientState, name: str, permit: HeldJob | None) -> Op[None]:
        removed = False
        if permit is not None:
            state.set_deadline(state.clock.monotonic() + 2 * GRACE)
            if not permit.ended and state.holdings.find(permit.key, permit.ticket.id):
                permit.detaches = bool(self.unconfirmed)
                # Schedule the cleanup first, so that it also happens if a signal handler raises.
                state.schedule_cleanup(permit.key, permit.ticket.id, detaches=permit.detaches)
                state.holdings.abandon(permit.key, permit.ticket.id)
                state.holdings.emit_ended(permit, state.clock.monotonic())
            if not (yield from clean_up_now(state, permit)):
                return
            removed = permit.ended and not permit.detaches and permit.session.alive
        if self.bound and not removed:
            yield from clean_resource(state, name)

    def note_interrupted(self, job: HeldJob) -> None:
        self._interrupted.add(job)
        for watch in self._watches:
            watch.set()

    def review(self, job: HeldJob) -> Op[None]:
        state = self._states[job]
        holdings, now = state.holdings, state.clock.monotonic()
        if self.is_lost(now) and (permit := self._lost):
            # The job and its nested job, which can still run after a detach.
            for held in holdings.by_key.get(job.key, ()):
                if held.dependency is self and not held.ended:
                    # As at a hold limit, the job ends a little later, so that its holder can stop.
                    # If the client closes, the close of the job's own shard decides instead.
                    if permit.loss_cause != "closed":
                        holdings.set_hold_limit(held, now)
                    reason = f"its permit in {permit.key} was lost"
                    holdings.mark_lost(held, reason, permit.loss_cause or "session")
        is_over = job in self._interrupted or holdings.find(job.key, job.ticket.id) is None
        if is_over and job in self.running:
            yield from perform(Spawn(self._finish(state, job)))

    def _finish(self, state: ClientState, job: HeldJob) -> Op[None]:
        if not job.session.alive and any(permit.session.alive for permit in self.permits):
            # The permits are on another shard. Give the holder as much time to stop as the VM does.
            # A close frees all jobs and permits at once, so it need not wait for that time.
            seconds = max(0.0, job.session.released_at - state.clock.monotonic())
            yield from perform(Wait(seconds, state.closing_signal))
        state.set_deadline(state.clock.monotonic() + 2 * GRACE)
        yield from clean_up_now(state, job)
        is_pending = (job.key, job.ticket.id) in state.cleanup.pending
        yield from self.release(job, ended=False)
        if is_pending and self.bound:  # the permits stay while the job exists
            state.cleanup.after_removal(job.key, job.ticket.id, partial(self.release_later, job))

    def ends_at_close(self, held: HeldJob) -> bool:
        """End a job that its caller has not got yet, and a permit unless a job may remain."""
        if held.dependency is self:
            return self.beginning
        return not any(map(_may_remain, tuple(self.unconfirmed)))


def _may_remain(job: HeldJob) -> bool:
    """Return whether an async job may outlive its closing client."""
    if job.ended:
        return job.may_orphan or job.detaches
    return job.must_detach or (job.may_orphan and not job.is_left)


def _deadline_of(permit: HeldJob) -> float:
    """Return the deadline of one permit. A released permit limits no running nested job."""
    return inf if permit.ended else -inf if permit.evicted else permit.deadline


class _Watch:
    """A `Signal` that queues a job for the callback loop of its shard. Any thread can set it."""

    __slots__ = ("_job", "_state")

    def __init__(self, state: ClientState, job: HeldJob) -> None:
        self._state, self._job = state, job

    def set(self) -> None:
        self._state.holdings.to_review.append(self._job)
        self._state.outbox.callback_wakeup.set()

    def clear(self) -> None:
        """Do nothing: the callback loop empties the queue."""
