"""Request a permit; begin jobs together with permits, all or none; add permits to a job; adopt one.

**A call takes its permits one by one, the smallest limit first, and keeps each.** It then begins
its jobs (protocol/begin_many.py). So it holds no job while it waits for a permit, and the requests
for one busy host do not fill a resource of the whole cluster. From its first wait until it holds
everything, its VMs have an announcement (announcements.py). It releases its permits early if:

- It is in a deadlock (deadlock.py), which needs a caller with another order. The order of the names
  settles that, as it does for nested ``acquire`` calls: a call that has gone against this order
  starts again in it. If the deadlock stays, because that call cannot release its permits,
  another one starts again with the resource that it was waiting for.
- It has waited too long for its jobs, or a running job waits for its permits. It waits on without
  them. When the jobs are granted, it takes the permits if all are free, or else ends the jobs and
  starts again.

**A call that gives back a job or a permit because the other was busy rejoins that queue at the
front.** So it passes through each queue once, and later waits only for the jobs that are running.
No other waiter starves: only calls that were ahead of it can pass it, and the waits before both
steps above double each time, so that each call starts again only a few times.

When all is held, the permits are bound to the async jobs (binding.py). Only then can a new job
outlive its owner. permit_set.py releases the permits.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Generic, cast

from msgspec.structs import replace

from distjob.errors import (
    BackendUnavailable,
    BadRequest,
    DistjobError,
    JobEvicted,
    JobTimeout,
    LeaseLost,
    NotOwner,
    OutcomeUnknown,
    QueueFull,
    WrongJob,
)
from distjob.limits.announcements import Announcement, AnnouncementLost, Target, read_targets
from distjob.limits.binding import Binding, bind_job, binding_of
from distjob.limits.deadlock import (
    is_deadlocked,
    is_needed_by_job,
    may_be_deadlocked,
    read_resource,
)
from distjob.limits.kind import RESOURCE, as_resource
from distjob.limits.permit_set import PermitSet
from distjob.limits.rules import (
    Caller,
    ResourceRecord,
    Terms,
    adopt_permit,
    bind,
    decode_terms,
    encode_terms,
)
from distjob.limits.stale import StaleCheck
from distjob.limits.status import complete_holders
from distjob.protocol import begin, lease
from distjob.protocol.aborts import cancelled
from distjob.protocol.begin_many import (
    Held,
    Item,
    Plan,
    R,
    begin_many,
    check_aborts,
    roll_back,
    set_hold_limit,
    with_abort_checks,
)
from distjob.protocol.commit import LONG_QUEUE
from distjob.protocol.effects import Op
from distjob.protocol.requests import AdoptRequest, JobRequest, Request
from distjob.protocol.retry import ENDED_BY_STORE, GRACE, STORE_ERRORS, SessionEnded, lose_session
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState, HeldJob, Waiter
from distjob.protocol.state.extension import Failure
from distjob.protocol.update import update_record, update_with_any_session
from distjob.protocol.wait import Supervisor
from distjob.rules.keys import Key
from distjob.rules.labels import decode_labels
from distjob.rules.optional_formats.twin_labels import main_vm_in
from distjob.rules.queue import Record
from distjob.rules.ticket import Ticket, Verdict
from distjob.rules.vm import VM

JOB_WAIT = 0.5
"""Seconds for which a call keeps its permits while it waits for its jobs.

After a new start, it keeps them for twice as long as it has waited for its jobs so far.
"""
MAX_JOB_WAIT = 300.0
"""The upper bound of that time. A lower one would starve a call behind a series of long jobs."""
JOB_CHECK = 5.0
"""A call with idle permits looks for a job that needs them at this interval, in seconds."""
DEADLOCK_CHECK = 0.5
"""A waiter with permits looks for a deadlock at this interval, in seconds."""
RECEIVER_CHECK = 0.25
"""Seconds after which an ``add_limits`` that receives the client's messages looks at its job."""
MAX_NAMED_VMS = 16
"""A permit's ticket names this many VMs of its call."""


