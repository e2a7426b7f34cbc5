"""Read-only queries about resources and VMs. They raise as in `distjob.protocol.status`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import cast

import msgspec
from msgspec.structs import replace

from distjob.errors import BackendUnavailable, JobTimeout, QueueFull, RecordError
from distjob.limits.announcements import ANNOUNCEMENT, Announced, PermitWaiter
from distjob.limits.kind import RESOURCE, PermitStatus
from distjob.protocol.effects import Op
from distjob.protocol.retry import STORE_ERRORS
from distjob.protocol.shards import on_shard, state_of_shard
from distjob.protocol.state import ClientState
from distjob.protocol.status import busy, scan, status, statuses, statuses_of
from distjob.rules.keys import Key
from distjob.rules.status import JobStatus, VMStatus
from distjob.rules.vm import VM


class ResourceStatus(msgspec.Struct, frozen=True, kw_only=True):
    """All holders and waiters of one resource at one version of its record."""

    name: str
    """The resource's name."""
    version: int
    """The record's version, which rises with each change; 0 if the record is unreadable."""
    holders: tuple[PermitStatus, ...]
    """The holders, oldest first."""
    waiters: tuple[PermitStatus, ...]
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


def resource(state: ClientState, name: str) -> Op[ResourceStatus]:
    """Return the status of one resource."""
    found = _convert((yield from status(state, name, RESOURCE)))
    return (yield from _read_ownerless_jobs(state, [found]))[0]


def resources_of(state: ClientState, names: Sequence[str]) -> Op[dict[str, ResourceStatus]]:
    """Return the statuses of resources by name, including idle and unreadable ones."""
    found = yield from statuses_of(state, names, RESOURCE)
    return {name: _convert(record) for name, record in found.items()}


def resources(state: ClientState) -> Op[list[ResourceStatus]]:
    """Return the status of every resource that is not idle, sorted by name."""
    found = list(map(_convert, (yield from statuses(state, RESOURCE))))
    return (yield from _read_ownerless_jobs(state, found))


def vms_of_ownerless_permits(found: Iterable[ResourceStatus]) -> set[str]:
    """Return the VMs whose statuses `with_ownerless_jobs` needs."""
    return _ownerless_vms(permit for each in found for permit in each.holders)


def with_ownerless_jobs(
    found: Iterable[ResourceStatus], vms: Iterable[VMStatus]
) -> list[ResourceStatus]:
    """Copy into each permit without an owner why its job has none. See `_with_job`."""
    by_name = {vm.vm: vm for vm in vms}
    return [
        replace(each, holders=tuple(_with_job(permit, by_name) for permit in each.holders))
        for each in found
    ]


def complete_permits(state: ClientState, permits: Sequence[JobStatus]) -> Op[list[PermitStatus]]:
    """Do the work of `with_ownerless_jobs` for single permits. Raises no error of the store."""
    permits = cast("Sequence[PermitStatus]", permits)
    vms: dict[str, VMStatus] = {}
    with suppress(*STORE_ERRORS):  # the caller's own result or error matters more
        vms = yield from _read_vms(state, _ownerless_vms(permits))
    return [_with_job(permit, vms) for permit in permits]


def complete_holders(state: ClientState, error: JobTimeout | QueueFull) -> Op[None]:
    """Apply `complete_permits` to the ``holders`` of an error about a resource."""
    error.holders = tuple((yield from complete_permits(state, error.holders)))


def _ownerless_vms(permits: Iterable[PermitStatus]) -> set[str]:
    return {vm for permit in permits if permit.left for vm in permit.vms}


def _with_job(permit: PermitStatus, vms: Mapping[str, VMStatus]) -> PermitStatus:
    """Return ``permit`` with the reservation, the acceptance or the manual hold of its job.

    Only the VM's record says that a job has no owner on purpose. A reserved or accepted job has one
    VM, but the jobs of ``begin_many`` share their permits.
    """
    jobs = [job for vm in permit.vms if vm in vms and (job := vms[vm].long)]
    if not (permit.left and jobs):
        return permit
    on_hold = all(job.on_hold for job in jobs)
    return replace(
        permit, reservation=jobs[0].reservation, accepted=jobs[0].accepted, on_hold=on_hold
    )


def _read_ownerless_jobs(
    state: ClientState, found: Sequence[ResourceStatus]
) -> Op[list[ResourceStatus]]:
    """Apply `with_ownerless_jobs`, and read the VMs that it needs."""
    vms = yield from _read_vms(state, vms_of_ownerless_permits(found))
    return with_ownerless_jobs(found, vms.values())


