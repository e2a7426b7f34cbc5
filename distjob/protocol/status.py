"""Looking without a job: what a VM's record says, and whether those in it live."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from distjob.errors import RecordError
from distjob.protocol.effects import Interrupt, Op, Read, Remaining, Scan, Wait, perform
from distjob.protocol.state import HOUSEKEEPING, SWEEPER, ClientState, Snapshot
from distjob.protocol.update import with_retries
from distjob.rules.codec import decode
from distjob.rules.jobs import Mask, OnOwnerLoss, Slot
from distjob.rules.messages import job_name
from distjob.rules.ticket import AbortRequest, AsyncHolder, Holder, Left, Progress, Ticket
from distjob.store import ABSENT, Entry, Unreadable, Versioned

PAGE = 200
"""Records that are read in one step: some milliseconds, so that an event loop gets to others."""
BREATH = 0.001
"""Seconds between two steps. Without them a thread that waits for the interpreter, as kazoo's does
with the answer to a renewal, hardly ever gets it (cpython issue 52194)."""


class JobStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A job that is held or waited for."""

    job: str
    """``modify``, ``agent query``, ``async migration out``, ``nested step of backup``, ..."""
    slot: Slot | None
    """The slot it holds; None while it waits."""
    token: int
    """The number of its grant; 0 while it waits."""
    api: str
    """What its owner is doing, as it said at the begin."""
    controller: str
    """The name of the controller that holds it or waits for it; it runs on ``host`` as ``pid``."""
    host: str
    pid: int
    session: str
    seconds: float
    """Since it was granted or, while it waits, asked for; by the wall clocks involved."""
    alive: bool
    """Whether its session lives. If not, the job blocks nobody: the next request removes it."""
    ticket: str
    """The id of its request. Pass it to `Client.evict` or `Client.abort`, to mean this very job."""
    phase: str = ""
    """Set by the owner of an async job. Other jobs have neither this nor the next four."""
    progress: Progress | None = None
    abort: AbortRequest | None = None
    """Somebody has asked it to stop."""
    on_owner_loss: OnOwnerLoss | None = None
    """What becomes of it when its owner's session ends."""
    left: Left | None = None
    """It has no owner: it was detached, or is an orphan. Then ``alive`` is False."""
    waits_for: tuple[str, ...] = ()
    """While it waits: the tickets that hold what it needs."""


class VMStatus(msgspec.Struct, frozen=True, kw_only=True):
    """All jobs of one VM at one version of its record."""

    vm: str
    version: int
    """The record's version, which rises with each change; 0 if the record can't be read."""
    holders: tuple[JobStatus, ...]
    """One for each slot that is taken: twice a job that has the sync and the agent slot."""
    waiters: tuple[JobStatus, ...]
    """Oldest first."""
    mask: Mask | None
    """The sync jobs that the running async job admits; None if none runs."""
    unreadable: str = ""
    """Why the record can't be read, and what to do: then nobody knows who holds or waits."""

    @property
    def idle(self) -> bool:
        """Whether nobody holds a job, or waits for one. False if the record can't be read."""
        return not (self.holders or self.waiters or self.unreadable)

    @property
    def long(self) -> JobStatus | None:
        """The async job, if one runs or was left."""
        return next((job for job in self.holders if job.slot is Slot.ASYNC), None)


def status(state: ClientState, vm: str) -> Op[VMStatus]:
    """Raises BackendUnavailable, RecordError, ClientClosed."""

    def read() -> Op[VMStatus]:
        state.check_open()
        value = yield from perform(Read(vm))
        return (yield from _judge(state, [(vm, value)]))[0]

    found = yield from with_retries(state, read)
    if found.unreadable:
        raise RecordError(found.unreadable)
    return found


def statuses(state: ClientState) -> Op[list[VMStatus]]:
    """The status of every VM that is not idle, by name. Raises as `recorded`."""
    return [vm for vm in (yield from scan_statuses(state)) if not vm.idle]


def scan_statuses(state: ClientState) -> Op[list[VMStatus]]:
    """The status of every VM with a record, by name, `VMStatus.unreadable` ones among them.

    A VM is idle whose record only tells somebody of an eviction. Raises BackendUnavailable,
    ClientClosed; RecordError if it is the store that is damaged, and not the record of one VM.
    """

    def read() -> Op[list[VMStatus]]:
        state.check_open()
        return (yield from _judge(state, (yield from perform(Scan()))))

    found = yield from with_retries(state, read)
    return sorted((vm for vm in found if vm.vm != SWEEPER), key=lambda vm: vm.vm)


