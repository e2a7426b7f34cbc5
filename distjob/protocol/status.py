"""Read-only queries: the jobs on a VM, and whether their sessions are alive."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter

import msgspec

from distjob.errors import RecordError
from distjob.protocol.effects import Op, Read, Remaining, Scan, Wait, perform
from distjob.protocol.state import SWEEPER, ClientState, Snapshot
from distjob.protocol.update import interrupt_if_needed, with_retries
from distjob.rules.codec import decode
from distjob.rules.jobs import AsyncJob, Mask, OnOwnerLoss, Slot
from distjob.rules.labels import EXCLUSIVE, NO_LABELS, decode_labels
from distjob.rules.messages import job_name
from distjob.rules.progress_time import progress_time
from distjob.rules.reserved import is_reserved
from distjob.rules.ticket import AbortRequest, AsyncHolder, Holder, Left, Progress, Ticket
from distjob.store import ABSENT, Entry, Unreadable, Versioned

PAGE = 200
"""Records to process between two sleeps. A page takes a few milliseconds."""
PAGE_PAUSE = 0.001
"""Seconds to sleep between two pages.

Without the sleep, a thread that waits for the GIL hardly ever gets it (CPython issue 52194). That
would delay the thread of kazoo (the ZooKeeper client) that delivers the reply to a session renewal.
"""


class JobStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A job that is held, or a request that waits in the queue."""

    job: str
    """The job's type, such as ``modify``, ``agent query``, ``async migration out`` or ``nested step
    of backup``.
    """
    slot: Slot | None
    """The slot that the job holds; None for a waiter."""
    token: int
    """The fencing token of the grant; 0 for a waiter."""
    api: str
    """The description that was passed as ``api`` to the begin."""
    controller: str
    """The name of the controller that holds or requests the job."""
    host: str
    """The controller's host name."""
    pid: int
    """The controller's process id."""
    session: str
    """The id of the controller's session."""
    seconds: float
    """Seconds since the grant, or since the request for a waiter. Subject to wall-clock skew."""
    alive: bool
    """Whether the session is alive. If not, the next request for the VM removes the job."""
    ticket: str
    """The id of the request. Pass it to `Client.evict` or `Client.abort` to select this job."""
    phase: str = ""
    """Async jobs only: the phase that the owner has set."""
    progress: Progress | None = None
    """Async jobs only: the progress that the owner has last reported."""
    abort: AbortRequest | None = None
    """Async jobs only: the request to abort the job, if there is one."""
    on_owner_loss: OnOwnerLoss | None = None
    """Async jobs only: what happens to the job when its owner's session ends."""
    left: Left | None = None
    """Async jobs only: why the job has no owner (detached or orphaned); None if it has one.

    If this is set, ``alive`` is False and the job stays until it is adopted or discarded.
    """
    waits_for: tuple[str, ...] = ()
    """Waiters only: the tickets of the holders that block the request."""
    labels: Mapping[str, str] = NO_LABELS
    """The labels that were passed to the begin, as a read-only dict."""
    progress_seconds: float | None = None
    """Seconds since the progress last changed; None if unknown. Subject to wall-clock skew."""

    @property
    def on_hold(self) -> bool:
        """Whether this is a manual hold (``distjob hold``), which has no owner on purpose."""
        return (
            self.job == f"async {AsyncJob.MAINTENANCE}"
            and self.left is Left.DETACHED
            and EXCLUSIVE not in self.labels
        )

    @property
    def needs_owner(self) -> bool:
        """Whether this async job is detached or orphaned, and is not a manual hold."""
        return self.left is not None and not self.on_hold


class VMStatus(msgspec.Struct, frozen=True, kw_only=True):
    """All jobs of one VM at one version of its record."""

    vm: str
    """The VM's name."""
    version: int
    """The record's version, which rises with each change; 0 if the record is unreadable."""
    holders: tuple[JobStatus, ...]
    """One entry for each occupied slot. A job with the sync and the agent slot appears twice."""
    waiters: tuple[JobStatus, ...]
    """The queue, oldest first."""
    mask: Mask | None
    """The sync job types that the running async job allows; None if there is no async job."""
    unreadable: str = ""
    """If the record is unreadable, the reason and what to do. Its jobs are then unknown."""

    @property
    def idle(self) -> bool:
        """Whether the VM has no holders and no waiters. False if the record is unreadable."""
        return not (self.holders or self.waiters or self.unreadable)

    @property
    def long(self) -> JobStatus | None:
        """The async job, with or without an owner; None if there is none."""
        return next((job for job in self.holders if job.slot is Slot.ASYNC), None)


def status(state: ClientState, vm: str) -> Op[VMStatus]:
    """Return the status of one VM. Raises `BackendUnavailable`, `RecordError` or `ClientClosed`."""

    def read() -> Op[VMStatus]:
        state.check_open()
        value = yield from perform(Read(vm))
        return (yield from _build_statuses(state, [(vm, value)]))[0]

    result = yield from with_retries(state, read)
    if result.unreadable:
        raise RecordError(result.unreadable)
    return result


