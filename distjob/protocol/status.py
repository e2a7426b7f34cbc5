"""Read-only queries: the holders and waiters of VMs and resources, and which of them are alive."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import cast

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
from distjob.rules.reserved import RESOURCES, is_reserved, public_name, without_key
from distjob.rules.resource import Place, is_place, terms_of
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


class PlaceStatus(JobStatus, frozen=True, kw_only=True):
    """A holder of a resource, or a request that waits for it.

    ``job`` is ``shared`` or ``exclusive``, and the ``slot`` of a holder is always the sync slot.
    ``left`` is set if the place has no owner, because its job is orphaned or detached.
    """

    shared: bool
    """Whether this is one place (True) or the whole resource (False)."""
    limit: int | None
    """The limit of this request; None if it has none, or is exclusive."""
    vms: tuple[str, ...] = ()
    """The VMs of the async jobs that keep the place taken even if its owner dies."""


class ResourceStatus(msgspec.Struct, frozen=True, kw_only=True):
    """All holders and waiters of one resource at one version of its record."""

    name: str
    """The resource's name."""
    version: int
    """The record's version, which rises with each change; 0 if the record is unreadable."""
    holders: tuple[PlaceStatus, ...]
    """The holders, oldest first."""
    waiters: tuple[PlaceStatus, ...]
    """The queue, oldest first."""
    limit: int | None
    """The limit in effect: the smallest of the holders and the first waiter, if any has one."""
    unreadable: str = ""
    """If the record is unreadable, the reason and what to do. Its holders are then unknown."""

    @property
    def idle(self) -> bool:
        """Whether there are no holders and no waiters. False if the record is unreadable."""
        return not (self.holders or self.waiters or self.unreadable)

    @property
    def exclusive(self) -> bool:
        """Whether one holder has the whole resource."""
        return any(not holder.shared for holder in self.holders)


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


def resource(state: ClientState, name: str) -> Op[ResourceStatus]:
    """Return the status of one resource. Raises as `status`."""
    return _resource_status((yield from status(state, RESOURCES.key_of(name))))


def resources(state: ClientState) -> Op[list[ResourceStatus]]:
    """Return the status of every resource that is not idle. Raises as `scan_statuses`."""
    results = yield from _scan(state, lambda key: RESOURCES.name_of(key) is not None)
    return _split(results)[1]


def overview(state: ClientState) -> Op[tuple[list[VMStatus], list[ResourceStatus]]]:
    """Return the results of `statuses` and `resources` from one scan."""
    return _split((yield from scan_records(state)))


def _split(results: list[VMStatus]) -> tuple[list[VMStatus], list[ResourceStatus]]:
    """Separate the VMs from the resources, and omit the idle ones."""
    busy = [result for result in results if not result.idle]
    found = [_resource_status(result) for result in busy if is_reserved(result.vm)]
    vms = [result for result in busy if not is_reserved(result.vm)]
    return vms, sorted(found, key=attrgetter("name"))


def _resource_status(status: VMStatus) -> ResourceStatus:
    """Convert the status of the reserved name under which a resource is stored."""
    holders = cast("tuple[PlaceStatus, ...]", status.holders)
    waiters = cast("tuple[PlaceStatus, ...]", status.waiters)
    return ResourceStatus(
        name=public_name(status.vm),
        version=status.version,
        holders=holders,
        waiters=waiters,
        limit=min((each.limit for each in (*holders, *waiters[:1]) if each.limit), default=None),
        unreadable=without_key(status.unreadable, status.vm),
    )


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
    return _scan(state, lambda key: not is_reserved(key))


def scan_records(state: ClientState, scanned: list[Entry] | None = None) -> Op[list[VMStatus]]:
    """Like `scan_statuses`, but include each resource, as a VM with its reserved name.

    ``scanned`` receives all values of the scan, for a caller that also needs other records.
    """
    return _scan(
        state, lambda key: not is_reserved(key) or RESOURCES.name_of(key) is not None, scanned
    )


def _scan(
    state: ClientState, wanted: Callable[[str], bool], scanned: list[Entry] | None = None
) -> Op[list[VMStatus]]:
    def read() -> Op[list[VMStatus]]:
        state.check_open()
        entries = yield from perform(Scan())
        if scanned is not None:
            scanned[:] = entries
        jobs = [entry for entry in entries if entry[0] == SWEEPER or wanted(entry[0])]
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
    if isinstance(holder, Place):
        vms = tuple(vm for vm, _ in holder.bound)
        return msgspec.structs.replace(status, alive=alive and not left, left=left, vms=vms)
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
    status = JobStatus(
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
    if not is_place(ticket):
        return status
    terms = terms_of(ticket)
    return PlaceStatus(
        **msgspec.structs.asdict(status), shared=terms.shared, limit=terms.limit or None
    )


def _status(vm: str, snapshot: Snapshot, alive: set[str], wall: float) -> VMStatus:
    record = snapshot.record
    # All waiters of a resource wait for all of its holders. They share one tuple.
    places = tuple(holder.ticket.id for _, holder in record.holders()) if record.is_resource else ()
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
                waits_for=places
                or tuple(holder.ticket.id for _, holder in record.blockers(ticket)),
            )
            for ticket in record.queue
        ),
        mask=record.async_.mask if record.async_ else None,
    )