class PermitRequest(Request, frozen=True, gc=False):
    """A request for a permit of a resource. ``more`` has its `Terms`."""

    record_kind = RESOURCE
    blocker_check = StaleCheck

    def edit(
        self, state: ClientState, record: ResourceRecord, ticket: Ticket, *, wait: bool
    ) -> tuple[Verdict, Record]:
        verdict, new = record.request(ticket, wall=state.clock.wall(), wait=wait)
        if ticket.id in new.appended:  # commit the log entry, which tells the holder of it
            new = replace(new, appended=frozenset())
        return verdict, new

    def needs_room(self, verdict: Verdict) -> bool:  # noqa: ARG002
        return True  # every holder enlarges the record, too


class _PermitAdoption(Request, frozen=True, gc=False):
    """A request for the permit that is bound to ``for_job``, which this client has adopted."""

    record_kind = RESOURCE
    blocker_check = StaleCheck
    adopts = True

    bound_to: tuple[str, str] = ("", "")
    """The VM and the id of that job."""
    may_replace: Callable[[str], bool] = lambda _: True
    """Returns whether to take the permit from the owner that has this ticket id."""

    def edit(
        self,
        state: ClientState,
        record: ResourceRecord,
        ticket: Ticket,
        *,
        wait: bool,  # noqa: ARG002
    ) -> tuple[Verdict, Record]:
        if record.owned(ticket.id):  # an earlier attempt has succeeded
            return Verdict.GRANTED, record
        # Another client can adopt the job only after this one has lost it. That client's adoption
        # of the permit then follows this commit, or makes it stale.
        if self.for_job is None or not self.for_job.is_valid(state.clock.monotonic()):
            return Verdict.WRONG_JOB, record
        permit = record.bound_to(self.bound_to)
        if permit and not permit.owner_gone and not self.may_replace(permit.ticket.id):
            return Verdict.WRONG_JOB, record
        return adopt_permit(record, ticket, self.bound_to)

    def refusal(self, name: str, *_: object) -> str:
        return f"resource {name!r}: no permit is bound to the job"


def begin_limited(
    permits: Sequence[tuple[R, Item]],
    items: Sequence[tuple[R, Item]],
    started_at: float,
    wait: float,
    hold: float = math.inf,
) -> Plan[R, list[Held[R]]]:
    """Begin all jobs and take all permits. Return the jobs. After any error, nothing is held.

    ``permits`` has one request for each resource, sorted by name. The other arguments are those of
    `begin_many`.
    """
    # Several jobs must not outlive their owner until all are held, which `bind` ensures.
    if not permits and (len(items) == 1 or not any(item.request.may_orphan for _, item in items)):
        return (yield from begin_many(items, started_at, wait, hold))
    call = _BeginCall(permits, items, started_at, wait)
    yield from call.run(call.begin(hold))
    return call.jobs


def add_limits(
    runner: R, job: HeldJob, permits: Sequence[tuple[R, Item]], started_at: float, wait: float
) -> Plan[R, None]:
    """Take the ``permits`` that an async job lacks. After any error, the job has no new permit."""
    return _add(_AddCall(permits, [(runner, _item_of(job))], started_at, wait), runner, job)


def add_free_limits(
    runner: R, job: HeldJob, permits: Sequence[tuple[R, Item]]
) -> Plan[R, dict[str, int]]:
    """Like `add_limits`, but never join a queue, and leave no entry in the history.

    If that fails, return the capacity of the request for each permit that the job lacks.
    """
    now = runner.state.clock.monotonic()
    call = _AddFreeCall(permits, [(runner, _item_of(job))], now, GRACE)
    call.announcements = []
    with suppress(begin.Busy, JobTimeout, *STORE_ERRORS):
        yield from _add(call, runner, job)
        return {}
    return {name: decode_terms(call.wanted[name][1].more).capacity for name in sorted(call.order)}


def _item_of(job: HeldJob) -> Item:
    ticket = job.ticket
    return Item(job.key.name, JobRequest(ticket.api, ticket.more, job=ticket.job, kind=ticket.kind))


def _add(call: _AddCall[R], runner: R, job: HeldJob) -> Plan[R, None]:
    call.job = job
    try:
        yield runner, call.start(runner.state, job)
        if call.order:
            yield from call.run(call.add(runner, job))
    finally:
        if call.permit_set is not None:
            call.permit_set.adding = False


class _Deadlock(Exception):
    """The call must release its permits and start again."""


