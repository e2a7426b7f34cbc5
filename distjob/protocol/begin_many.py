"""Begin and end several jobs, of a VM each: one at a time, in one order for all, all or none.

It decides the order, which keeps requests that cross from waiting for each other in a circle; what
is asked for again; what is given back. VMs may be in several stores, each with a client of its own:
so a plan yields which client is to run which operation next, and is told how that came out.

The order does not cover steps. A step needs its VM's sync slot, and its caller may already hold
async jobs on later VMs. So a plan that holds a sync slot during an async job waits for other VMs
only until `MAX_STEP_DELAY` has passed. Then it ends that job, waits for the busy VM, and requests
the job again, this time without waiting, because it now holds a later VM.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Generator, Sequence
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar

from distjob.errors import BackendUnavailable, DistjobError, JobTimeout, LeaseLost, OutcomeUnknown
from distjob.protocol import begin as beginning
from distjob.protocol import lease as holding
from distjob.protocol.begin import JobSpec
from distjob.protocol.effects import Op
from distjob.protocol.state import ClientState, HeldJob
from distjob.protocol.withdraw import abandon_now
from distjob.rules.jobs import Slot


class Runs(Protocol):
    """What runs the operations of one client."""

    state: ClientState


R = TypeVar("R", bound=Runs)
T = TypeVar("T")

Plan: TypeAlias = Generator[tuple[R, Op[Any]], Any, T]
"""Yields an operation and who is to run it; is sent its result, or thrown its error."""
Held: TypeAlias = tuple[R, HeldJob]

MAX_STEP_DELAY = 0.5
"""Seconds for which a waiting plan keeps a sync slot that a step may need.

