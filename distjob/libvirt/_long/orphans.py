"""Reconcile the async jobs that have no owner with the work that libvirt does for them.

Only a job that the wrapper or ``distjob run`` has begun for one process is ended here. Any other
job stands for a request that a program has accepted, and that program decides when it is done.

A block may be half done although libvirt is idle, so its job is kept too. With ``on_error="end"``,
`has_own_work` decides.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple, cast
from uuid import UUID

import libvirt

from distjob._clients.base import merge_statuses
from distjob._clients.internal import run_with_vms_of_shard
from distjob.backend.runtime import run_sync
from distjob.errors import (
    BadRequest,
    DistjobError,
    JobTimeout,
    LeaseLost,
    NotOwner,
    RecordError,
    WrongJob,
)
from distjob.libvirt._calls import proxy
from distjob.libvirt._calls.plan import Held
from distjob.libvirt._long.evidence import State, is_migration, unfinished
from distjob.libvirt._long.hosts import find_domain, host_of, is_active, operation_of, state_of
from distjob.libvirt._long.job_monitor import JobMonitor, operation_for
from distjob.libvirt._long.orphan_index import statuses_for
from distjob.libvirt._long.tracking import placed_hosts, record
from distjob.libvirt._process import native, polls
from distjob.libvirt._process.runtime import result_of
from distjob.rules.jobs import AsyncJob
from distjob.rules.labels import as_label
from distjob.rules.optional_formats.work_labels import (
    CALL,
    CONTINUED,
    EXCLUSIVE,
    OWNER,
    RERUN,
    SOURCE_ID,
    SOURCE_STATE,
    TARGET_ID,
    has_call,
    has_own_work,
    is_continued,
    own_labels,
)
from distjob.rules.status import JobStatus, VMStatus
from distjob.rules.ticket import Left
from distjob.sync.client import Client

log = logging.getLogger("distjob")

_FOR_A_WORKER = (
    "a worker will continue it; if there is none, check the guest and run distjob discard"
)
_HALF_DONE = "its owner's work may be half done; check the guest, then adopt or discard the job"


class Orphan(NamedTuple):
    """An async job without an owner, and what `Domains.reconcile` did with it."""

    vm: str
    job: JobStatus
    """The job's status before the reconciliation."""
    ended: bool
    reason: str
    """Why the job was ended or kept, for display."""


async def reconcile(settings: proxy.DomainSettings, conns: Sequence[object]) -> list[Orphan]:
    """Do the work of `Domains.reconcile`."""
    if not conns or not all(proxy.is_connection(conn) for conn in conns):
        got = ", ".join(type(conn).__name__ for conn in conns) or "none"
        raise BadRequest(f"reconcile needs one or more libvirt.virConnect arguments, got {got}")
    by_identity = await _by_identity(settings, conns)
    return await _reconcile_all(settings, await result_of(settings.jobs.list()), by_identity)


async def reconcile_vm(
    settings: proxy.DomainSettings, vm: str, conns: Sequence[native.Direct]
) -> bool | None:
    """Reconcile the VM's orphan, if any, for a call that has met it.

    Return True if the VM has no async job now, False if its orphan was examined and is kept, and
    otherwise None.

    The call reports its own errors, so a failure here only leaves the orphan to the next attempt.
    A call that returns empties ``conns``, so that a slow store does not keep them open.
    """
    try:
        job = (await result_of(settings.jobs.status(vm))).long
        if job is None or not conns or not _is_libvirt_orphan(vm, job):
            return True if job is None else None
        is_kept = is_continued(job) or has_own_work(job.kind, job.labels, job.phase)
        if is_kept and not job.abort:
            return None  # there is nothing to end or to forward, so libvirt is not asked
        by_identity = await _by_identity(settings, conns)
        if await settings.runtime.call(_uses_monitor, by_identity.values(), vm):
            return False  # a query would wait, and occupy a slot of the program's connection
        seen, worker = await _observe(settings, vm, job, by_identity)
        if not job.abort:
            # Each update of the progress changes the ticket, which makes an adopter's attempt fail.
            worker = None
        return (await _reconcile_one(settings, vm, job, seen, worker)).ended
    except (DistjobError, libvirt.libvirtError) as error:
        log.info("VM %r: a call could not reconcile the VM's async job: %s", vm, error)
        return None


def _uses_monitor(conns: Iterable[native.Direct], vm: str) -> bool:
    domains = filter(None, (find_domain(conn, vm) for conn in conns))
    return any(is_active(domain) and not polls.is_idle(domain) for domain in domains)


async def _by_identity(
    settings: proxy.DomainSettings, conns: Sequence[object]
) -> dict[str, native.Direct]:
    return {
        (await settings.runtime.call(host_of, conn)).identity: conn
        for conn in map(native.direct, tuple(conns))
    }


def reconcile_host(settings: proxy.DomainSettings, conn: libvirt.virConnect) -> list[Orphan]:
    """Reconcile for one host's ``sync``, at a cost that does not grow with other hosts' jobs."""
    identity = host_of(conn := native.direct(conn)).identity
    guests = [domain.UUIDString() for domain in conn.listAllDomains()]
    find = partial(statuses_for, identity, _daemons_of)
    statuses = merge_statuses(run_with_vms_of_shard(cast("Client", settings.jobs), guests, find))
    return run_sync(_reconcile_all(settings, statuses, {identity: conn}))


def _daemons_of(status: VMStatus) -> set[str]:
    """Return the daemons that may be able to end an orphan of this VM without having its guest."""
    job = status.long
    if job is None or not _is_libvirt_orphan(status.vm, job) or is_continued(job):
        return set()
    labels = {**job.labels, **own_labels(job.labels)}
    return {labels[name] for name in (SOURCE_ID, TARGET_ID) if name in labels}