class _Call(Generic[R]):
    """Takes the permits of one call with limits."""

    job: HeldJob | None = None
    """The job for which the permits are taken, if it is held already."""
    permit_set: PermitSet | None = None

    def __init__(
        self,
        permits: Sequence[tuple[R, Item]],
        items: Sequence[tuple[R, Item]],
        started_at: float,
        wait: float,
    ) -> None:
        self.wanted = {item.name: (runner, item.request) for runner, item in permits}
        self.order = sorted(
            self.wanted, key=lambda n: decode_terms(self.wanted[n][1].more).capacity
        )
        """The names of the resources, in the order in which they are taken."""
        self.items = with_abort_checks(items)
        self.started_at, self.deadline = started_at, started_at + wait
        self.clock = items[0][0].state.clock
        self.asked = self.clock.wall()
        self.announcements = [
            (runner, Announcement(runner.state, vm, replace(request, asked=self.asked)))
            for runner, (vm, request) in items
        ]
        self.permits: dict[str, Held[R]] = {}
        self.waited: dict[str, float] = {}
        """The seconds that the call has spent in the queue of each resource."""
        self.announced: Target | None = None
        """The queue entry that all announcements name."""
        self.had_turn: set[Key] = set()
        """The queues that the call rejoins at the front."""
        self.patience = 2 * DEADLOCK_CHECK
        """For how long a deadlock must last before the call gives way, if it is in name order."""
        self.job_check_at = math.inf
        """When to look for a job that needs the permits which the call keeps idle."""

    def run(self, plan: Plan[R, None]) -> Plan[R, None]:
        """Run ``plan``, and release everything if it fails."""
        try:
            try:
                yield from plan
            except GeneratorExit:
                raise
            except BaseException as caught:
                error = caught.error if isinstance(caught, AnnouncementLost) else caught
                yield from self.release()
                how = _FAILURES.get(type(error), "gave up")
                for runner, announcement in self.announcements:
                    yield runner, announcement.fail(how, error)
                if isinstance(error, JobTimeout | QueueFull) and error.resource:
                    runner = self.items[0][0]
                    yield runner, complete_holders(runner.state, error)
                if isinstance(error, DistjobError) and self.wanted:
                    error.add_note(self.failure_note())
                if error is not caught:
                    raise error from None
                raise
        except BaseException:  # the release may not have run; the leases' finalizers end the jobs
            for runner, permit in self.permits.values():
                if runner.state.drop(permit):
                    runner.state.outbox.callback_wakeup.set()
            for _, announcement in self.announcements:
                announcement.drop()
            raise

    def take_permits(self) -> Plan[R, bool]:
        """Take all permits by the deadline. At a deadlock, release them and return False."""
        for name in [name for name in self.order if name not in self.permits]:
            runner, request = self.request(name)
            if not (yield runner, _PermitWait(self, name).begin(runner.state, request)):
                self.had_turn.clear()  # the calls to which it gives way must get ahead
                yield from self.release()
                return False
        return True

    def finish_announcements(self) -> Plan[R, None]:
        """Remove the announcements, or raise if an operator has cancelled the request."""
        for runner, announcement in self.announcements:
            if announcement.is_written:
                yield runner, announcement.finish(max(self.time_left(), GRACE))
        self.announced = None

    def request(self, name: str) -> tuple[R, Request]:
        """Return the runner and the request for a permit, whose grant adds it to `permits`."""
        runner, request = self.wanted[name]
        vms = tuple(item.name for _, item in self.items[:MAX_NAMED_VMS])
        caller = Caller(vms, self.holds(), adding=self.job is not None)
        more = encode_terms(decode_terms(request.more), {}, caller)
        on_granted = partial(self.on_granted, runner)
        return runner, replace(request, more=more, on_granted=on_granted, continues=self.continues)

    @property
    def continues(self) -> bool:
        """See `Request.continues`."""
        return bool(self.permits or self.had_turn or self.job)

    def on_granted(self, runner: R, permit: HeldJob) -> None:
        self.permits[permit.key.name] = runner, permit

    def holds(self) -> dict[str, str]:
        """Return the ticket of each permit that the call or its job has, by resource."""
        earlier = self.permit_set.permits if self.permit_set else ()
        held = (*earlier, *(permit for _, permit in self.permits.values()))
        return {permit.key.name: permit.ticket.id for permit in held if not permit.ended}

    def bind_permits(self, jobs: tuple[tuple[str, str], ...]) -> Plan[R, None]:
        """Bind all permits to ``jobs``, each a VM and a job id."""
        for _, (runner, permit) in sorted(self.permits.items()):
            change = partial(bind, ticket_id=permit.ticket.id, jobs=jobs)
            yield runner, _change(runner.state, permit, change, self.deadline)

    def check_job(self, state: ClientState, key: Key) -> None:
        """Raise if `job` is no longer held, or was asked to abort."""
        if self.job is not None:
            lease.require_held(state, self.job)
            if abort := self.job.abort:
                raise cancelled(key, "aborted", abort.by, abort.reason)

    def note_waits(self, job: HeldJob) -> None:
        """Have the history say how long ``job`` has waited for which permits."""
        waits = (f"waited {time:.1f} s for resource {name!r}" for name, time in self.waited.items())
        job.end_note = ", ".join(filter(None, (job.end_note, *waits)))

    def release(self) -> Plan[R, None]:
        """Release what the call has taken."""
        yield from roll_back(list(self.permits.values()))
        self.permits = {}

    def time_left(self) -> float:
        return max(0.0, self.deadline - self.clock.monotonic())

    def failure_note(self) -> str:
        """Describe the whole request, for a note on the error about one of its parts."""
        vms = ", ".join(repr(part.name) for _, part in self.items)
        names = ", ".join(map(repr, sorted(self.order)))
        elapsed = self.clock.monotonic() - self.started_at
        return (
            f"the request for VM {vms} with permits in {names} failed after {elapsed:.1f} s;"
            f" none of {'these permits' if self.job else 'them'} is held"
        )


