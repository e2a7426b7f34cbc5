"""Begin jobs together with places in resources, all or none; adopt a job with its places.

A request has several *items*: each place, and the jobs (begin_many.py). If it took them in a global
order, the requests that wait for one busy host would fill a cluster-wide resource. So a request
waits for one item while it holds nothing, and then takes the other places without waiting. If one
is full, the request releases everything and waits for that one. It never waits for a place while it
holds a job. Three rules keep it from starving:

1. It rejoins each queue by the time of its first request, so the oldest request is always first.
2. A resource is *scarce* for a request that has waited for it before. The first waiter of a scarce
   resource keeps its places in other scarce resources. It does so only for those that come earlier
   in the order of names, which prevents deadlocks.
3. It waits for the jobs for `JOB_WAIT` while it holds the places, and twice as long each time.

When all items are held, the places are bound to the async jobs (rules/binding.py). Only then can a
job outlive its owner. places.py releases the places.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Generic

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
from distjob.protocol import begin, lease
from distjob.protocol.begin import JobSpec
from distjob.protocol.begin_many import Held, Part, Plan, R, begin_many, roll_back, set_hold_limit
from distjob.protocol.effects import Op
from distjob.protocol.places import release_places
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState, HeldJob, Limited
from distjob.protocol.update import (
    ENDED_BY_STORE,
    GRACE,
    SessionEnded,
    lose_session,
    read_record,
    update_record,
)
from distjob.rules.binding import Binding, bind_job
from distjob.rules.record import JobRecord
from distjob.rules.reserved import RESOURCES, public_name
from distjob.rules.resource import Terms, bind, encode_terms

JOB_WAIT = 0.5
"""Seconds for which a request that holds its places first waits for its jobs."""
SCARCE_AFTER = 0.5
"""Seconds of waiting for a resource after which it counts as scarce."""
MIN_WAIT = 0.1
"""The least that a wait counts for. Two requests that keep exchanging places never wait long."""

_RETRIED = (JobTimeout, LeaseLost, BackendUnavailable, OutcomeUnknown)
"""The errors of a brief attempt after which a request goes on to wait until its deadline."""


def begin_limited(
    places: Sequence[tuple[R, Part]],
    parts: Sequence[tuple[R, Part]],
    started_at: float,
    wait: float,
    hold: float = math.inf,
) -> Plan[R, list[Held[R]]]:
    """Begin all jobs and take all places. Return the jobs. After any error, nothing is held.

    ``places`` has one request for each resource, sorted by name. The other arguments are those of
    `begin_many`.
    """
    # Several jobs must not outlive their owner until all are held, which `_Request.bind` ensures.
    if not places and (len(parts) == 1 or not any(part.spec.may_orphan for _, part in parts)):
        return (yield from begin_many(parts, started_at, wait, hold))
    request = _Request(places, parts, started_at + wait)
    try:
        try:
            while not ((yield from request.take_all()) and (yield from request.bind())):
                yield from request.release()
            for runner, job in request.jobs if hold < math.inf else ():
                yield runner, set_hold_limit(runner.state, job, hold)
        except GeneratorExit:
            raise
        except BaseException as error:
            yield from request.release()
            if isinstance(error, DistjobError) and places:
                error.add_note(request.failure_note(started_at))
            raise
    except BaseException:  # the release may not have run; the leases' finalizers end the jobs
        request.drop_places()
        raise
    return request.jobs


class _Request(Generic[R]):
    """One call with limits. An item is the index of a place, or `jobs_item` for all of the jobs."""

    def __init__(
        self, places: Sequence[tuple[R, Part]], parts: Sequence[tuple[R, Part]], deadline: float
    ) -> None:
        self.wanted = places
        # A job must not outlive its owner before its places do, so `bind` confirms it.
        self.parts = [(r, Part(vm, replace(spec, confirms=False))) for r, (vm, spec) in parts]
        self.deadline = deadline
        self.clock = parts[0][0].state.clock
        self.asked = self.clock.wall()
        self.jobs_item = len(places)
        self.first = 0
        """The item to wait for in the next round."""
        self.waited = [0.0] * len(places)
        self.job_wait = JOB_WAIT
        self.places: dict[int, Held[R]] = {}
        self.jobs: list[Held[R]] = []
        self.limited: Limited | None = None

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
            if self.time_left() and not (yield from self.may_keep_places(item)):
                self.first = item
                return False
            yield from self.wait_for(item)
        return True

    def wait_for(self, item: int) -> Plan[R, None]:
        """Take an item, waiting until the deadline."""
        now = self.clock.monotonic()
        if item == self.jobs_item:
            self.jobs = yield from begin_many(self.parts, now, self.time_left())
            return
        runner, key, spec = self.place_request(item)
        yield runner, begin.begin(runner.state, key, spec, self.time_left())
        self.waited[item] += max(MIN_WAIT, self.clock.monotonic() - now)

    def try_take(self, item: int) -> Plan[R, bool]:
        """Take a place if it is free, or the jobs after a short wait. Return whether it worked."""
        try:
            if item != self.jobs_item:
                runner, key, spec = self.place_request(item)
                return (yield runner, begin.begin_now(runner.state, key, spec)) is not None
            wait, self.job_wait = min(self.job_wait, self.time_left()), 2 * self.job_wait
            brief = wait < self.time_left()
            parts = [(r, Part(vm, replace(spec, brief=brief))) for r, (vm, spec) in self.parts]
            self.jobs = yield from begin_many(parts, self.clock.monotonic(), wait)
        except _RETRIED:
            if not self.time_left():
                raise
            return False
        return True

    def place_request(self, item: int) -> tuple[R, str, JobSpec]:
        """Return the runner, the key and the specification for a request for a place."""
        runner, (key, spec) = self.wanted[item]

        def on_granted(place: HeldJob) -> None:
            self.places[item] = runner, place

        # The first request joins the end of the queue, whatever the clocks of the others say.
        asked = self.asked if any(self.waited) else None
        return runner, key, replace(spec, on_granted=on_granted, asked=asked)

    def is_scarce(self, item: int) -> bool:
        return item != self.jobs_item and self.waited[item] >= SCARCE_AFTER

    def may_keep_places(self, item: int) -> Plan[R, bool]:
        """Return whether the request may wait for ``item`` with the places that it holds."""
        if self.jobs or not self.is_scarce(item):
            return False
        if not all(other < item and self.is_scarce(other) for other in self.places):
            return False
        runner, (key, _) = self.wanted[item]
        is_oldest: bool = yield runner, _is_oldest(runner.state, key, self.asked)
        return is_oldest

    def bind(self) -> Plan[R, bool]:
        """Link the jobs and their places. Return False if one of them was lost in the meantime."""
        places = [self.places[item] for item in sorted(self.places)]
        async_jobs = [(runner, job) for runner, job in self.jobs if job.is_async]
        names = tuple(public_name(place.vm) for _, place in places)
        limited = Limited(names, bound=bool(async_jobs), beginning=True)
        for runner, job in self.jobs:
            limited.add_job(runner.state, job)
        for runner, place in places:
            limited.add_place(runner.state, place)
        self.limited = limited  # only now, so that `release` finds all places
        ids = tuple((job.vm, job.ticket.id) for _, job in async_jobs)
        try:
            for runner, place in places if ids else ():
                change = partial(bind, ticket_id=place.ticket.id, jobs=ids)
                yield runner, _change(runner.state, place, change, self.deadline)
            for runner, job in async_jobs:
                # `distjob run` begins a job that may orphan together with a twin that may not.
                joint = any(
                    not (job.may_orphan and other.is_async and not other.may_orphan)
                    for _, other in self.jobs
                    if other is not job
                )
                binding = Binding(job.ticket.id, names, joint=joint)
                change = partial(bind_job, binding=binding)
                yield runner, _change(runner.state, job, change, self.deadline)
            for runner, job in self.jobs:
                lease.require_held(runner.state, job)
        except (LeaseLost, NotOwner):  # the loss of the jobs has already released a place
            if self.time_left():
                return False
            for runner, job in self.jobs:
                lease.require_held(runner.state, job)
            raise
        limited.beginning = False
        return True

    def release(self) -> Plan[R, None]:
        """End the jobs, and then release the places."""
        if self.limited is not None:
            self.limited.running.clear()  # so that the callback loop leaves the places alone
            for runner, job in self.jobs:
                yield runner, _remove_if_orphaned(runner.state, job)
        jobs_ended = yield from roll_back(self.jobs)
        if self.limited is None:
            yield from roll_back([self.places[item] for item in sorted(self.places)])
        else:
            if jobs_ended and all(job.ended and job.session.alive for _, job in self.jobs):
                self.limited.unconfirmed.clear()
            runner = self.jobs[0][0]
            yield runner, release_places(runner.state, self.limited)
        self.jobs, self.places, self.limited = [], {}, None

    def drop_places(self) -> None:
        """Have the places released in the background. Like a finalizer, this takes no lock."""
        for runner, place in self.places.values():
            if runner.state.drop(place):
                runner.state.outbox.callback_wakeup.set()

    def time_left(self) -> float:
        return max(0.0, self.deadline - self.clock.monotonic())

    def failure_note(self, started_at: float) -> str:
        """Describe the whole request, for a note on the error about one of its items."""
        vms = ", ".join(repr(part.vm) for _, part in self.parts)
        names = ", ".join(repr(public_name(part.vm)) for _, part in self.wanted)
        elapsed = self.clock.monotonic() - started_at
        return (
            f"the request for VM {vms} with places in {names} failed after {elapsed:.1f} s;"
            " none of them is held"
        )


def _remove_if_orphaned(state: ClientState, job: HeldJob) -> Op[None]:
    """End a job that its caller never got, even if the loss of its session makes it an orphan."""
    yield from ()  # a generator without effects, which the driver runs atomically
    if job.may_orphan:
        lease.end_later(state, job)
        state.schedule_cleanup(job.vm, job.ticket.id, may_orphan=True)


def _is_oldest(state: ClientState, key: str, asked: float) -> Op[bool]:
    """Return whether a request made at ``asked`` would be the first waiter of a resource."""
    state.set_deadline(state.clock.monotonic() + GRACE)
    try:
        queue = (yield from read_record(state, key)).record.queue
    except BackendUnavailable:
        return False
    return all(ticket.asked >= round(asked, 3) for ticket in queue)


def _change(
    state: ClientState, held: HeldJob, change: Callable[[JobRecord], JobRecord], deadline: float
) -> Op[None]:
    """Change the record of a held job or place. Raises as `async_job.update_job`."""
    lease.require_held(state, held)
    deadline = min(max(deadline, state.clock.monotonic() + GRACE), held.session.deadline)
    state.set_deadline(deadline + GRACE)
    try:
        update = yield from update_record(
            state, held.session, held.vm, lambda record: (change(record), None), deadline=deadline
        )
    except SessionEnded:
        yield from lose_session(state, held.session, ENDED_BY_STORE)
    else:
        if not update.snapshot.record.owned(held.ticket.id):
            state.holdings.mark_missing(held)
    lease.require_held(state, held)


def adopt(state: ClientState, vm: str, spec: JobSpec) -> Op[HeldJob]:
    """Become the owner of an async job that has none, and of its places.

    A place that an operator has evicted is not taken again. Places that are also for other jobs
    keep their owner, if any, and stay taken. After an error, the job is detached again.
    """
    job = yield from begin.adopt(state, vm, spec)
    if job.binding is None:
        return job
    binding = job.binding
    limited = Limited(binding.resources, bound=True)
    # The place keeps its terms. Those given here only name the request in messages.
    terms = encode_terms(Terms(shared=True), {})
    place_spec = JobSpec(spec.api, more=terms, adopts=True, bound_to=(vm, binding.job), for_job=job)

    def adopt_place(shard: ClientState, name: str) -> Op[None]:
        on_granted = partial(limited.add_place, shard)
        request = replace(place_spec, on_granted=on_granted)
        with suppress(WrongJob):
            yield from begin.adopt(shard, RESOURCES.key_of(name), request)

    try:
        limited.add_job(state, job)
        for name in () if binding.joint else binding.resources:
            yield from on_shard(state, name, partial(adopt_place, name=name))
        lease.require_held(state, job)
    except BaseException:
        lease.end_later(state, job)
        # If the job was lost, the callback loop may have released the places before the last one
        # was added. Have it do so again.
        limited.running.add(job)
        limited.review()
        raise
    return job
