"""Request a permit; begin jobs together with permits, all or none; adopt a job with its permits.

A call with limits has several *items*: each permit, and the jobs (protocol/begin_many.py). If it
took them in a global order, the requests that wait for one busy host would fill a cluster-wide
resource. So a request waits for one item while it holds nothing, and then takes the other permits
without waiting. If one is full, the request releases everything and waits for that one. It never
waits for a permit while it holds a job. Three rules keep it from starving:

1. It rejoins each queue by the time of its first request, so the oldest request is always first.
2. A resource is *scarce* for a request that has waited for it before. The first waiter of a scarce
   resource keeps its permits in other scarce resources. It does so only for those that come earlier
   in the order of names, which prevents deadlocks.
3. It waits for the jobs for `JOB_WAIT` while it holds the permits, and twice as long each time.

When all items are held, the permits are bound to the async jobs (binding.py). Only then can a
job outlive its owner. permit_set.py releases the permits.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Generic

from msgspec.structs import replace

from distjob.errors import (
    BackendUnavailable,
    DistjobError,
    JobTimeout,
    LeaseLost,
    NotOwner,
    OutcomeUnknown,
    WrongJob,
)
from distjob.limits.binding import Binding, bind_job, binding_of
from distjob.limits.kind import RESOURCE
from distjob.limits.permit_set import PermitSet
from distjob.limits.rules import (
    ResourceRecord,
    Terms,
    adopt_permit,
    bind,
    encode_terms,
    request_permit,
)
from distjob.limits.stale import StaleCheck
from distjob.protocol import begin, lease
from distjob.protocol.begin_many import Held, Item, Plan, R, begin_many, roll_back, set_hold_limit
from distjob.protocol.effects import Op
from distjob.protocol.requests import AdoptRequest, Request
from distjob.protocol.retry import ENDED_BY_STORE, GRACE, SessionEnded, lose_session
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState, HeldJob, Session
from distjob.protocol.update import read_record, update_record
from distjob.rules.keys import Key
from distjob.rules.queue import Record
from distjob.rules.ticket import Owner, Ticket, Verdict

JOB_WAIT = 0.5
"""Seconds for which a request that holds its permits first waits for its jobs."""
SCARCE_AFTER = 0.5
"""Seconds of waiting for a resource after which it counts as scarce."""
MIN_WAIT = 0.1
"""The least that a wait counts for. Two requests that keep exchanging permits never wait long."""

_RETRIED = (JobTimeout, LeaseLost, BackendUnavailable, OutcomeUnknown)
"""The errors of a brief attempt after which a request goes on to wait until its deadline."""


class PermitRequest(Request, frozen=True, gc=False):
    """A request for a permit of a resource. ``more`` has its `Terms`."""

    record_kind = RESOURCE
    blocker_check = StaleCheck

    asked: float | None = None
    """If the caller has waited for the resource before, the wall-clock time of its call."""

    def ticket(self, session: Session, owner: Owner, wall: float) -> Ticket:
        return super().ticket(session, owner, wall if self.asked is None else self.asked)

    def edit(
        self, state: ClientState, record: ResourceRecord, ticket: Ticket, *, wait: bool
    ) -> tuple[Verdict, Record]:
        wall, senior = state.clock.wall(), self.asked is not None
        return request_permit(record, ticket, wall=wall, wait=wait, senior=senior)

    def needs_room(self, verdict: Verdict) -> bool:  # noqa: ARG002
        return True  # every holder enlarges the record, too


class _PermitAdoption(Request, frozen=True, gc=False):
    """A request for the permit that is bound to ``for_job``, which this client has adopted."""

    record_kind = RESOURCE
    blocker_check = StaleCheck
    adopts = True

    bound_to: tuple[str, str] = ("", "")
    """The VM and the id of that job."""

    def edit(
        self,
        state: ClientState,
        record: ResourceRecord,
        ticket: Ticket,
        *,
        wait: bool,  # noqa: ARG002
    ) -> tuple[Verdict, Record]:
        # Another client can adopt the job only after this one has lost it. That client's adoption
        # of the permit then follows this commit, or makes it stale.
        is_valid = self.for_job is not None and self.for_job.is_valid(state.clock.monotonic())
        if not (is_valid or record.owned(ticket.id)):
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
    call = _LimitedCall(permits, items, started_at + wait)
    try:
        try:
            while not ((yield from call.take_all()) and (yield from call.bind())):
                yield from call.release()
            for runner, job in call.jobs if hold < math.inf else ():
                yield runner, set_hold_limit(runner.state, job, hold)
        except GeneratorExit:
            raise
        except BaseException as error:
            yield from call.release()
            if isinstance(error, DistjobError) and permits:
                error.add_note(call.failure_note(started_at))
            raise
    except BaseException:  # the release may not have run; the leases' finalizers end the jobs
        call.drop_permits()
        raise
    return call.jobs


class _LimitedCall(Generic[R]):
    """One call with limits. An item is the index of a permit, or `jobs_item` for all the jobs."""

    def __init__(
        self, permits: Sequence[tuple[R, Item]], items: Sequence[tuple[R, Item]], deadline: float
    ) -> None:
        self.wanted = permits
        # A job must not outlive its owner before its permits do, so `bind` confirms it.
        self.items = [(r, Item(vm, replace(request, confirms=False))) for r, (vm, request) in items]
        self.deadline = deadline
        self.clock = items[0][0].state.clock
        self.asked = self.clock.wall()
        self.jobs_item = len(permits)
        self.first = 0
        """The item to wait for in the next round."""
        self.waited = [0.0] * len(permits)
        self.job_wait = JOB_WAIT
        self.permits: dict[int, Held[R]] = {}
        self.jobs: list[Held[R]] = []
        self.permit_set: PermitSet | None = None

    def take_all(self) -> Plan[R, bool]:
        """Wait for `first` and take the other items. If one is busy, make it the next `first`."""
        yield from self.wait_for(self.first)
        scarce_first = sorted(range(self.jobs_item), key=lambda item: not self.is_scarce(item))
        for item in (*scarce_first, self.jobs_item):
            if item == self.first:
                continue
            if self.time_left() and (yield from self.try_take(item)):
                continue
            # After the deadline, the request does not wait, and its error names the holders.
            if self.time_left() and not (yield from self.may_keep_permits(item)):
                self.first = item
                return False
            yield from self.wait_for(item)
        return True

    def wait_for(self, item: int) -> Plan[R, None]:
        """Take an item, waiting until the deadline."""
        now = self.clock.monotonic()
        if item == self.jobs_item:
            self.jobs = yield from begin_many(self.items, now, self.time_left())
            return
        runner, name, request = self.permit_request(item)
        yield runner, begin.begin(runner.state, name, request, self.time_left())
        self.waited[item] += max(MIN_WAIT, self.clock.monotonic() - now)

    def try_take(self, item: int) -> Plan[R, bool]:
        """Take a permit if it is free, or the jobs after a short wait. Return whether it worked."""
        try:
            if item != self.jobs_item:
                runner, name, request = self.permit_request(item)
                return (yield runner, begin.begin_now(runner.state, name, request)) is not None
            wait, self.job_wait = min(self.job_wait, self.time_left()), 2 * self.job_wait
            brief = wait < self.time_left()
            items = [
                (r, Item(vm, replace(request, brief=brief))) for r, (vm, request) in self.items
            ]
            self.jobs = yield from begin_many(items, self.clock.monotonic(), wait)
        except _RETRIED:
            if not self.time_left():
                raise
            return False
        return True

    def permit_request(self, item: int) -> tuple[R, str, Request]:
        """Return the runner, the resource's name and the request for a permit."""
        runner, (name, request) = self.wanted[item]

        def on_granted(permit: HeldJob) -> None:
            self.permits[item] = runner, permit

        # The first request joins the end of the queue, whatever the clocks of the others say.
        asked = self.asked if any(self.waited) else None
        return (
            runner,
            name,
            PermitRequest(request.api, request.more, on_granted=on_granted, asked=asked),
        )

    def is_scarce(self, item: int) -> bool:
        return item != self.jobs_item and self.waited[item] >= SCARCE_AFTER

    def may_keep_permits(self, item: int) -> Plan[R, bool]:
        """Return whether the request may wait for ``item`` with the permits that it holds."""
        if self.jobs or not self.is_scarce(item):
            return False
        if not all(other < item and self.is_scarce(other) for other in self.permits):
            return False
        runner, (name, _) = self.wanted[item]
        is_oldest: bool = yield runner, _is_oldest(runner.state, name, self.asked)
        return is_oldest

    def bind(self) -> Plan[R, bool]:
        """Link the jobs and their permits. Return False if one of them was lost in the meantime."""
        permits = [self.permits[item] for item in sorted(self.permits)]
        async_jobs = [(runner, job) for runner, job in self.jobs if job.is_async]
        names = tuple(permit.key.name for _, permit in permits)
        permit_set = PermitSet(self.jobs[0][0].state, names, bound=bool(async_jobs), beginning=True)
        for runner, job in self.jobs:
            permit_set.add_job(runner.state, job)
        for runner, permit in permits:
            permit_set.add_permit(runner.state, permit)
        self.permit_set = permit_set  # only now, so that `release` finds all permits
        ids = tuple((job.key.name, job.ticket.id) for _, job in async_jobs)
        try:
            for runner, permit in permits if ids else ():
                change = partial(bind, ticket_id=permit.ticket.id, jobs=ids)
                yield runner, _change(runner.state, permit, change, self.deadline)
            for runner, job in async_jobs:
                # `distjob run` begins a job that may orphan together with a twin that may not.
                joint = any(
                    not (job.may_orphan and other.is_async and not other.may_orphan)
                    for _, other in self.jobs
                    if other is not job
                )
                binding = Binding(job.ticket.id, names, joint=joint)
                link = partial(bind_job, binding=binding)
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
            yield from roll_back([self.permits[item] for item in sorted(self.permits)])
        else:
            if jobs_ended and all(job.ended and job.session.alive for _, job in self.jobs):
                self.permit_set.unconfirmed.clear()
            runner = self.jobs[0][0]
            yield runner, self.permit_set.release_all()
        self.jobs, self.permits, self.permit_set = [], {}, None

    def drop_permits(self) -> None:
        """Have the permits released in the background. Like a finalizer, this takes no lock."""
        for runner, permit in self.permits.values():
            if runner.state.drop(permit):
                runner.state.outbox.callback_wakeup.set()

    def time_left(self) -> float:
        return max(0.0, self.deadline - self.clock.monotonic())

    def failure_note(self, started_at: float) -> str:
        """Describe the whole request, for a note on the error about one of its items."""
        vms = ", ".join(repr(part.name) for _, part in self.items)
        names = ", ".join(repr(part.name) for _, part in self.wanted)
        elapsed = self.clock.monotonic() - started_at
        return (
            f"the request for VM {vms} with permits in {names} failed after {elapsed:.1f} s;"
            " none of them is held"
        )