class _BeginCall(_Call[R]):
    """A call that begins jobs together with their permits."""

    jobs: list[Held[R]] = []  # noqa: RUF012  it is replaced, never changed

    def begin(self, hold: float) -> Plan[R, None]:
        job_wait = 0.0
        while True:
            if not (yield from self.take_permits()):
                continue
            started_at = self.clock.monotonic()
            keep_for = min(max(JOB_WAIT, 2 * job_wait), MAX_JOB_WAIT)
            self.job_check_at = started_at + JOB_CHECK
            if self.permits:
                will_retry = keep_for < self.time_left()
                errors = (JobTimeout, LeaseLost, BackendUnavailable, OutcomeUnknown)
                with suppress(_Deadlock, *(errors if will_retry else ())):
                    yield from self.take_jobs(
                        min(keep_for, self.time_left()), will_retry=will_retry
                    )
            if not self.jobs:
                yield from self.give_back()
                yield from self.take_jobs(self.time_left(), will_retry=False)
            job_wait += self.clock.monotonic() - started_at
            if (yield from self.take_free_permits()):
                yield from self.finish_announcements()
                if (yield from self.bind()):
                    break
            yield from self.check_evicted()
            yield from self.give_back()
        for runner, job in self.jobs:
            self.note_waits(job)
            if hold < math.inf:
                yield runner, set_hold_limit(runner.state, job, hold)

    def take_jobs(self, wait: float, *, will_retry: bool) -> Plan[R, None]:
        items = []
        for runner, (vm, request) in self.items:
            if self.order:
                request = replace(request, asked=self.asked, supervisor=_JobWait(self, Key(VM, vm)))  # noqa: PLW2901
            # A job must not outlive its owner before its permits do, so `bind` confirms it.
            part = replace(request, confirms=False, will_retry=will_retry, continues=self.continues)
            items.append((runner, Item(vm, part)))
        self.jobs = yield from begin_many(items, self.clock.monotonic(), wait)

    def give_back(self) -> Plan[R, None]:
        """Release the jobs and permits, and keep the turn in their queues, unless aborted."""
        self.had_turn.update(held.key for _, held in (*self.jobs, *self.permits.values()))
        yield from self.release()
        yield from check_aborts(self.items)

    def take_free_permits(self) -> Plan[R, bool]:
        """Take the permits again, if they were released. Return False if one is not free."""
        for name in self.order:
            if name not in self.permits:
                runner, request = self.request(name)
                with suppress(JobTimeout, *STORE_ERRORS):  # the next round waits, or raises
                    yield runner, begin.begin_now(runner.state, name, request)
                if name not in self.permits:
                    return False
        return True

    def check_evicted(self) -> Plan[R, None]:
        """Raise if a job that the call is about to give back was evicted."""
        for _, job in self.jobs if self.order else ():
            if job.evicted:
                yield from self.finish_announcements()  # a notice has the operator's reason
                error = lease.not_held_error(job)
                yield from self.give_back()  # raises JobEvicted if the job was aborted first
                raise error

    def bind(self) -> Plan[R, bool]:
        """Link the jobs and their permits. Return False if one of them was lost in the meantime."""
        async_jobs = [(runner, job) for runner, job in self.jobs if job.is_async]
        names = tuple(self.order)  # the last one is released first, because its waiters are ready
        permit_set = PermitSet(self.jobs[0][0].state, names, bound=bool(async_jobs), beginning=True)
        for runner, job in self.jobs:
            permit_set.add_job(runner.state, job)
        for runner, permit in self.permits.values():
            permit_set.add_permit(runner.state, permit)
        self.permit_set = permit_set  # only now, so that `release` finds all permits
        try:
            if ids := tuple((job.key.name, job.ticket.id) for _, job in async_jobs):
                yield from self.bind_permits(ids)
            for runner, job in async_jobs:
                others = (other for _, other in self.jobs if other is not job)
                joint = not all(_is_second_name(other, job.key.name) for other in others)
                binding = Binding(job.ticket.id, names, joint=joint)
                link = partial(bind_job, ticket_id=job.ticket.id, binding=binding)
                yield runner, _change(runner.state, job, link, self.deadline)
            for runner, job in self.jobs:
                lease.require_held(runner.state, job)
        except (LeaseLost, NotOwner):  # the loss of the jobs has already released a permit
            if self.time_left():
                return False
            for runner, job in self.jobs:
                lease.require_held(runner.state, job)
            raise
        permit_set.beginning = False
        return True

    def release(self) -> Plan[R, None]:
        """End the jobs, and then release the permits."""
        if self.permit_set is not None:
            self.permit_set.running.clear()  # so that the callback loop leaves the permits alone
            for runner, job in self.jobs:
                yield runner, _remove_if_orphaned(runner.state, job)
        jobs_ended = yield from roll_back(self.jobs)
        if self.permit_set is None:
            yield from super().release()
        else:
            if jobs_ended and all(job.ended and job.session.alive for _, job in self.jobs):
                self.permit_set.unconfirmed.clear()
            runner = self.jobs[0][0]
            yield runner, self.permit_set.release_all()
        self.jobs, self.permits, self.permit_set = [], {}, None