def statuses(state: ClientState) -> Op[list[VMStatus]]:
    """Return the status of every VM that is not idle, sorted by name. Raises as `scan_statuses`."""
    return [result for result in (yield from scan_statuses(state)) if not result.idle]


def orphans(state: ClientState) -> Op[list[VMStatus]]:
    """Return the status of every VM whose async job needs an owner. Raises as `scan_statuses`."""
    results = yield from statuses(state)
    return [result for result in results if any(job.needs_owner for job in result.holders)]


def scan_statuses(state: ClientState) -> Op[list[VMStatus]]:
    """Return the status of every VM that has a record, sorted by name.

    This includes unreadable records, and idle VMs whose record contains only eviction notices.

    Raises:
        BackendUnavailable: The store is unreachable.
        ClientClosed: The client was closed.
        RecordError: The store as a whole is damaged, not just the record of one VM.
    """

    def read() -> Op[list[VMStatus]]:
        state.check_open()
        entries = yield from perform(Scan())
        jobs = [entry for entry in entries if entry[0] == SWEEPER or not is_reserved(entry[0])]
        return (yield from _build_statuses(state, jobs))

    results = yield from with_retries(state, read)
    # `SWEEPER` is not a real VM: its job elects the client that cleans up after expired sessions.
    return sorted((result for result in results if result.vm != SWEEPER), key=attrgetter("vm"))


def decode_snapshot(vm: str, stored: Versioned | Unreadable) -> Snapshot:
    """Decode the value that a scan has returned for ``vm``. Raises `RecordError`."""
    if isinstance(stored, Unreadable):
        raise RecordError(stored.why)
    return Snapshot(stored.version, decode(vm, stored.version, stored.value))


def unreadable_status(vm: str, error: RecordError) -> VMStatus:
    """Return the status of a VM whose record could not be decoded."""
    return VMStatus(vm=vm, version=ABSENT, holders=(), waiters=(), mask=None, unreadable=str(error))


def _build_statuses(state: ClientState, entries: Sequence[Entry]) -> Op[list[VMStatus]]:
    """Decode the records, ask which of their sessions are alive, and return unsorted statuses."""
    snapshots: list[tuple[str, Snapshot]] = []
    results: list[VMStatus] = []
    for index, (vm, stored) in enumerate(entries):
        if index % PAGE == PAGE - 1:
            yield from perform(Wait(PAGE_PAUSE))
        try:
            snapshot = decode_snapshot(vm, stored)
        except RecordError as error:
            results.append(unreadable_status(vm, error))
            continue
        snapshots.append((vm, snapshot))
        if snapshot.version > state.cache.stale_up_to.get(vm, ABSENT):  # else it may be stale
            state.reconcile(vm, snapshot.record)  # clean up our tickets that no caller owns
    yield from interrupt_if_needed(state)
    sessions = frozenset[str]().union(*(snapshot.record.sessions() for _, snapshot in snapshots))
    remaining = (yield from perform(Remaining(sessions))) if sessions else {}
    alive = {session for session, seconds in remaining.items() if seconds > 0}
    wall = state.clock.wall()
    for vm, snapshot in snapshots:
        if len(results) % PAGE == PAGE - 1:
            yield from perform(Wait(PAGE_PAUSE))
        results.append(_status(vm, snapshot, alive, wall))
    return results


def job_status(holder: Holder, slot: Slot, wall: float, *, alive: bool) -> JobStatus:
    """Return the status of a holder at the wall-clock time ``wall``."""
    status = _ticket_status(holder.ticket, holder.since, wall, alive=alive)
    status = msgspec.structs.replace(status, slot=slot, token=holder.token)
    if not isinstance(holder, AsyncHolder):
        return status
    # Why the job has no owner. The record may not show yet that the owner's session has ended.
    left = holder.owner_gone or (Left.ORPHANED if holder.outlives and not alive else None)
    changed = progress_time(holder)
    return msgspec.structs.replace(
        status,
        alive=alive and not left,
        phase=holder.phase,
        progress=holder.progress,
        progress_seconds=None if changed is None else max(0.0, wall - changed),
        abort=holder.abort,
        on_owner_loss=holder.ticket.on_owner_loss,
        left=left,
    )


def waiter_status(
    ticket: Ticket, wall: float, *, alive: bool, waits_for: tuple[str, ...] = ()
) -> JobStatus:
    """Return the status of a waiter at the wall-clock time ``wall``."""
    status = _ticket_status(ticket, ticket.asked, wall, alive=alive)
    return msgspec.structs.replace(status, waits_for=waits_for)


def _ticket_status(ticket: Ticket, since: float, wall: float, *, alive: bool) -> JobStatus:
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
        labels=decode_labels(ticket.more),
    )


def _status(vm: str, snapshot: Snapshot, alive: set[str], wall: float) -> VMStatus:
    record = snapshot.record
    return VMStatus(
        vm=vm,
        version=int(snapshot.version),  # a backend may use a subclass of int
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
