"""The arguments of both clients' calls, checked, and made into what the protocol is asked for.

Raises BadRequest, naming the VM, before anything is sent. Runs nothing: see the drivers.
"""

from __future__ import annotations

import math
import os
import socket
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from inspect import iscoroutinefunction

from msgspec.structs import replace

from distjob import clock
from distjob.enum_arguments import parse_enum
from distjob.errors import BadRequest
from distjob.hooks import Hook
from distjob.protocol import admin
from distjob.protocol import begin as beginning
from distjob.protocol.begin import JobSpec
from distjob.protocol.begin_many import Part
from distjob.protocol.effects import Op, Signal
from distjob.protocol.state import ClientState, HeldJob
from distjob.protocol.status import JobStatus
from distjob.rules.jobs import AgentJob, AsyncJob, Job, Mask, OnOwnerLoss, mask_of
from distjob.rules.ticket import Owner, Progress
from distjob.store import Guarantees
from distjob.validation import Seconds, check_hold, check_label, check_ttl, check_vm, check_wait


def controller(
    guarantees: Guarantees,
    signal: Callable[[], Signal],
    bell: Callable[[], Signal],
    *,
    name: str,
    ttl: float,
    wait: float,
    max_queued: int,
    hooked: bool,
) -> ClientState:
    """The state of a client of this process, its arguments checked. Raises BadRequest."""
    if max_queued < 0:
        raise BadRequest(f"max_queued is {max_queued}: 0 (no limit) or more is right")
    host = socket.gethostname()
    return ClientState(
        Owner(check_label("a controller's name", name or host), host, os.getpid()),
        ttl=check_ttl(ttl),
        wait=check_wait(wait),
        max_queued=max_queued,
        pushed=guarantees.wakes == "push",
        pauses=guarantees.pauses,
        clock=clock,
        signal=signal,
        callback_signal=bell,
        has_hooks=hooked,
        reports_ends=guarantees.ends == "told",
        max_record_size=guarantees.largest_value or math.inf,
    )


def check_callback(what: str, callback: object) -> None:
    """Refuse now what could not be called, or would not run, on the day on which it is needed.

    ``what`` it is, for the error. Raises BadRequest.
    """
    if not callable(callback):
        told = f"not {type(callback).__name__}: was it called where it is passed?"
    elif iscoroutinefunction(callback):
        told = "not one that must be awaited, which nobody would do: start a task in it"
    else:
        return
    raise BadRequest(f"{what} is a function, {told}")


def hooks_of(hooks: Iterable[Hook]) -> tuple[Hook, ...]:
    """All of them, checked. Raises BadRequest."""
    if not isinstance(hooks, Iterable):
        raise BadRequest("hooks are several, as in hooks=[Metrics()]")
    for hook in (several := tuple(hooks)):
        check_callback("a hook", hook)
        if isinstance(hook, type):
            raise BadRequest(f"a hook is one {hook.__name__}(...), not the class itself")
    return several


# -- operations -----------------------------------------------------------------------------------


def begin(
    state: ClientState, vm: str, wish: JobSpec, wait: Seconds | None, hold: Seconds | None
) -> Op[HeldJob]:
    """Begin, waiting ``wait`` seconds or the client's default: it is never refused as busy."""
    return beginning.begin(state, check_vm(vm), _held(wish, hold), _patience(state, wait))


def begin_now(
    state: ClientState, vm: str, wish: JobSpec, hold: Seconds | None
) -> Op[HeldJob | None]:
    """Begin without waiting; None if it is busy."""
    return beginning.begin_now(state, check_vm(vm), _held(wish, hold))


def _held(wish: JobSpec, hold: Seconds | None) -> JobSpec:
    return wish if hold is None else replace(wish, hold=check_hold(hold))


def adopt(state: ClientState, vm: str, wish: JobSpec) -> Op[HeldJob]:
    """Become the owner of an async job that was left."""
    return beginning.adopt(state, check_vm(vm), wish)


def abort(state: ClientState, vm: str, reason: str, ticket: str | None) -> Op[JobStatus]:
    """Ask the async job to stop."""
    why = check_label("a reason", reason)
    return admin.abort(state, check_vm(vm), why, _meant(vm, ticket))


def discard(state: ClientState, vm: str, ticket: str | None) -> Op[JobStatus]:
    """End the async job, if it has no owner."""
    return admin.discard(state, check_vm(vm), _meant(vm, ticket))