With 0, plans that contend for the same VMs would keep exchanging their jobs and never hold all.
"""


class Part(NamedTuple):
    """One of the jobs that are asked for."""

    vm: str
    spec: JobSpec

    def with_on_granted(self, take: Callable[[HeldJob], None]) -> Part:
        """The same, for the lease whose ``take`` it is: what is granted is never without one."""
        return self._replace(spec=self.spec.with_on_granted(take))


def begin_many(
    parts: Sequence[tuple[R, Part]], started: float, wait: float, hold: float = math.inf
) -> Plan[R, list[Held[R]]]:
    """Begin all jobs, within ``wait`` seconds since ``started`` for them all; or none.

    ``hold``: seconds after which they are lost, counted from when all are held.

    ``parts``: one for each VM, in the order in which everybody begins them. A job that is lost
    before all are held is asked for again, and so is each that comes after it: whoever waits holds
    nothing that is later in the order.
    """
    held: dict[int, Held[R]] = {}  # by index in parts
    until = started + wait
    try:
        while len(held) < len(parts):
            index = next(index for index in range(len(parts)) if index not in held)
            vm = parts[index][1].vm
            yield from _begin_next(parts[index], index, held, until)
            if (lost := _first_lost(held)) is None:
                continue
            runner, job = held[lost]
            vm, error = job.vm, holding.not_held_error(job)
            if runner.state.clock.monotonic() >= until:
                raise error
            yield from _release(held, [index for index in held if index >= lost])
        for runner, job in held.values() if hold < math.inf else ():
            yield runner, _limiting(runner.state, job, hold)
    except GeneratorExit:  # nobody runs anything any more: the leases are dropped
        raise
    except BaseException as error:
        at_once = yield from _give_back(_in_order(held))
        if isinstance(error, DistjobError) and len(parts) > 1:
            seconds = parts[0][0].state.clock.monotonic() - started
            others = [job.vm for _, job in _in_order(held) if job.vm != vm]
            error.add_note(_note(vm, others, len(parts), seconds, at_once=at_once))
        raise
    return _in_order(held)


def _begin_next(
    part: tuple[R, Part], index: int, held: dict[int, Held[R]], until: float
) -> Plan[R, None]:
    """Begin the job at ``index`` and add it to ``held``; first end jobs that could deadlock."""
    runner, (vm, wish) = part

    def begin(deadline: float) -> Plan[R, None]:
        timeout = max(0.0, deadline - runner.state.clock.monotonic())
        held[index] = runner, (yield runner, beginning.begin(runner.state, vm, wish, timeout))

    keep_until = {
        other: -math.inf if other > index else job.granted_at + MAX_STEP_DELAY
        for other, (its_runner, job) in held.items()
        if other > index or _blocks_steps(its_runner.state, job)
    }
    deadline = min(keep_until.values(), default=until)
    if max(deadline, runner.state.clock.monotonic()) < until:
        try:
            return (yield from begin(deadline))
        except (JobTimeout, BackendUnavailable, OutcomeUnknown):
            pass  # the caller's deadline has not passed: the next request waits for it
        yield from _release(held, keep_until)
    return (yield from begin(until))


def _blocks_steps(state: ClientState, job: HeldJob) -> bool:
    """Return whether the job holds the sync slot of a VM that has an async job.

    No async job starts while the sync slot is held, so a result of False stays valid.
    """
    view = state.cache.snapshots.get(job.vm)
    return Slot.SYNC in job.fence.own and view is not None and view.record.async_ is not None


def _release(held: dict[int, Held[R]], indexes: Collection[int]) -> Plan[R, None]:
    """End the jobs at ``indexes`` and remove them from ``held``."""
    yield from _give_back([held[index] for index in sorted(indexes)])
    for index in indexes:  # last, so that an interrupted plan still ends them
        del held[index]


def _in_order(held: dict[int, Held[R]]) -> list[Held[R]]:
    return [held[index] for index in sorted(held)]


def end_many(held: Sequence[Held[R]]) -> Plan[R, None]:
    """End each that was not ended yet, the last first.

    An error keeps none of the others from its end, nor does a cancellation; of several errors the
    gravest is raised.
    """
    left = [(runner, job) for runner, job in held if not job.ended]
    if not left:
        raise holding.not_held_error(held[-1][1])
    errors: list[DistjobError] = []
    try:
        while left:
            runner, job = left[-1]
            try:
                yield runner, holding.end(runner.state, job)
            except DistjobError as error:
                errors.append(error)
            left.pop()
    except GeneratorExit:  # as in `begin_many`
        raise
    except BaseException:  # a cancelled end still ends
        yield from _give_back(left)
        raise
    if errors:
        gravest = min(errors, key=lambda error: not isinstance(error, LeaseLost))
        for other in errors:
            if other is not gravest:
                gravest.add_note(f"and also: {other}")
        raise gravest


def _first_lost(held: dict[int, Held[R]]) -> int | None:
    for number, (runner, job) in sorted(held.items()):
        if not job.is_valid(runner.state.clock.monotonic()):
            return number
    return None


def _give_back(held: Sequence[Held[R]]) -> Plan[R, bool]:
    """End what nobody has any more; False if a store did not answer, so that the hands do it."""
    for runner, job in held:  # at first, for a second Ctrl-C
        yield runner, _leaving(runner.state, job)
    silent: set[int] = set()
    for runner, job in reversed(held):
        if id(runner) not in silent and not (yield runner, _dropping(runner.state, job)):
            silent.add(id(runner))
    return not silent


def _limiting(state: ClientState, job: HeldJob, hold: float) -> Op[None]:
    yield from ()
    state.holdings.set_hold_limit(job, state.clock.monotonic() + hold)


def _leaving(state: ClientState, job: HeldJob) -> Op[None]:
    yield from ()
    holding.end_later(state, job)


def _dropping(state: ClientState, job: HeldJob) -> Op[bool]:
    """Take out now what was left to the hands; True if it is out."""
    if (job.vm, job.ticket.id) not in state.cleanup.pending:
        return True  # they have done it, or its session has ended
    return (
        yield from abandon_now(state, job.session, job.vm, job.ticket.id, outlives=job.may_orphan)
    )


def _note(vm: str, held: Sequence[str], count: int, seconds: float, *, at_once: bool) -> str:
    """What became of the others; the error itself says what became of ``vm``."""
    text = f"VM {vm!r} was one of {count} whose jobs were to be begun together, for {seconds:.1f} s"
    if not held:
        return f"{text}; none of the others was held"
    how = "was given back" if at_once else "is given back as soon as the store answers"
    return f"{text}; what was held of the others {how}: {', '.join(map(repr, held))}"
