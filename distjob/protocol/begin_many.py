"""Begin and end one job on each of several VMs, all or none.

All clients acquire the jobs one at a time in the same global order, which prevents deadlocks. The
VMs may be in different stores, each with its own client state. So the functions here are *plans*:
generators that yield an operation together with the runner that must run it, and receive its
result.

The order does not cover nested jobs. A nested job needs its VM's sync slot, and its caller may
already hold async jobs on later VMs. So a plan that holds a sync job on a VM with an async job
waits for other VMs only until `MAX_NESTED_DELAY` has passed. Then it ends the sync job, waits for
the busy VM, and requests the sync job again, this time without waiting, because it now holds a
later VM.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from typing import Any, Generic, NamedTuple, Protocol, TypeAlias, TypeVar

from msgspec.structs import replace

from distjob.errors import BackendUnavailable, DistjobError, JobTimeout, LeaseLost, OutcomeUnknown
from distjob.protocol import begin, lease
from distjob.protocol.async_job import detach_job
from distjob.protocol.effects import Op
from distjob.protocol.requests import Request
from distjob.protocol.state import ClientState, HeldJob
from distjob.protocol.withdraw import clean_up_now
from distjob.rules.jobs import Slot


class Runner(Protocol):
    """The driver object that runs the operations for one store."""

    state: ClientState


R = TypeVar("R", bound=Runner)
T = TypeVar("T")

Plan: TypeAlias = Generator[tuple[R, Op[Any]], Any, T]
"""Yields ``(runner, operation)``. The driver sends back the result or throws the error."""
Held: TypeAlias = tuple[R, HeldJob]

MAX_NESTED_DELAY = 0.5
"""Seconds for which a waiting plan keeps a sync slot that a nested job may need.

With 0, plans that contend for the same VMs would keep exchanging their jobs and never hold all.
"""
CHECKS_PER_BEGIN = 16
"""A plan looks for lost jobs after each begin, or with more jobs than this, less often."""


class Item(NamedTuple):
    """One request of a plan, with the name of the record that it is for."""

    name: str
    request: Request

    def with_on_granted(self, on_granted: Callable[[HeldJob], None]) -> Item:
        """Return a copy with this `Request.on_granted` callback."""
        return self._replace(request=self.request.with_on_granted(on_granted))


def begin_many(
    items: Sequence[tuple[R, Item]], started_at: float, wait: float, hold: float = math.inf
) -> Plan[R, list[Held[R]]]:
    """Begin all jobs and return them in order. After any error, none is held.

    If a job is lost before all are held, it is requested again, and so are all later ones: a plan
    must not wait while it holds a job that comes later in the order.

    Args:
        items: One request for each VM, in the global order.
        started_at: When the call started, on the local clock.
        wait: The timeout for all jobs together, in seconds from ``started_at``.
        hold: The longest time to hold the jobs, in seconds from the moment at which all are held.
    """
    deadline = started_at + wait
    jobs = _Jobs(with_abort_checks(items))
    held, unchecked = jobs.held, 0
    try:
        while jobs.missing:
            vm = items[jobs.missing[0]][1].name
            yield from jobs.begin_next(deadline)
            unchecked += 1
            if jobs.missing and len(held) > unchecked * CHECKS_PER_BEGIN:
                continue
            unchecked = 0
            if (lost := _first_lost(held)) is None:
                continue
            runner, job = held[lost]
            vm, error = job.key.name, lease.not_held_error(job)
            if runner.state.clock.monotonic() >= deadline:
                if job.evicted:  # raise JobEvicted instead if a job was aborted first
                    yield from roll_back(_in_order(held))
                    yield from check_aborts(jobs.items)
                raise error
            yield from jobs.release([index for index in held if index >= lost])
        for runner, job in held.values() if hold < math.inf else ():
            yield runner, set_hold_limit(runner.state, job, hold)
    except GeneratorExit:  # no more operations can run; the leases' finalizers end the jobs
        raise
    except BaseException as error:
        all_ended = yield from roll_back(_in_order(held))
        if isinstance(error, DistjobError) and len(items) > 1:
            elapsed = items[0][0].state.clock.monotonic() - started_at
            others = [job.key.name for _, job in _in_order(held) if job.key.name != vm]
            error.add_note(_rollback_note(vm, others, len(items), elapsed, all_ended=all_ended))
        raise
    return _in_order(held)


class _Jobs(Generic[R]):
    """The held and the missing jobs of one `begin_many`, each by its index in ``items``."""

    def __init__(self, items: Sequence[tuple[R, Item]]) -> None:
        self.items = items
        self.held: dict[int, Held[R]] = {}
        self.missing = list(range(len(items)))
        """A heap, so the first index is the next in the order."""
        self._blocking: dict[int, float] = {}
        """The time at which to give back each job that blocks nested jobs, oldest first."""

    def begin_next(self, deadline: float) -> Plan[R, None]:
        """Begin the first missing job.

        Held jobs that could cause a deadlock (those later in the order, and those that block nested
        jobs) are kept only if the new job is granted in time. Otherwise they are ended, and the
        wait continues until ``deadline``.
        """
        index = heapq.heappop(self.missing)
        runner, (vm, request) = self.items[index]
        if self.held:
            request = replace(request, continues=True)

        def begin_by(limit: float, request: Request) -> Plan[R, None]:
            timeout = max(0.0, limit - runner.state.clock.monotonic())
            job = yield runner, begin.begin(runner.state, vm, request, timeout)
            self.held[index] = runner, job
            if _blocks_nested_jobs(runner.state, job):
                self._blocking[index] = job.granted_at + MAX_NESTED_DELAY

        # All earlier jobs are held, so any further one is later, and must not be held in any wait.
        holds_later_jobs = len(self.held) > index
        oldest = next((self._blocking[other] for other in self._still_blocking()), deadline)
        release_at = -math.inf if holds_later_jobs else oldest
        if max(release_at, runner.state.clock.monotonic()) < deadline:
            try:
                return (yield from begin_by(release_at, replace(request, will_retry=True)))
            except (JobTimeout, BackendUnavailable, OutcomeUnknown):
                pass  # the caller's deadline has not passed: the request below waits until then
            later = [other for other in self.held if other > index]
            yield from self.release({*later, *self._still_blocking()})
        return (yield from begin_by(deadline, request))

    def _still_blocking(self) -> Iterator[int]:
        """Yield the jobs in `_blocking` whose VM's async job has not ended since."""
        for index in self._blocking:
            runner, job = self.held[index]
            if _blocks_nested_jobs(runner.state, job):
                yield index

    def release(self, indexes: Collection[int]) -> Plan[R, None]:
        """End the jobs at ``indexes``, which are then missing again. Raise if one was aborted."""
        yield from roll_back([self.held[index] for index in sorted(indexes)])
        for index in indexes:  # only now, so that an interrupted plan still finds and ends the jobs
            del self.held[index]
            self._blocking.pop(index, None)
            heapq.heappush(self.missing, index)
        yield from check_aborts([self.items[index] for index in sorted(indexes)])