def _remove_if_orphaned(state: ClientState, job: HeldJob) -> Op[None]:
    """End a job that its caller never got, even if the loss of its session makes it an orphan."""
    yield from ()  # a generator without effects, which the driver runs atomically
    if job.may_orphan:
        lease.end_later(state, job)
        state.schedule_cleanup(job.key, job.ticket.id, may_orphan=True)


def _is_oldest(state: ClientState, name: str, asked: float) -> Op[bool]:
    """Return whether a request made at ``asked`` would be the first waiter of a resource."""
    state.set_deadline(state.clock.monotonic() + GRACE)
    try:
        queue = (yield from read_record(state, Key(RESOURCE, name))).record.queue
    except BackendUnavailable:
        return False
    return all(ticket.asked >= round(asked, 3) for ticket in queue)


def _change(
    state: ClientState, held: HeldJob, change: Callable[[Any], Record], deadline: float
) -> Op[None]:
    """Change the record of a held job or permit. Raises as `async_job.update_job`."""
    lease.require_held(state, held)
    deadline = min(max(deadline, state.clock.monotonic() + GRACE), held.session.deadline)
    state.set_deadline(deadline + GRACE)
    try:
        update = yield from update_record(
            state, held.session, held.key, lambda record: (change(record), None), deadline=deadline
        )
    except SessionEnded:
        yield from lose_session(state, held.session, ENDED_BY_STORE)
    else:
        if not update.snapshot.record.owned(held.ticket.id):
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
    # The permit keeps its terms. Those given here only name the request in messages.
    terms = encode_terms(Terms(shared=True), {})
    adoption = _PermitAdoption(request.api, terms, for_job=job, bound_to=(vm, binding.job))

    def adopt_in(shard: ClientState, name: str) -> Op[None]:
        on_granted = partial(permit_set.add_permit, shard)
        with suppress(WrongJob):
            yield from begin.begin(shard, name, adoption.with_on_granted(on_granted), None)

    try:
        permit_set.add_job(state, job)
        for name in () if binding.joint else binding.resources:
            yield from on_shard(state, name, partial(adopt_in, name=name))
        lease.require_held(state, job)
    except BaseException:
        lease.end_later(state, job)
        # If the job was lost, the callback loop may have released the permits before the last one
        # was added. Have it do so again.
        permit_set.release_later(job)
        raise
    return job
