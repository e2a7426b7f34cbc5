"""Keep an async job in step with libvirt's work: record where it runs, and keep it while it may.

The labels that are written here are the evidence by which an orphan is ended; see evidence.py.
"""

from __future__ import annotations

import logging
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import TypeVar

import libvirt

from distjob._clients.base import is_interruption
from distjob._clients.internal import run_on_shard_of, run_on_shard_of_async
from distjob.errors import DistjobError, WrongHost
from distjob.libvirt._calls.plan import AnyClient, Held, LongHeld, LongLease
from distjob.libvirt._calls.proxy import DomainSettings, PlannedCall, is_connection
from distjob.libvirt._long import effects
from distjob.libvirt._long.evidence import State, is_migration, unfinished
from distjob.libvirt._long.hosts import (
    LEFT_BY_MIGRATION,
    host_in_uri,
    host_of,
    operation_of,
    state_of,
)
from distjob.libvirt._long.job_monitor import JobMonitor, Progress, monitor_of
from distjob.libvirt._process.native import Direct
from distjob.libvirt._process.runtime import Runtime, result_of
from distjob.placement import protocol as placement_ops
from distjob.protocol.effects import Op
from distjob.protocol.retry import read_for_owner
from distjob.protocol.state import ClientState
from distjob.protocol.state.held import OnError
from distjob.protocol.status import status
from distjob.rules.jobs import AsyncJob
from distjob.rules.labels import as_label
from distjob.rules.optional_formats.work_labels import (
    ARRIVING,
    CALL,
    CALL_ID,
    CONTINUED,
    EVIDENCE,
    EXCLUSIVE,
    PLACED,
    RERUN,
    SOURCE,
    SOURCE_ID,
    SOURCE_STATE,
    TARGET,
    TARGET_ID,
    has_call,
    has_own_work,
    own_labels,
    with_own_labels,
)
from distjob.sync.client import Client

T = TypeVar("T")
log = logging.getLogger("distjob")

_OF_ONE_CALL = (
    CALL,
    CALL_ID,
    SOURCE,
    TARGET,
    SOURCE_ID,
    TARGET_ID,
    PLACED,
    ARRIVING,
    SOURCE_STATE,
    EVIDENCE,
)
_MIGRATIONS = (
    libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT,
    libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_IN,
    libvirt.VIR_DOMAIN_JOB_OPERATION_UNKNOWN,
    None,
)
"""The results of `operation_of` that may stand for a migration."""


async def record(lease: LongLease, own: Mapping[str, str], name: str = "") -> None:
    """Replace distjob's own labels of an async job, and add the domain's name if it has none."""
    labels = _name_label(name) | with_own_labels(lease.labels, own)
    if labels != lease.labels:
        await result_of(lease.set_labels(labels))


def _name_label(name: str) -> dict[str, str]:
    return {"name": as_label(name)} if name else {}


async def read_for_call(jobs: AnyClient, vm: str, read: Callable[[ClientState, str], Op[T]]) -> T:
    """Run `read_for_owner` with a client of either API."""
    operation = partial(read_for_owner, vm=vm, read=read)
    if isinstance(jobs, Client):
        return run_on_shard_of(jobs, vm, operation)
    return await run_on_shard_of_async(jobs, vm, operation)


async def placed_hosts(jobs: AnyClient, vm: str) -> tuple[str, ...]:
    """Return the hosts in the VM's placement record."""
    return (await read_for_call(jobs, vm, placement_ops.read)).hosts


async def may_move(settings: DomainSettings, vm: str, domain: Direct, held: Held) -> bool:
    """Return whether a request that is made now may wait behind the migration of the guest.

    That is so if the guest runs, or if it has left and the job of its migration has not ended yet.
    """
    try:
        state = await settings.runtime.call(domain.state)
    except libvirt.libvirtError:
        if not domain.connect().isAlive():  # only the first call gets the cause
            raise
        return False  # the call on the domain reports it
    if list(state) != LEFT_BY_MIGRATION or held.long is not None:
        return bool(state[0] != libvirt.VIR_DOMAIN_SHUTOFF)
    job = (await read_for_call(settings.jobs, vm, status)).long
    return job is not None and is_migration(job.kind, job.labels)


async def refuse_leftover(jobs: AnyClient, vm: str, call: PlannedCall, held: Held) -> None:
    """Raise WrongHost if ``held.state`` is that of a definition whose guest runs elsewhere."""
    if list(held.state) != LEFT_BY_MIGRATION:
        return
    hosts = await placed_hosts(jobs, vm)
    if hosts or held.moved:
        where = f"host {' and '.join(hosts)}" if hosts else "another host"
        raise WrongHost(
            f"VM {vm!r}: {call.label} was not called, because the guest has migrated to {where}."
            " Look the domain up there and repeat the call",
            vm=vm,
            hosts=hosts,
        )