def evict(state: ClientState, vm: str, tickets: Iterable[str], reason: str) -> Op[list[JobStatus]]:
    """Evict jobs."""
    named, why = _tickets(vm, tickets), check_label("a reason", reason)
    return admin.evict(state, check_vm(vm), named, why)


def _patience(state: ClientState, wait: Seconds | None) -> float:
    return state.wait if wait is None else check_wait(wait)


# -- what is asked for ----------------------------------------------------------------------------


def sync(vm: str, job: object, agent: object, api: str) -> JobSpec:
    kind = parse_enum(Job, job, vm)
    both = None if agent is None else parse_enum(AgentJob, agent, vm)
    return JobSpec(_label(api or kind), job=kind, agent=both)


def agent(vm: str, job: object, api: str) -> JobSpec:
    kind = parse_enum(AgentJob, job, vm)
    return JobSpec(_label(api or kind), agent=kind)


def long(
    vm: str, kind: object, lets_in: Iterable[object] | None, on_owner_loss: object, api: str
) -> JobSpec:
    kind = parse_enum(AsyncJob, kind, vm)
    policy = parse_enum(OnOwnerLoss, on_owner_loss, vm)
    jobs = None if lets_in is None else mask(vm, lets_in)
    return JobSpec(_label(api or kind), job=Job.ASYNC, kind=kind, mask=jobs, on_owner_loss=policy)


def heir(vm: str, kind: object, ticket: str | None, api: str) -> JobSpec:
    kind, last = parse_enum(AsyncJob, kind, vm), _meant(vm, ticket)
    return JobSpec(_label(api or kind), job=Job.ASYNC, kind=kind, adopts=True, last_ticket=last)


def any_job(vm: str, job: object, api: str) -> JobSpec:
    """What `begin_many` is told of one VM."""
    match job:
        case AgentJob():
            return agent(vm, job, api)
        case (plain, of_the_agent):
            return sync(vm, plain, of_the_agent, api)
        case AsyncJob():
            return long(vm, job, None, OnOwnerLoss.RELEASE, api)
        case str() if not isinstance(job, Enum) and job in {*AsyncJob}:
            return long(vm, job, None, OnOwnerLoss.RELEASE, api)
    return sync(vm, job, None, api)


def many(jobs: Mapping[str, object], api: str) -> list[Part]:
    """What is asked for together, in the order in which everybody begins it: of the VMs' names."""
    if not isinstance(jobs, Mapping):
        raise BadRequest(f"begin_many takes {{vm: job, ...}}, not {type(jobs).__name__}")
    if not jobs:
        raise BadRequest("begin_many was given no VM, so that nothing would be held")
    return [Part(vm, any_job(vm, jobs[vm], api)) for vm in sorted(map(check_vm, jobs))]


def step(held: HeldJob, api: str) -> JobSpec:
    kind, parent = held.ticket.kind, held.ticket.id
    label = _label(api or f"{kind} step")
    return JobSpec(
        label, job=Job.ASYNC_NESTED, kind=kind, parent=parent, hold_until=held.hold_until
    )


def mask(vm: str, jobs: Iterable[object]) -> Mask:
    if isinstance(jobs, str):
        raise BadRequest(f"VM {vm!r}: a mask is several jobs, as in mask=[{jobs!r}]")
    return mask_of(parse_enum(Job, job, vm) for job in jobs)


def phase(name: str) -> str:
    return check_label("a phase", name)


def progress(vm: str, done: float, total: float | None, unit: str) -> Progress:
    for value in (done, 0.0 if total is None else total):
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise BadRequest(f"VM {vm!r}: progress is numbers, not {type(value).__name__}")
        if not 0 <= value < math.inf:
            raise BadRequest(f"VM {vm!r}: progress is finite numbers of 0 or more")
    return Progress(
        float(done), None if total is None else float(total), check_label("a unit", unit)
    )


def _tickets(vm: str, ids: Iterable[str]) -> tuple[str, ...]:
    if isinstance(ids, str) or not (named := tuple(ids)):
        raise BadRequest(f"VM {vm!r}: name the tickets to evict, as status() shows them")
    return tuple(_ticket(vm, one) for one in named)


def _meant(vm: str, ticket: str | None) -> str:
    """The ticket of the async job that is meant; empty: whichever runs."""
    return "" if ticket is None else _ticket(vm, ticket)


def _ticket(vm: str, ticket: object) -> str:
    if isinstance(ticket, str) and ticket:
        return ticket
    raise BadRequest(f"VM {vm!r}: a ticket is a str, as status() shows it, not {ticket!r}")


def _label(api: str) -> str:
    return check_label("api", api)
