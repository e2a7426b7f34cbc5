"""Resume a long call under a job that has had another owner.

The new owner runs the same code again, and reaches the same call. The job's labels say whether the
earlier owner had made it. libvirt's job is followed if it belongs to that call. Any other job of
libvirt, such as one that virsh has begun, is waited for, and is never aborted or reported.

If the work is over, the call returns if there is evidence of its success, and is otherwise made
again. If libvirt refuses it then, and nothing shows that the first one failed, the outcome is
unknown. The job keeps the recorded call, so that the next owner comes to the same conclusion.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any
from weakref import WeakSet

import libvirt

from distjob._util import clock
from distjob.errors import JobTimeout, WrongHost
from distjob.libvirt._calls import proxy
from distjob.libvirt._calls.plan import LongHeld, LongLease, abort_of
from distjob.libvirt._calls.proxy import PlannedCall
from distjob.libvirt._long import effects, tracking
from distjob.libvirt._long.effects import Verdict
from distjob.libvirt._long.evidence import State, has_arrived
from distjob.libvirt._long.hosts import (
    find_domain,
    host_of,
    operation_of,
    postcopy_has_failed,
    state_of,
)
from distjob.libvirt._long.job_monitor import POLL_INTERVAL, monitor_of, operation_for
from distjob.libvirt._long.job_state import Background
from distjob.libvirt._long.left_calls import LeftCall
from distjob.libvirt._long.long_jobs import LongJob
from distjob.rules.optional_formats.work_labels import (
    CALL,
    CALL_ID,
    CONTINUED,
    RERUN,
    SOURCE,
    SOURCE_ID,
    TARGET,
    evidence_in,
    own_labels,
)

START = object()
"""The result of `resume` if libvirt must get the call."""
_FORGOTTEN = [libvirt.VIR_DOMAIN_SHUTOFF, libvirt.VIR_DOMAIN_SHUTOFF_UNKNOWN]
"""The state of a guest that has stopped before the daemon's restart."""
_OPERATION_NAMES = {
    getattr(libvirt, name): name.partition("OPERATION_")[2].lower().replace("_", " ")
    for name in dir(libvirt)
    if name.startswith("VIR_DOMAIN_JOB_OPERATION_")
}
_caught_up: WeakSet[LongLease] = WeakSet()
"""The leases whose further calls no earlier owner has made. A lease can have several blocks."""


async def resume(job: LongJob, call: PlannedCall, held: LongHeld) -> Any:
    """Return the result of ``call`` if an earlier owner's call has done its work, or else `START`.

    Raises:
        libvirt.libvirtError: The job was asked to abort, or a migration has left the guest paused.
        WrongHost: The guest has disappeared from the source, and nothing shows where it is.
        JobTimeout: libvirt runs another job on the domain.
    """
    monitor = monitor_of(held)
    held.check()
    monitor.owner.check_stop()
    await job.abort_interrupted(held)
    if monitor.has_interrupted_call:  # a stop has left its work to the next owner
        raise job.not_held(held, call)
    # A job must be able to delete its snapshot after an abort request.
    is_cleanup = call.label == "virDomainSnapshotDelete"
    can_abort = operation_for(held.long.kind, call.label) is not None and not is_cleanup
    monitor.owner.note_long_call(LeftCall(job.settings, call, held, can_abort=can_abort))
    if call.resumes_postcopy and await job.runtime.query(postcopy_has_failed, job.domain):
        return START  # even after an abort request: libvirt cannot abort a post-copy migration
    if monitor.state.resuming:
        monitor.state.begin_call()
        if (result := await _earlier_result(job, call, held)) is not START:
            return result
    if _reruns(held.long) and not own_labels(held.long.labels).keys() & {CALL, CALL_ID}:
        _caught_up.add(held.long)  # the end of a handler's step has removed these labels
    if _reruns(held.long):
        monitor.state.lack_evidence()
    if not monitor.state.may_be_working:
        await _await_other_job(job, call, held)
    if abort_of(held.long) and can_abort:
        raise _aborted(call)
    return START


def _reruns(lease: LongLease) -> bool:
    """Return whether the owner runs an earlier owner's code again, also the calls that returned."""
    starts_over = lease.accepted is not None or lease.labels.get(CONTINUED) == RERUN
    return starts_over and lease not in _caught_up


async def _earlier_result(job: LongJob, call: PlannedCall, held: LongHeld) -> Any:
    monitor, own = monitor_of(held), own_labels(held.long.labels)
    host = (await job.runtime.query(host_of, call.conn)).identity
    at_source = host == own.get(SOURCE_ID)
    is_same = _is_same(own, await tracking.describe(job.runtime, call), at_source=at_source)
    if CALL in own:
        monitor.state.doubt()
    monitor.state.expect(Background.JOB if await job.is_working(held) else Background.NONE)
    if monitor.in_background and await _joins_backup(job, call, held, is_same=is_same):
        _caught_up.add(held.long)
        monitor.state.call_succeeded(is_backup=True)
        return 0
    if monitor.in_background:
        await _follow(job, call, held)
    verdict, result = None if CALL_ID in own else Verdict.NOT_DONE, None
    if is_same and call.target is not None:
        verdict, result = await _judge_migration(job, call, own_labels(held.long.labels), host)
    elif at_source and (is_same or CALL_ID in own) and (CALL in own or _reruns(held.long)):
        verdict, result = await _judge_effect(job, call, held, is_same=is_same)
    if verdict in (Verdict.DONE, Verdict.NOT_DONE):
        _caught_up.add(held.long)
    if verdict is Verdict.UNKNOWN:
        monitor.state.settle()
        monitor.state.lack_evidence()
    elif at_source or verdict is Verdict.DONE:
        await tracking.forget_call(held)
    return result if verdict is Verdict.DONE else START


