"""Read-only queries: the holders and waiters of records, and which of them are alive."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter

from distjob.errors import RecordError
from distjob.protocol.effects import Op, Read, Scan, Scanned, Wait, perform
from distjob.protocol.retry import with_retries
from distjob.protocol.rewrite import read_in_batches
from distjob.protocol.state import ClientState, Snapshot
from distjob.protocol.update import interrupt_if_needed
from distjob.protocol.wait import probe
from distjob.rules.jobs import Slot
from distjob.rules.keys import Key, RecordKind
from distjob.rules.labels import decode_labels
from distjob.rules.queue import Record
from distjob.rules.status import JobStatus, VMStatus
from distjob.rules.ticket import AsyncHolder, Holder, Left, becomes_orphan
from distjob.rules.vm import SWEEPER, VM
from distjob.store import ABSENT, Unreadable, Versioned

PAGE = 200
"""Records to process between two sleeps. A page takes a few milliseconds."""
PAGE_PAUSE = 0.001
"""Seconds to sleep between two pages.

Without the sleep, a thread that waits for the GIL hardly ever gets it (CPython issue 52194). That
would delay the thread of kazoo (the ZooKeeper client) that delivers the reply to a session renewal.
"""


def status(state: ClientState, name: str, kind: RecordKind = VM) -> Op[VMStatus]:
    """Return the status of one VM. Raises `BackendUnavailable`, `RecordError` or `ClientClosed`."""
    key = Key(kind, name)

    def read() -> Op[VMStatus]:
        state.check_open()
        value = yield from perform(Read(key))
        return (yield from _build_statuses(state, [(key, value)]))[key]

    result = yield from with_retries(state, read)
    if result.unreadable:
        raise RecordError(result.unreadable)
    return result


def statuses_of(
    state: ClientState, names: Sequence[str], kind: RecordKind
) -> Op[dict[str, VMStatus]]:
    """Return the statuses by name, including idle and unreadable ones. Raises as `scan`."""
    keys = [Key(kind, name) for name in names]

    def read() -> Op[dict[str, VMStatus]]:
        state.check_open()
        batched = yield from read_in_batches(None, [key.stored for key in keys])
        records: list[tuple[Key, Versioned | Unreadable]] = []
        for key in keys:
            try:
                records.append((key, batched.get(key.stored) or (yield from perform(Read(key)))))
            except RecordError as error:
                records.append((key, Unreadable(str(error))))
        found = yield from _build_statuses(state, records)
        return {key.name: result for key, result in found.items()}

    return with_retries(state, read)


def statuses(state: ClientState, kind: RecordKind = VM) -> Op[list[VMStatus]]:
    """Return the status of every VM that is not idle, sorted by name. Raises as `scan`."""
    _, found = yield from scan(state, lambda key: key.kind is kind)
    return busy(found, kind)


def orphans(state: ClientState) -> Op[list[VMStatus]]:
    """Return the status of every VM whose async job needs an owner. Raises as `scan`."""
    found = []
    for result in (yield from statuses(state)):
        job = result.long
        if job and job.needs_owner and not (yield from main_job(state, result.vm, job.labels)):
            found.append(result)
    return found


def main_job(
    state: ClientState, vm: str, labels: Mapping[str, str]
) -> Op[tuple[str, JobStatus] | None]:
    """Return the first result of `Extension.main_job`, or None. Raises as `status`."""
    for extension in state.extensions:
        if main := (yield from extension.main_job(vm, labels)):
            return main
    return None


def busy(found: Mapping[Key, VMStatus], kind: RecordKind) -> list[VMStatus]:
    """Return the statuses of this kind that are not idle, sorted by name."""
    results = (status for key, status in found.items() if key.kind is kind and not status.idle)
    return sorted(results, key=attrgetter("vm"))


def scan(
    state: ClientState, wanted: Callable[[Key], bool] = lambda _: True
) -> Op[tuple[Scanned, dict[Key, VMStatus]]]:
    """Return all stored values, and the status of each ``wanted`` record except `SWEEPER`.

    This includes unreadable records, and idle ones that contain only eviction notices.

    Raises:
        BackendUnavailable: The store is unreachable.
        ClientClosed: The client was closed.
        RecordError: The store as a whole is damaged, not just one record.
    """

    def read() -> Op[tuple[Scanned, dict[Key, VMStatus]]]:
        state.check_open()
        scanned = yield from perform(Scan())
        keyed = ((state.record_key(stored), value) for stored, value in scanned)
        records = [(key, value) for key, value in keyed if key and wanted(key)]
        found = yield from _build_statuses(state, records)
        found.pop(SWEEPER, None)
        return scanned, found

    return with_retries(state, read)


def unreadable_status(vm: str, error: RecordError) -> VMStatus:
    """Return the status of a VM whose record could not be decoded."""
    return VMStatus(vm=vm, version=ABSENT, holders=(), waiters=(), mask=None, unreadable=str(error))


def _build_statuses(
    state: ClientState, records: Sequence[tuple[Key, Versioned | Unreadable]]
) -> Op[dict[Key, VMStatus]]:
    """Decode the records, ask which of their sessions are alive, and return their statuses."""
    snapshots: list[tuple[Key, Snapshot]] = []
    results: dict[Key, VMStatus] = {}
    for index, (key, stored) in enumerate(records):
        if index % PAGE == PAGE - 1:
            yield from perform(Wait(PAGE_PAUSE))
        try:
            if isinstance(stored, Unreadable):
                raise RecordError(stored.why)
            record = key.kind.decode(key.name, stored.version, stored.value)
        except RecordError as error:
            results[key] = unreadable_status(key.name, error)
            continue
        snapshots.append((key, Snapshot(stored.version, record)))
        if stored.version > state.cache.stale_up_to.get(key, ABSENT):  # else it may be stale
            state.reconcile(key, record)  # clean up our tickets that no caller owns
    yield from interrupt_if_needed(state)
    sessions = frozenset[str]().union(*(snapshot.record.sessions() for _, snapshot in snapshots))
    ended, _ = yield from probe(state, sessions)
    alive = sessions - ended
    wall = state.clock.wall()
    for key, snapshot in snapshots:
        if len(results) % PAGE == PAGE - 1:
            yield from perform(Wait(PAGE_PAUSE))
        results[key] = _record_status(key, snapshot, alive, wall)
    return results


def _record_status(key: Key, snapshot: Snapshot, alive: frozenset[str], wall: float) -> VMStatus:
    record, waiters, mask = snapshot.record, [], None
    blockers: dict[object, tuple[str, ...]] = {}  # waiters for the same job types share one tuple
    for ticket in record.queue:
        if (types := (ticket.job, ticket.agent)) not in blockers:
            blockers[types] = tuple(holder.ticket.id for _, holder in record.blockers(ticket))
        waiter, is_alive = Holder(ticket, ticket.asked), ticket.session in alive
        waiters.append(
            job_status(key, waiter, None, wall, alive=is_alive, waits_for=blockers[types])
        )
    holders = []
    for slot, holder in record.holders():
        holders.append(job_status(key, holder, slot, wall, alive=holder.ticket.session in alive))
        if slot is Slot.ASYNC and isinstance(holder, AsyncHolder):
            mask = holder.mask
    version = int(snapshot.version)  # a backend may use a subclass of int
    return VMStatus(
        vm=key.name, version=version, holders=tuple(holders), waiters=tuple(waiters), mask=mask
    )


def holder_statuses(key: Key, record: Record, wall: float) -> tuple[JobStatus, ...]:
    """Describe the holders of ``record`` without a request. Their sessions count as alive."""
    return tuple(job_status(key, job, slot, wall, alive=True) for slot, job in record.holders())


def job_status(
    key: Key,
    holder: Holder,
    slot: Slot | None,
    wall: float,
    *,
    alive: bool,
    waits_for: tuple[str, ...] = (),
) -> JobStatus:
    """Return the status at the wall-clock time ``wall``. A waiter has no slot, and token 0."""
    ticket, left = holder.ticket, None
    if isinstance(holder, AsyncHolder):
        # The record may not show yet that the owner's session has ended.
        is_orphan = becomes_orphan(holder) and not alive
        left = holder.owner_gone or (Left.ORPHANED if is_orphan else None)
    status = JobStatus(
        job=key.kind.job_name(ticket),
        slot=slot,
        token=holder.token,
        api=ticket.api,
        controller=ticket.owner.controller,
        host=ticket.owner.host,
        pid=ticket.owner.pid,
        session=ticket.session,
        seconds=max(0.0, wall - holder.since),
        alive=alive and not left,
        ticket=ticket.id,
        left=left,
        waits_for=waits_for,
        labels=decode_labels(ticket.more),
    )
    return key.kind.add_details(status, holder, wall)