async def labels_for(
    runtime: Runtime, call: PlannedCall, given: Mapping[str, str], *, continued: bool = False
) -> dict[str, str]:
    """Return the labels of a job that begins for a call or a block, with the ``given`` ones."""
    labels = _name_label(call.name) | dict(given)
    if call.needs.kind is None:
        return labels
    own = await describe(runtime, call)
    return with_own_labels(labels, own | ({CONTINUED: RERUN} if continued else {}))


async def describe(runtime: Runtime, call: PlannedCall) -> dict[str, str]:
    """Return distjob's own labels for a long call, or for the block of an async job."""
    labels = {}
    if call.needs.kind is not AsyncJob.MIGRATION_IN:
        labels[SOURCE], labels[SOURCE_ID] = await runtime.call(host_of, call.conn)
    if call.needs.kind is AsyncJob.MAINTENANCE:
        labels[EXCLUSIVE] = "yes"
    if call.is_block:
        return labels
    labels[CALL] = labels[CALL_ID] = call.label
    if is_connection(call.target):
        labels[TARGET], labels[TARGET_ID] = await runtime.call(host_of, call.target)
    elif call.target is not None:
        labels[TARGET] = host_in_uri(str(call.target))
    if call.target is not None:  # a checksum, because a URI can be long or contain a secret
        target = labels.get(TARGET_ID) or str(call.target)
        labels[CALL_ID] = f"migration {zlib.crc32(target.encode(errors='replace')):x}"
    else:
        labels[EVIDENCE] = effects.fingerprint(call)
    return labels


async def before_call(settings: DomainSettings, vm: str, call: PlannedCall, held: LongHeld) -> None:
    """Record a long call and its hosts with the async job, before libvirt gets the call."""
    lease = held.long
    own = {key: value for key, value in own_labels(lease.labels).items() if key not in _OF_ONE_CALL}
    own |= await describe(settings.runtime, call)
    if EVIDENCE in own and monitor_of(held).state.in_block:  # a single call writes no labels here
        own[EVIDENCE] += "/" + await settings.runtime.query(effects.observe, call, vm)
    if call.resumes_postcopy:  # the placement record now has both hosts
        own |= {key: lease.labels[key] for key in (PLACED, ARRIVING) if key in lease.labels}
    elif monitor_of(held).taken_over:  # a recovery is no new work, and anyone may complete it
        own.setdefault(CONTINUED, "yes")
    if call.target is not None and len(hosts := await placed_hosts(settings.jobs, vm)) == 1:
        own[SOURCE] = own[PLACED] = as_label(hosts[0])
    await record(lease, own, call.name)
    await monitor_of(held).publish_phase(call.label)


async def after_call(
    runtime: Runtime, held: LongHeld, before: Mapping[str, str], error: BaseException | None
) -> None:
    """Note whether libvirt's work ended with its call. ``before`` has the earlier own labels."""
    lease, monitor = held.long, monitor_of(held)
    own = own_labels(lease.labels)
    # A failed call says nothing about an earlier one: libvirt may have refused it for that reason.
    earlier_may_continue, may_continue = monitor.state.outcome_unknown, False
    if isinstance(error, libvirt.libvirtError):
        monitor.state.doubt()  # remains if this step is interrupted
        may_continue = await runtime.call(_may_continue, monitor, own)
        if not (earlier_may_continue or may_continue):
            monitor.state.settle()
    # The labels describe the call that may still run. Of two, a migration needs more evidence.
    if monitor.state.in_block and (not may_continue or (earlier_may_continue and TARGET in before)):
        if error is not None:
            own = dict(before) | ({CONTINUED: own[CONTINUED]} if CONTINUED in own else {})
        elif not monitor.in_background:
            own.pop(CALL, None)
        # A label that stays only allows a reconciliation, and the next call reports a lost lease.
        with suppress(DistjobError):
            await record(lease, own)


async def forget_call(held: LongHeld) -> None:
    """Record that the work of the job's latest call is over."""
    state = monitor_of(held).state
    state.observe(is_running=False)
    state.settle()
    own = own_labels(held.long.labels)
    if own.pop(CALL, None) is not None:
        await record(held.long, {CONTINUED: "yes"} | own)


def _may_continue(monitor: JobMonitor, labels: Mapping[str, str]) -> bool:
    """Return whether libvirt may still work on a call that has failed."""
    try:
        if monitor.conn is None or not monitor.conn.isAlive():
            return True
        if TARGET not in labels:
            return False
        state = state_of(monitor.domain)
        if state is State.BUSY and CONTINUED in labels:
            # No reconciliation would end the job of a migration that a backup has kept out.
            return operation_of(monitor.domain) in _MIGRATIONS
        return state in (State.BUSY, State.STRANDED)
    except libvirt.libvirtError:
        return True


