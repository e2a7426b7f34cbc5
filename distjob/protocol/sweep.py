"""What dead controllers have left on VMs for which nobody has asked since.

Whoever requests a job there takes it out in passing. But until then the VM looks busy, and perhaps
nobody asks for years. So one client of each namespace sweeps now and then: the one that holds the
job of `SWEEPER`, for as long as it lives. The others try to get that job, more rarely.

A session that has ended never lives again, so nothing is taken from the living, however old the
record is that was looked at.
"""

from __future__ import annotations

import zlib
from contextlib import suppress
from math import inf

import msgspec

from distjob.errors import DistjobError, RecordError
from distjob.protocol.admin import update_with_any_session
from distjob.protocol.begin import JobSpec, begin_now
from distjob.protocol.effects import Op, Within, perform
from distjob.protocol.state import SWEEPER, ClientState
from distjob.protocol.status import JobStatus, VMStatus, scan_statuses
from distjob.protocol.update import GRACE, read_record
from distjob.protocol.wait import probe
from distjob.rules.jobs import Job
from distjob.rules.record import JobRecord

PERIOD = 60.0
"""Seconds between two sweeps, at least."""
TTLS = 6
"""So many TTLs are between them, at least."""
SHARE = 100
"""Looking around takes one part in so many of the sweeper's time, at most."""
_WISH = JobSpec("sweep", job=Job.MODIFY)


def sweep(state: ClientState) -> Op[list[VMStatus]]:
    """Void what ended sessions hold and wait for, on all VMs; each VM with that alone.

    An async job that outlives its owner stays, an orphan; so does a record that can't be read.
    Raises BackendUnavailable, OutcomeUnknown, ClientClosed.
    """
    found = yield from _look_around(state)
    yield from _take_out(state, found)
    return [vm for vm in found if not vm.idle]


def periodic_sweep(state: ClientState) -> Op[None]:
    """Sweep, if this client is the namespace's sweeper or becomes it now."""
    took = 0.0
    try:
        if SWEEPER in state.holdings.by_vm or (yield from begin_now(state, SWEEPER, _WISH)):
            yield from perform(Within(inf))  # that was to be answered soon, and a sweep takes long
            begun = state.clock.monotonic()
            try:
                found = yield from _look_around(state)
            finally:
                took = state.clock.monotonic() - begun
            yield from _take_out(state, found)
    except DistjobError:
        pass  # whatever it is, the next turn comes
    finally:
        state.cleanup.sweep_at = next_sweep(state, took)
        state.cleanup.housekeeping_wakeup.set()


def next_sweep(state: ClientState, took: float = 0.0) -> float:
    """When it is this client's turn, on the local clock; of many clients each has another moment.

    ``took``: seconds, to look around.
    """
    pause = max(PERIOD, TTLS * state.ttl, SHARE * took)
    if SWEEPER not in state.holdings.by_vm:
        pause *= 1 + 2 * zlib.crc32(f"{state.owner}{state.clock.wall()}".encode()) / 2**32
    return state.clock.monotonic() + pause


def _look_around(state: ClientState) -> Op[list[VMStatus]]:
    there = yield from scan_statuses(state)
    found = [(vm, _of_the_dead(vm)) for vm in there if not vm.unreadable]
    return [dead for vm, dead in found if vm.idle or not dead.idle]


def _take_out(state: ClientState, found: list[VMStatus]) -> Op[None]:
    for vm in found:
        state.check_open()
        ended = frozenset(job.session for job in (*vm.holders, *vm.waiters))
        with suppress(RecordError):  # damaged since
            if vm.idle:  # somebody is to be told of his eviction, and may have died
                yield from perform(Within(state.clock.monotonic() + 2 * GRACE))
                view = yield from read_record(state, vm.vm)
                ended, _ = yield from probe(state, view.record.sessions())
            if ended:
                yield from update_with_any_session(state, vm.vm, _nothing_else, ended)


def _of_the_dead(vm: VMStatus) -> VMStatus:
    holders, waiters = (tuple(filter(_is_expired, jobs)) for jobs in (vm.holders, vm.waiters))
    return msgspec.structs.replace(vm, holders=holders, waiters=waiters)


def _is_expired(job: JobStatus) -> bool:
    """One without an owner is nobody's: it waits for who adopts it."""
    return not job.alive and not job.left


def _nothing_else(record: JobRecord) -> tuple[JobRecord, None]:
    return record, None