async def _reconcile_all(
    settings: proxy.DomainSettings, statuses: Sequence[VMStatus], conns: dict[str, native.Direct]
) -> list[Orphan]:
    results = []
    for status in statuses:
        if status.long is not None and _is_libvirt_orphan(status.vm, status.long):
            # Another controller may adopt, end or evict the job at any time, and the store may
            # pause its grants. The job is then left for the next run.
            with suppress(WrongJob, NotOwner, LeaseLost, JobTimeout):
                seen, worker = await _observe(settings, status.vm, status.long, conns)
                results.append(await _reconcile_one(settings, status.vm, status.long, seen, worker))
    return results


def _does_the_work(domain: native.Direct, job: JobStatus) -> bool:
    """Return whether the domain's libvirt job is of the type that ``job`` or its call began."""
    call = own_labels(job.labels).get(CALL) or job.labels.get(CALL, "")
    expected = operation_for(job.kind, call)
    return expected is not None and operation_of(domain) == expected


def _is_libvirt_orphan(vm: str, job: JobStatus) -> bool:
    """Return whether the job has no owner, and libvirt may be working for it."""
    try:
        if str(UUID(vm)) != vm:  # another spelling is another VM, and libvirt refuses some
            return False
    except ValueError:
        return False
    if job.left is None or job.on_hold:
        return False
    # A job that was detached between calls is a program's, unless a time limit has taken it away.
    is_abandoned = job.interruption is not None and not is_continued(job)
    if job.left is Left.DETACHED and not (has_call(job.labels) or is_abandoned):
        return False
    if job.kind is AsyncJob.MAINTENANCE:
        return EXCLUSIVE in job.labels
    return SOURCE_ID in job.labels or is_migration(job.kind, job.labels)


async def _observe(
    settings: proxy.DomainSettings, vm: str, job: JobStatus, conns: dict[str, native.Direct]
) -> tuple[dict[str, State], native.Direct | None]:
    """Return the guest's state by daemon, and the domain on which libvirt does the job's work."""
    source = job.labels.get(SOURCE_ID)
    seen: dict[str, State] = {}
    worker = None
    for identity in sorted(conns, key=lambda identity: identity != source):
        domain = await settings.runtime.call(find_domain, conns[identity], vm)
        seen[identity] = await settings.runtime.call(state_of, domain)
        may_work = seen[identity] is State.BUSY and source in (identity, None) and worker is None
        if may_work and await settings.runtime.call(_does_the_work, domain, job):
            worker = domain
    return seen, worker


async def _reconcile_one(
    settings: proxy.DomainSettings,
    vm: str,
    job: JobStatus,
    seen: dict[str, State],
    worker: native.Direct | None,
) -> Orphan:
    """End, update or keep an orphan, given the result of `_observe`."""
    source, labels = job.labels.get(SOURCE_ID), own_labels(job.labels)
    if is_continued(job):
        if worker is not None and (CALL in labels or job.abort):
            await _update(settings, vm, job, {CONTINUED: "yes"} | labels, worker)
        is_block = labels.get(CONTINUED) == RERUN
        return Orphan(vm, job, ended=False, reason=_HALF_DONE if is_block else _FOR_A_WORKER)
    try:
        placed = await placed_hosts(settings.jobs, vm)
    except RecordError as error:
        return Orphan(vm, job, ended=False, reason=str(error))
    reason = unfinished(job.kind, job.labels, seen, placed)
    if not reason:
        # A status reads the job before its owner's session, so ``job`` can lack the last phase.
        latest = (await result_of(settings.jobs.status(vm))).long or job
        if has_own_work(latest.kind, latest.labels, latest.phase):
            return Orphan(vm, job, ended=False, reason=_HALF_DONE)
        # The ticket makes this fail if the job has had another owner since it was listed.
        await result_of(settings.jobs.discard(vm, ticket=job.ticket))
        return Orphan(vm, job, ended=True, reason="libvirt's work is over")
    if source in seen:
        labels.pop(SOURCE_STATE, None)
        if seen[source] is not State.BUSY:
            labels[SOURCE_STATE] = seen[source].value
    if worker is not None or labels != own_labels(job.labels):
        # An adoption that is detached again must not look like a hand-over.
        await _update(settings, vm, job, {CALL: job.api} | labels, worker)
    return Orphan(vm, job, ended=False, reason=reason)


async def _update(
    settings: proxy.DomainSettings,
    vm: str,
    job: JobStatus,
    labels: dict[str, str],
    worker: native.Direct | None,
) -> None:
    """Own the job briefly, to set its labels and progress and to forward an abort request."""
    if job.left is Left.ORPHANED or OWNER not in labels:
        labels[OWNER] = as_label(f"{job.controller} ({job.host}, pid {job.pid})")
    kind = cast("AsyncJob", job.kind)
    lease = await result_of(settings.jobs.adopt(vm, kind, ticket=job.ticket, api=job.api))
    try:
        lease._held.cause = None  # noqa: SLF001  the job keeps its interruption
        await record(lease, labels)
        held = Held(lease=lease, long=lease, newest=lease)
        admit = partial(proxy.admit, settings, vm, held)
        monitor = JobMonitor(worker, threading.Event(), held, admit)
        if lease.abort_requested:
            monitor.stop()
        if progress := await settings.runtime.call(monitor.poll):
            await result_of(lease.set_progress(*progress))
    finally:
        await result_of(lease.detach())