async def report_progress(jobs: AnyClient, held: LongHeld, progress: Progress) -> None:
    """Publish libvirt's progress and, once, the target's name in the placement record."""
    lease, monitor = held.long, monitor_of(held)
    # All of this is informational, and ending the job reports a lost lease.
    with suppress(DistjobError):
        await result_of(lease.set_progress(*progress))
        if PLACED in lease.labels and progress.done and monitor.should_name_target():
            others = set(await placed_hosts(jobs, lease.vm)) - {lease.labels[PLACED]}
            if len(others) == 1:
                name = as_label(others.pop())
                await record(lease, own_labels(lease.labels) | {TARGET: name, ARRIVING: name})


async def abort_needs_the_source(runtime: Runtime, held: LongHeld) -> bool:
    """Return whether an adopted migration is to be aborted, but another host is its source.

    libvirt refuses to abort an incoming migration, and a reconciliation skips a job with an owner.
    """
    lease, monitor = held.long, monitor_of(held)
    source = lease.labels.get(SOURCE_ID)
    if not (monitor.state.stopping and source and is_migration(lease.kind, lease.labels)):
        return False
    if source == (await runtime.call(host_of, monitor.conn)).identity:
        return False
    log.warning(
        "VM %r: only the source, host %s, can abort the migration; a sync there does so",
        lease.vm,
        own_labels(lease.labels).get(SOURCE),
    )
    return True


async def check_adopted(settings: DomainSettings, held: LongHeld) -> None:
    """Note whether the work of an adopted job may continue, on this host or on another one."""
    lease, monitor = held.long, monitor_of(held)
    if lease.ended or lease.lost:
        return
    monitor.state.doubt()  # remains if this fails
    state = await settings.runtime.call(state_of, monitor.domain)
    if state is State.BUSY:
        return
    monitor.state.observe(is_running=False)
    # Without a call in progress, or with the guest in its hands, the adopter decides.
    known_call = has_call(lease.labels) and (
        SOURCE_ID in lease.labels or is_migration(lease.kind, lease.labels)
    )
    if known_call and state is not State.ACTIVE:
        seen = {(await settings.runtime.call(host_of, monitor.conn)).identity: state}
        placed = await placed_hosts(settings.jobs, lease.vm)
        if unfinished(lease.kind, lease.labels, seen, placed):
            return
    monitor.state.settle()


def note_error(held: LongHeld, error: BaseException) -> None:
    """Note that ``error`` leaves the block or the single call that has begun an orphaning job."""
    if not monitor_of(
        held
    ).state.in_block:  # all work is libvirt's, so only `detach_if_unfinished` decides
        held.long._held.on_error = OnError.ALWAYS_END  # noqa: SLF001
    elif is_interruption(error) and CONTINUED not in held.long.labels:
        monitor_of(held).state.doubt()


async def detach_if_unfinished(held: LongHeld, failure: str | None) -> None:
    """Detach the async job if libvirt may still be working, so that it is not ended.

    ``failure`` describes the exception that leaves the call or the block, if there is one.
    """
    lease, monitor = held.long, monitor_of(held)
    if lease.ended or lease.lost or not monitor.state.may_be_working:
        return
    own = own_labels(lease.labels)
    if monitor.taken_over and CALL not in own:
        own.setdefault(CONTINUED, "yes")
    if CONTINUED in own:
        ender = "Its next owner"
    elif has_own_work(lease.kind, lease.labels, lease.phase):
        ender = "Its block may be half done, so only its next owner or 'distjob discard'"
    elif SOURCE_ID in own:
        ender = "'distjob libvirt sync' or Domains.reconcile"
    else:
        ender = "Without a placement record, only 'distjob discard'"
    log.warning(
        "VM %r: %s is detached, because libvirt may still be working. %s ends it afterwards",
        lease.vm,
        lease.job,
        ender,
    )
    lease._held.cause = failure or "its owner has left while libvirt was working"  # noqa: SLF001
    # If the store does not respond, the client detaches the job later, or it becomes an orphan.
    try:
        if CALL not in own:
            with suppress(DistjobError):
                await record(lease, own | {CALL: lease.job})
    finally:
        with suppress(DistjobError):
            await result_of(lease.detach())


async def discard_if_finished(jobs: AnyClient, held: LongHeld) -> None:
    """End the orphan of a single call that has outlasted its lease, unless it was adopted."""
    lease, monitor = held.long, monitor_of(held)
    if lease.lost and not (monitor.state.in_block or monitor.state.may_be_working):
        with suppress(DistjobError):  # a reconciliation ends it otherwise
            await result_of(jobs.discard(lease.vm, ticket=lease._held.ticket.id))  # noqa: SLF001