class _AddCall(_Call[R]):
    """A call that adds permits to an async job."""

    def start(self, state: ClientState, job: HeldJob) -> Op[None]:
        """Leave in `order` only the permits that the job lacks, and give the job a `PermitSet`."""
        yield from ()  # a generator without effects, which the driver runs atomically
        lease.require_held(state, job)
        permit_set, binding = cast("PermitSet | None", job.dependency), binding_of(job.more)
        if binding and binding.joint and binding.resources:
            if not set(self.order) <= set(binding.resources):
                raise BadRequest(
                    f"{job.key}: cannot add limits to a job that shares its permits with other"
                    " jobs; pass all limits to begin_many, or none"
                )
            self.order = []
            return
        if permit_set is not None and permit_set.adding:
            raise BadRequest(f"{job.key}: another add_limits of this job is running; wait for it")
        if permit_set is None or not permit_set.resources:
            permit_set = PermitSet(state, (), bound=True)
            permit_set.add_job(state, job)
            for held in state.holdings.by_key[job.key]:
                if held.ticket.parent == job.ticket.id:
                    held.dependency = permit_set
        self.permit_set, permit_set.adding, job.used = permit_set, True, True
        self.order = [name for name in self.order if name not in self.holds()]

    def add(self, runner: R, job: HeldJob) -> Plan[R, None]:
        permit_set = cast("PermitSet", self.permit_set)
        job_id = binding.job if (binding := binding_of(job.more)) else job.ticket.id

        def on_adopted(_shard: ClientState, permit: HeldJob) -> None:
            self.on_granted(self.wanted[permit.key.name][0], permit)

        while True:
            # An attempt that lost its session may have left a permit that is bound to the job.
            for name in sorted(set(self.order).intersection(permit_set.resources)):
                yield runner, _adopt_permit(runner.state, name, job, job_id, on_adopted)
            if not (yield from self.take_permits()):
                continue
            self.check_job(runner.state, Key(RESOURCE, self.order[-1]))
            yield from self.finish_announcements()
            # The job may outlive its owner already, so it must name a permit before that is bound.
            permit_set.resources = tuple(dict.fromkeys((*permit_set.resources, *self.order)))
            binding = Binding(job_id, permit_set.resources)
            link = partial(bind_job, ticket_id=job.ticket.id, binding=binding)
            yield runner, _change(runner.state, job, link, self.deadline)
            try:
                yield from self.bind_permits(((job.key.name, job_id),))
                for shard, permit in self.permits.values():
                    lease.require_held(shard.state, permit)
                break
            except LeaseLost:
                lease.require_held(runner.state, job)
                yield from self.release()
        for shard, permit in self.permits.values():
            permit_set.add_permit(shard.state, permit)
        lease.require_held(runner.state, job)  # an end before this line may have missed the permits
        self.note_waits(job)