def _blocks_nested_jobs(state: ClientState, job: HeldJob) -> bool:
    """Return whether the job holds the sync slot of a VM that has an async job.

    No async job starts while the sync slot is held, so a result of False stays valid.
    """
    holders = state.cache.last(job.key).record.holders()
    return Slot.SYNC in job.fence.own and any(slot is Slot.ASYNC for slot, _ in holders)


def with_abort_checks(items: Sequence[tuple[R, Item]]) -> list[tuple[R, Item]]:
    """Return the items of a call that may request its jobs more than once; see aborts.py."""
    return [(runner, Item(name, request.with_abort_check())) for runner, (name, request) in items]


def check_aborts(items: Sequence[tuple[R, Item]]) -> Plan[R, None]:
    """Raise `JobEvicted` if one of these jobs, which were given back, was asked to abort."""
    for runner, (_, request) in items:
        if request.abort_check is not None:
            yield runner, request.abort_check.run(runner.state, None)


def _in_order(held: dict[int, Held[R]]) -> list[Held[R]]:
    return [held[index] for index in sorted(held)]


def _first_lost(held: dict[int, Held[R]]) -> int | None:
    """Return the index of the first job that is no longer valid, or None."""
    for index, (runner, job) in sorted(held.items()):
        if not job.is_valid(runner.state.clock.monotonic()):
            return index
    return None


def end_many(held: Sequence[Held[R]], *, may_detach: bool = False) -> Plan[R, None]:
    """End all jobs that have not been ended yet, in reverse order.

    With ``may_detach``, the jobs with `HeldJob.detaches` are detached instead.

    An error or a cancellation does not stop the other jobs from ending. Of several errors, the
    first `LeaseLost` is raised, or else the first error, with the others as notes.
    """
    remaining = [(runner, job) for runner, job in held if not job.ended]
    if not remaining:
        raise lease.not_held_error(held[-1][1])
    errors: list[DistjobError] = []
    try:
        while remaining:
            runner, job = remaining[-1]
            release = detach_job if may_detach and job.detaches else lease.end
            try:
                yield runner, release(runner.state, job)
            except DistjobError as error:
                errors.append(error)
            remaining.pop()
    except GeneratorExit:  # no more operations can run; the leases' finalizers end the jobs
        raise
    except BaseException:  # a cancelled call still ends the jobs
        yield from roll_back(remaining, note="")
        raise
    if errors:
        main_error = min(errors, key=lambda error: not isinstance(error, LeaseLost))
        for other in errors:
            if other is not main_error:
                main_error.add_note(f"another job failed to end: {other}")
        raise main_error


def roll_back(
    held: Sequence[Held[R]], note: str = "it was given back before the call returned"
) -> Plan[R, bool]:
    """End the jobs. Return False if a store did not answer; background cleanup then ends them."""
    # Schedule all cleanups first, so that they still happen if a commit below is interrupted.
    for runner, job in held:
        yield runner, _end_later(runner.state, job, note)
    unreachable: set[int] = set()
    for runner, job in reversed(held):
        if id(runner) not in unreachable and not (yield runner, clean_up_now(runner.state, job)):
            unreachable.add(id(runner))
    return not unreachable


def set_hold_limit(state: ClientState, job: HeldJob, hold: float) -> Op[None]:
    """Make the job expire ``hold`` seconds from now."""
    yield from ()  # a generator without effects, which the driver runs atomically
    state.holdings.set_hold_limit(job, state.clock.monotonic() + hold)


def _end_later(state: ClientState, job: HeldJob, note: str) -> Op[None]:
    yield from ()  # a generator without effects, which the driver runs atomically
    job.end_note = note
    lease.end_later(state, job)


def _rollback_note(
    vm: str, others: Sequence[str], count: int, elapsed: float, *, all_ended: bool
) -> str:
    """Describe what happened to the jobs of the ``others``, for a note on the error of ``vm``."""
    text = f"VM {vm!r} was one of {count} in a request that failed after {elapsed:.1f} s"
    if not others:
        return f"{text}; none of the others was held"
    outcome = "was given back" if all_ended else "is given back as soon as the store responds"
    return f"{text}; each job already held {outcome}: {', '.join(map(repr, others))}"