async def _joins_backup(job: LongJob, call: PlannedCall, held: LongHeld, *, is_same: bool) -> bool:
    """Return whether libvirt's running job is the backup that ``call`` asks for."""
    if not proxy.runs_in_background(call.needs.kind):
        return False
    serves = await job.runtime.query(effects.running_backup_serves, call, job.domain)
    if serves is False:  # it counts as another's job, because it may never end
        monitor_of(held).state.expect(Background.NONE)
        return False
    # Each owner may choose another address for a pull backup.
    return is_same or bool(serves and effects.is_pull_backup(call))


async def _judge_effect(
    job: LongJob, call: PlannedCall, held: LongHeld, *, is_same: bool
) -> tuple[Verdict, object]:
    try:
        await _await_other_job(job, call, held)
    except JobTimeout:  # the job must not be kept for work that is not its own
        await tracking.forget_call(held)
        raise
    if not is_same:  # the earlier owner may have made this call before the recorded one
        return Verdict.UNKNOWN, None
    before = evidence_in(own_labels(held.long.labels))[1]
    return await job.runtime.query(effects.judge, call, job.vm, before)


def _is_same(own: Mapping[str, str], new: Mapping[str, str], *, at_source: bool) -> bool:
    """Return whether the labels ``own`` record the call that ``new`` describes."""
    if CALL_ID in own:
        # A stored call can lack its arguments.
        return own[CALL_ID] == new[CALL_ID] and evidence_in(own)[0] in ("", evidence_in(new)[0])
    # A stored call without an id has only its name, and one of two names of its target.
    return own.get(CALL) == new[CALL] and (at_source or own.get(TARGET) == new.get(TARGET))


async def _follow(job: LongJob, call: PlannedCall, held: LongHeld) -> None:
    """Wait for the libvirt job of an earlier owner, as its call did."""
    try:
        has_ended = await job.await_background(held)
    except libvirt.libvirtError:
        raise
    except BaseException:
        monitor_of(held).note_interrupted(partial(job.await_background, held))
        raise
    held.check()
    if not has_ended:
        await job.refuse_failed_postcopy()
        raise _aborted(call) if monitor_of(held).state.stopping else job.not_held(held, call)


async def _judge_migration(
    job: LongJob, call: PlannedCall, own: Mapping[str, str], host: str
) -> tuple[Verdict, object]:
    query = job.runtime.query
    state = await query(state_of, job.domain)
    if state is State.STRANDED:
        raise libvirt.libvirtError(
            f"VM {job.vm!r}: an interrupted migration has left the guest paused, and it may run on"
            f" host {own.get(TARGET)}. Keep this copy, and check the guest on that host"
        )
    if proxy.is_connection(call.target):
        has_left = host != own.get(SOURCE_ID) or state in (State.MIGRATED, State.STOPPED)
        new = await query(find_domain, call.target, job.vm) if has_left else None
        return Verdict.DONE if await query(state_of, new) is State.ACTIVE else Verdict.NOT_DONE, new
    placed = await tracking.placed_hosts(job.settings.jobs, job.vm)
    if has_arrived(own, host, state, placed):
        return Verdict.DONE, 0
    if host != own.get(SOURCE_ID):
        return Verdict.NOT_DONE, None
    if (domain := await query(find_domain, call.conn, job.vm)) is None:
        raise WrongHost(
            f"VM {job.vm!r}: the guest is no longer on host {own.get(SOURCE)}, and may have"
            " arrived. Look the domain up on the target and repeat the call",
            vm=job.vm,
            hosts=placed,
        )
    is_forgotten = list(await query(domain.state)) == _FORGOTTEN
    return Verdict.UNKNOWN if is_forgotten else Verdict.NOT_DONE, None


async def _await_other_job(job: LongJob, call: PlannedCall, held: LongHeld) -> None:
    """Wait until libvirt runs no job on the domain, or an abort is requested."""
    monitor = monitor_of(held)
    deadline = clock.monotonic() + monitor.wait
    while await job.runtime.query(state_of, job.domain) is State.BUSY:
        held.check()
        monitor.owner.check_stop()
        if abort_of(held.long):
            raise _aborted(call)
        if monitor.state.leaving:
            raise job.not_held(held, call)
        if (remaining := deadline - clock.monotonic()) <= 0:
            operation = _OPERATION_NAMES.get(await job.runtime.query(operation_of, job.domain))
            raise JobTimeout(
                f"VM {job.vm!r}: {call.label} was not called, because libvirt runs a job"
                f" ({operation or 'unknown'}) that was begun without distjob. See virsh domjobinfo",
                vm=job.vm,
                job=held.long.job,
            )
        await job.runtime.wait(monitor.wakeup, min(remaining, POLL_INTERVAL))
        monitor.wakeup.clear()


def _aborted(call: PlannedCall) -> libvirt.libvirtError:
    """Return an error with the code that libvirt gives for a job that was aborted."""
    text = f"operation aborted: {call.label}: the job was asked to stop"
    error = libvirt.libvirtError(text)
    code, level = libvirt.VIR_ERR_OPERATION_ABORTED, libvirt.VIR_ERR_ERROR
    error.err = (code, libvirt.VIR_FROM_DOMAIN, text, level, None, None, None, 0, 0)
    return error