class _AddFreeCall(_AddCall[R]):
    """A call that adds permits only if all are free, and otherwise raises `begin.Busy`."""

    def take_permits(self) -> Plan[R, bool]:
        for name in [name for name in self.order if name not in self.permits]:
            runner, request = self.request(name)
            self.check_job(runner.state, Key(RESOURCE, name))
            yield runner, begin.begin(runner.state, name, request, None)
        return True


_FAILURES: dict[type, Failure] = {JobTimeout: "timed out", JobEvicted: "evicted"}


class _Wait(Supervisor):
    """Supervises a call in one queue: announces it, restores its turn, and looks for deadlocks."""

    def __init__(self, call: _Call[Any], key: Key) -> None:
        self._call, self._key = call, key
        self._callers = call.items[0][1].request.supervisor
        """The supervisor of the job's own request, which this one replaces."""
        self._advanced = ""
        """The ticket that was moved to the front."""
        self._retry_at = self._check_at = -math.inf
        self._give_way_at = math.inf

    def due_at(self, state: ClientState, waiter: Waiter) -> float:
        due = self._check_at if self._call.permits else math.inf
        due = min(due, self._callers.due_at(state, waiter))
        if self._must_advance(waiter.ticket_id):
            return -math.inf
        return min(due, self._retry_at) if self._must_announce(waiter.ticket_id) else due

    def run(self, state: ClientState, record: Record, ticket_id: str) -> Op[None]:
        call, now = self._call, state.clock.monotonic()
        call.check_job(state, self._key)
        with suppress(*STORE_ERRORS):  # another shard may be down; the request keeps its turn
            yield from self._callers.run(state, record, ticket_id)
            if self._must_advance(ticket_id):
                # The ticket has joined at the end, which needs no compare-and-set.
                self._advanced = ticket_id
                edit = partial(_move_to_front, ticket_id, state.clock.wall())
                yield from update_with_any_session(state, self._key, edit, timeout=GRACE)
            elif self._must_announce(ticket_id) and now >= self._retry_at:
                self._retry_at = now + GRACE
                yield from self._announce(state, ticket_id)
                call.announced, self._retry_at = self._target(ticket_id), -math.inf
            elif call.permits and now >= self._check_at:
                self._check_at = now + DEADLOCK_CHECK
                yield from self._check(state, record, ticket_id, now)

    def _announce(self, state: ClientState, ticket_id: str) -> Op[None]:
        for _, each in self._call.announcements:
            write = partial(each.write, target=self._target(ticket_id))
            yield from on_shard(state, each.key.name, write)

    def _target(self, ticket_id: str) -> Target:
        return Target(self._key.name, ticket_id, self._key.kind is VM, self._call.job is not None)

    def _must_advance(self, ticket_id: str) -> bool:
        return self._key in self._call.had_turn and self._advanced != ticket_id

    def _must_announce(self, ticket_id: str) -> bool:
        is_current = self._call.announced == self._target(ticket_id)
        return not is_current or any(each.expired for _, each in self._call.announcements)

    def _check(self, state: ClientState, record: Record, ticket_id: str, now: float) -> Op[None]:
        """Raise `_Deadlock` if the call must release its permits, because a holder waits for it."""
        raise NotImplementedError