def _read_vms(state: ClientState, wanted: Iterable[str]) -> Op[dict[str, VMStatus]]:
    """Read the statuses of VMs in batches. Omit those whose shard is unreachable."""
    by_shard: dict[ClientState, list[str]] = defaultdict(list)
    with suppress(BackendUnavailable):  # outside the loop, or each VM would wait for a timeout
        for vm in sorted(wanted):
            by_shard[(yield from state_of_shard(state, vm))].append(vm)
    vms: dict[str, VMStatus] = {}
    for names in by_shard.values():
        with suppress(BackendUnavailable):
            vms |= yield from on_shard(state, names[0], partial(statuses_of, names=names, kind=VM))
    return vms


def vm_status(state: ClientState, vm: str) -> Op[VMStatus]:
    """Return the status of one VM, including its requests that wait for permits."""
    # An announcement is removed after its job was granted, so read them in this order.
    announced = yield from status(state, vm, ANNOUNCEMENT)
    return (yield from _with_waiters(state, (yield from status(state, vm)), announced, _Queues({})))


def vm_statuses_of(state: ClientState, vms: Sequence[str]) -> Op[dict[str, VMStatus]]:
    """Return the `vm_status` of each of ``vms``. An unreadable one is included, without jobs."""
    announced = yield from statuses_of(state, vms, ANNOUNCEMENT)
    found = yield from statuses_of(state, vms, VM)
    queues = _Queues({})
    for vm, own in found.items():
        if announced[vm].unreadable:
            found[vm] = announced[vm]
        elif not own.unreadable:
            found[vm] = yield from _with_waiters(state, own, announced[vm], queues)
    return found


def vm_statuses(state: ClientState) -> Op[list[VMStatus]]:
    """Return the status of every VM that has a holder or a waiter of any kind, sorted by name."""
    _, found = yield from scan(state, lambda key: key.kind is not RESOURCE)
    return (yield from _busy_vms(state, found))


def overview(state: ClientState) -> Op[tuple[list[VMStatus], list[ResourceStatus]]]:
    """Return the busy VMs and the busy resources from one scan."""
    _, found = yield from scan(state)
    return (yield from _busy_vms(state, found)), list(map(_convert, busy(found, RESOURCE)))


def _busy_vms(state: ClientState, found: dict[Key, VMStatus]) -> Op[list[VMStatus]]:
    queues = _Queues(found)
    for announced in busy(found, ANNOUNCEMENT):
        key = Key(VM, announced.vm)
        own = found.get(key) or VMStatus(vm=key.name, version=0, holders=(), waiters=(), mask=None)
        found[key] = yield from _with_waiters(state, own, announced, queues)
    return busy(found, VM)


class _Queues:
    """The queues of resources. Each is read and numbered once, however many VMs wait in it."""

    def __init__(self, known: Mapping[Key, VMStatus]) -> None:
        self._known = known
        self._positions: dict[str, dict[str, int]] = {}

    def position(self, state: ClientState, job: PermitWaiter) -> Op[int | None]:
        """Return the position of ``job``; None if it has left, or its queue cannot be read."""
        name = job.resource
        if name not in self._positions:
            found = self._known.get(Key(RESOURCE, name))
            if found is None:
                with suppress(BackendUnavailable, RecordError):  # the VM's own jobs are still known
                    read = partial(status, name=name, kind=RESOURCE)
                    found = yield from on_shard(state, name, read)
            queue = enumerate(found.waiters if found else (), 1)
            self._positions[name] = {waiter.ticket: position for position, waiter in queue}
        return self._positions[name].get(job.resource_ticket)


def _with_waiters(
    state: ClientState, own: VMStatus, announced: VMStatus, queues: _Queues
) -> Op[VMStatus]:
    """Add the ``announced`` requests to a VM's status."""
    queued, waiters = {job.ticket: job for job in own.waiters}, []
    for each in cast("tuple[Announced, ...]", announced.waiters):
        if not each.alive:  # no request for the VM removes it, so it would show until a sweep
            continue
        to, job = each.target, each.waiter()
        if to.key == Key(VM, own.vm) and to.ticket in queued:
            # Show the request once, with the ticket that stays valid in its next queue.
            queued[to.ticket] = replace(queued[to.ticket], ticket=job.ticket)
            continue
        if isinstance(job, PermitWaiter):
            job = replace(job, position=(yield from queues.position(state, job)))
        waiters.append(job)
    unreadable = own.unreadable or announced.unreadable
    return replace(own, waiters=(*queued.values(), *waiters), unreadable=unreadable)


def _convert(record: VMStatus) -> ResourceStatus:
    holders = cast("tuple[PermitStatus, ...]", record.holders)
    waiters = cast("tuple[PermitStatus, ...]", record.waiters)
    return ResourceStatus(
        name=record.vm,
        version=record.version,
        holders=holders,
        waiters=waiters,
        limit=min((each.limit for each in (*holders, *waiters[:1]) if each.limit), default=None),
        unreadable=record.unreadable,
    )