def orphans(state: ClientState) -> Op[list[VMStatus]]:
    """The status of every VM whose async job has no owner. Raises as `recorded`."""
    found = yield from statuses(state)
    return [vm for vm in found if vm.long is not None and vm.long.left]


def decode_snapshot(vm: str, found: Versioned | Unreadable) -> Snapshot:
    """The record in what a scan has ``found`` for ``vm``. Raises RecordError."""
    if isinstance(found, Unreadable):
        raise RecordError(found.why)
    return Snapshot(found.version, decode(vm, found.version, found.value))


def unreadable_status(vm: str, error: RecordError) -> VMStatus:
    """The status of a VM whose record was refused by ``error``."""
    return VMStatus(vm=vm, version=ABSENT, holders=(), waiters=(), mask=None, unreadable=str(error))


def _judge(state: ClientState, values: Sequence[Entry]) -> Op[list[VMStatus]]:
    """The status of each of them, in any order."""
    views: list[tuple[str, Snapshot]] = []
    judged: list[VMStatus] = []
    for number, (vm, value) in enumerate(values):
        if number % PAGE == PAGE - 1:
            yield from perform(Wait(BREATH))
        try:
            view = decode_snapshot(vm, value)
        except RecordError as error:
            judged.append(unreadable_status(vm, error))
            continue
        views.append((vm, view))
        if view.version > state.cache.stale_up_to.get(
            vm, ABSENT
        ):  # else it may be older than what is known
            state.reconcile(vm, view.record)
    if state.cleanup.interrupt_needed and state.waiting.receiver is HOUSEKEEPING:
        state.cleanup.interrupt_needed = False
        yield from perform(Interrupt())
    sessions = frozenset[str]().union(*(view.record.sessions() for _, view in views))
    remaining = (yield from perform(Remaining(sessions))) if sessions else {}
    alive = {session for session, seconds in remaining.items() if seconds > 0}
    wall = state.clock.wall()
    for vm, view in views:
        if len(judged) % PAGE == PAGE - 1:
            yield from perform(Wait(BREATH))
        judged.append(_status(vm, view, alive, wall))
    return judged


def job_status(holder: Holder, slot: Slot, wall: float, *, alive: bool) -> JobStatus:
    """Of a job that is held."""
    status = _of(holder.ticket, holder.since, wall, alive=alive)
    status = msgspec.structs.replace(status, slot=slot, token=holder.token)
    if not isinstance(holder, AsyncHolder):
        return status
    gone = holder.owner_gone or (Left.ORPHANED if holder.outlives and not alive else None)
    return msgspec.structs.replace(
        status,
        alive=alive and not gone,
        phase=holder.phase,
        progress=holder.progress,
        abort=holder.abort,
        on_owner_loss=holder.ticket.on_owner_loss,
        left=gone,
    )


def waiter_status(
    ticket: Ticket, wall: float, *, alive: bool, waits_for: tuple[str, ...] = ()
) -> JobStatus:
    """Of one that waits."""
    status = _of(ticket, ticket.asked, wall, alive=alive)
    return msgspec.structs.replace(status, waits_for=waits_for)


def _of(ticket: Ticket, since: float, wall: float, *, alive: bool) -> JobStatus:
    return JobStatus(
        job=job_name(ticket),
        slot=None,
        token=0,
        api=ticket.api,
        controller=ticket.owner.controller,
        host=ticket.owner.host,
        pid=ticket.owner.pid,
        session=ticket.session,
        seconds=max(0.0, wall - since),
        alive=alive,
        ticket=ticket.id,
    )


def _status(vm: str, view: Snapshot, alive: set[str], wall: float) -> VMStatus:
    record = view.record
    return VMStatus(
        vm=vm,
        version=int(view.version),  # whatever it carries besides
        holders=tuple(
            job_status(holder, slot, wall, alive=holder.ticket.session in alive)
            for slot, holder in record.holders()
        ),
        waiters=tuple(
            waiter_status(
                ticket,
                wall,
                alive=ticket.session in alive,
                waits_for=tuple(holder.ticket.id for _, holder in record.blockers(ticket)),
            )
            for ticket in record.queue
        ),
        mask=record.async_.mask if record.async_ else None,
    )