class _JobWait(_Wait):
    """A wait for a VM, whose job may be blocked by an ``add_limits`` that needs the permits."""

    prepares = True

    def prepare(self, state: ClientState, ticket_id: str) -> Op[None]:
        # Every waiter that an operator can see must be announced. `run` repeats this, and so finds
        # an eviction that has come before the ticket was in the queue.
        with suppress(*STORE_ERRORS):
            yield from self._announce(state, ticket_id)

    def _check(self, state: ClientState, _record: Record, _ticket_id: str, now: float) -> Op[None]:
        if now >= self._call.job_check_at:  # such a job may block the VM through other calls
            self._call.job_check_at = now + JOB_CHECK
            if (yield from is_needed_by_job(state, self._call.holds())):
                raise _Deadlock
        if not any(to.adding for _, to in (yield from read_targets(state, self._key.name))):
            self._give_way_at = math.inf
            return
        self._give_way_at = min(self._give_way_at, now + self._call.patience)
        if now >= self._give_way_at:
            self._call.patience *= 2
            raise _Deadlock


class _PermitWait(_Wait):
    """A wait for a permit, which also ends if the call's job must stop."""

    def __init__(self, call: _Call[Any], name: str) -> None:
        super().__init__(call, Key(RESOURCE, name))
        self._name = name
        self._waiter: Waiter | None = None
        self._search_at = -math.inf
        self._holders: list[str] = []
        """The resource's holders at the last check."""

    def begin(self, state: ClientState, request: Request) -> Op[bool]:
        """Take the permit, or return False at a deadlock. Changes of the call's job call `set`."""
        call, started_at = self._call, state.clock.monotonic()
        if call.job is not None:
            call.job.watchers += (self,)
        try:
            yield from begin.begin(
                state, self._name, replace(request, supervisor=self), call.time_left()
            )
        except _Deadlock:
            return False
        finally:
            if call.job is not None:
                call.job.watchers = tuple(each for each in call.job.watchers if each is not self)
            if self._waiter is not None:
                waited = state.clock.monotonic() - started_at
                call.waited[self._name] = call.waited.get(self._name, 0.0) + waited
        return True

    def set(self) -> None:
        if self._waiter is not None:
            self._waiter.wake()

    def clear(self) -> None:
        """Do nothing: the waiter clears its own signal."""

    def due_at(self, state: ClientState, waiter: Waiter) -> float:
        self._waiter, job, now = waiter, self._call.job, state.clock.monotonic()
        if job is not None and (job.abort or not job.is_valid(now)):
            return -math.inf
        due = super().due_at(state, waiter)
        if job is not None and state.waiting.receiver is None:  # `set` cannot end a receive
            due = min(due, now + RECEIVER_CHECK)
        return due

    def _check(self, state: ClientState, record: Record, ticket_id: str, now: float) -> Op[None]:
        if self._holders:
            if not (yield from self._must_read(state, as_resource(record), now)):
                return
            record = yield from read_resource(state, self._name)
        record = as_resource(record)
        call, holders = self._call, [permit.ticket.id for permit in record.permits]
        if is_new := holders != self._holders:
            self._holders, self._give_way_at = holders, math.inf
            self._search_at = now + state.ttl / 2
        # A job that has begun waits only in ``add_limits``, so look for that less often.
        is_running = any(permit.bound for permit in record.permits) and now < self._search_at
        if is_running or record.due() or not record.waits(ticket_id):
            return
        if not (yield from is_deadlocked(state, call.holds(), record.permits, guess=not is_new)):
            self._search_at, self._give_way_at = now + state.ttl / 2, math.inf
            return
        self._give_way_at = min(self._give_way_at, now + call.patience)
        if max(call.permits) > self._name:
            call.order = sorted(call.order)
        elif now >= self._give_way_at:
            call.order = [self._name, *(name for name in call.order if name != self._name)]
            call.patience *= 2
        else:
            return
        raise _Deadlock

    def _must_read(self, state: ClientState, known: ResourceRecord, now: float) -> Op[bool]:
        """Return whether `_check` needs the current holders, which come with the whole queue.

        If each waiter read a long queue, the cost would be the square of its length.
        """
        if len(known.queue) <= LONG_QUEUE:
            return True
        if now < self._search_at and any(permit.bound for permit in known.permits):
            self._check_at = self._search_at
            return False
        if (yield from may_be_deadlocked(state, self._call.holds(), self._name, known.permits)):
            return True
        self._search_at, self._give_way_at = now + state.ttl / 2, math.inf
        return False


def _move_to_front(ticket_id: str, wall: float, record: Record) -> tuple[Record, None]:
    queue = tuple(sorted(record.queue, key=lambda ticket: ticket.id != ticket_id))
    return record if queue == record.queue else replace(record, queue=queue).promote(wall), None


def _is_second_name(job: HeldJob, vm: str) -> bool:
    """Return whether ``job`` only locks another name of the guest with the UUID ``vm``.

    ``distjob run NAME`` begins both jobs. Their permits pass to the adopter of the UUID's job.
    """
    return main_vm_in(decode_labels(job.ticket.more)) == vm


def _remove_if_orphaned(state: ClientState, job: HeldJob) -> Op[None]:
    """End a job that its caller never got, even if the loss of its session makes it an orphan."""
    yield from ()  # a generator without effects, which the driver runs atomically
    if job.may_orphan:
        lease.end_later(state, job)
        state.schedule_cleanup(job.key, job.ticket.id, may_orphan=True)


def _change(
    state: ClientState, held: HeldJob, change: Callable[[Any], Record], deadline: float
) -> Op[None]:
    """Change the record of a held job or permit. Raises as `async_job.update_job`.

    A burst of new waiters can delay the change for longer than a TTL. It is therefore retried until
    ``deadline`` for as long as the session is renewed.
    """

    def edit(record: Record) -> tuple[Record, None]:
        return change(record), None

    lease.require_held(state, held)
    deadline = max(deadline, state.clock.monotonic() + GRACE)
    try:
        update = yield from update_record(
            state, held.session, held.key, edit, deadline=deadline, while_valid=True
        )
    except SessionEnded:
        yield from lose_session(state, held.session, ENDED_BY_STORE)
    else:
        if holder := update.snapshot.record.owned(held.ticket.id):
            held.more = holder.more
        else:
            state.holdings.mark_missing(held)
    lease.require_held(state, held)


def adopt(state: ClientState, vm: str, request: AdoptRequest) -> Op[HeldJob]:
    """Become the owner of an async job that has none, and of its permits.

    A permit that an operator has evicted is not taken again. Permits that are also for other jobs
    keep their owner, if any, and stay taken. After an error, the job is detached again.
    """
    job = yield from begin.begin(state, vm, request, None)
    if (binding := binding_of(job.more)) is None:
        return job
    permit_set = PermitSet(state, binding.resources, bound=True)
    try:
        permit_set.add_job(state, job)
        for name in () if binding.joint else binding.resources:
            yield from _adopt_permit(state, name, job, binding.job, permit_set.add_permit)
        lease.require_held(state, job)
    except BaseException:
        lease.end_later(state, job)
        # If the job was lost, the callback loop may have released the permits before the last one
        # was added. Have it do so again.
        permit_set.release_later(job)
        raise
    return job


def _adopt_permit(
    state: ClientState,
    name: str,
    job: HeldJob,
    job_id: str,
    on_granted: Callable[[ClientState, HeldJob], None],
) -> Op[None]:
    """Become the owner of the permit in the resource ``name`` that is bound to ``job``, if any.

    The permit may still have an owner. That is usually the job's previous owner. But it can be the
    next one, if the store of ``job`` has ended this client's session before its deadline. So an
    owner is replaced only if that store has confirmed the job after the owner was seen.
    """
    seen: set[str] = set()
    outdated: set[str] = set()

    def may_replace(owner: str) -> bool:
        seen.add(owner)
        return owner in outdated

    # The permit keeps its terms. Those given here only name the request in messages.
    terms, bound_to = encode_terms(Terms(shared=True), {}), (job.key.name, job_id)
    adoption = _PermitAdoption(
        job.ticket.api, terms, for_job=job, bound_to=bound_to, may_replace=may_replace
    )

    def attempt(shard: ClientState) -> Op[HeldJob]:
        request = adoption.with_on_granted(partial(on_granted, shard))
        return begin.begin(shard, name, request, None)

    while True:
        with suppress(WrongJob):
            yield from on_shard(state, name, attempt)
            return
        if seen <= outdated:  # the job has no permit in this resource, or is lost
            return
        yield from lease.refresh(state, job)
        lease.require_held(state, job)
        outdated |= seen
