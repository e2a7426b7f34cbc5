"""Remove the tickets of expired sessions from VMs and resources that no client is using.

A *ticket* is a request's entry in a VM's record. Any request for a VM removes the expired ones. But
until then the VM looks busy, and the next request may never come. So one client in each namespace
*sweeps* (scans all VMs and removes them) periodically: the one that holds the job of the reserved
VM `SWEEPER`. It keeps that job while its session lives. The other clients try to get the job at
longer intervals. A sweep also removes the history entries that are too old.

A session that has ended never comes back. So a sweep cannot remove a live ticket, however old the
records are that it has scanned.
"""

from __future__ import annotations

import zlib
from contextlib import suppress
from math import inf

import msgspec

from distjob.errors import DistjobError, RecordError
from distjob.protocol.begin import JobSpec, begin_now
from distjob.protocol.bound import clean_resource
from distjob.protocol.effects import Op
from distjob.protocol.history import remove_old_entries
from distjob.protocol.state import SWEEPER, ClientState
from distjob.protocol.status import JobStatus, VMStatus, scan_records
from distjob.protocol.update import GRACE, no_edit, read_record, update_with_any_session
from distjob.protocol.wait import probe
from distjob.rules.jobs import Job
from distjob.rules.reserved import RESOURCES, is_reserved
from distjob.store import Entry

PERIOD = 60.0
"""Minimum time between two sweeps, in seconds."""
PERIOD_IN_TTLS = 6
"""Minimum time between two sweeps, in session TTLs."""
PERIOD_IN_SCANS = 100
"""Minimum time between two sweeps, in durations of the last scan: scans take at most 1 %."""
_SWEEPER_SPEC = JobSpec("sweep", job=Job.MODIFY)


def sweep(state: ClientState) -> Op[list[VMStatus]]:
    """Remove the tickets of all expired sessions. Return the affected VMs with only those tickets.

    Resources are swept too, but not returned. An async job or a place that outlives its owner
    stays, as an orphan. Unreadable records are skipped. Raises `BackendUnavailable`,
    `OutcomeUnknown` or `ClientClosed`.
    """
    candidates, scanned = yield from _find_candidates(state)
    yield from _remove_expired(state, candidates)
    yield from remove_old_entries(state, scanned)
    return [status for status in candidates if not (status.idle or is_reserved(status.vm))]


def periodic_sweep(state: ClientState) -> Op[None]:
    """Sweep if this client is the sweeper or can become it, then schedule the next sweep."""
    scan_duration = 0.0
    try:
        if SWEEPER in state.holdings.by_vm or (yield from begin_now(state, SWEEPER, _SWEEPER_SPEC)):
            state.set_deadline(inf)  # lift the deadline that `begin_now` set for requests
            started_at = state.clock.monotonic()
            try:
                candidates, scanned = yield from _find_candidates(state)
            finally:
                scan_duration = state.clock.monotonic() - started_at
            yield from _remove_expired(state, candidates)
            yield from remove_old_entries(state, scanned)
    except DistjobError:
        pass  # the next sweep tries again
    finally:
        state.cleanup.schedule_sweep(next_sweep(state, scan_duration))
        state.cleanup.housekeeping_wakeup.set()


def next_sweep(state: ClientState, scan_duration: float = 0.0) -> float:
    """Return the time of this client's next sweep, on the local clock."""
    delay = max(PERIOD, PERIOD_IN_TTLS * state.ttl, PERIOD_IN_SCANS * scan_duration)
    if SWEEPER not in state.holdings.by_vm:
        # Jitter between 1 and 3. It comes from a hash because the protocol must be deterministic.
        delay *= 1 + 2 * zlib.crc32(f"{state.owner}{state.clock.wall()}".encode()) / 2**32
    return state.clock.monotonic() + delay


def _find_candidates(state: ClientState) -> Op[tuple[list[VMStatus], list[Entry]]]:
    """Return the VMs with expired tickets (listing only these), and the idle VMs with a record.

    A resource that has a place without an owner is included too. The second result has all values
    of the scan.
    """
    scanned: list[Entry] = []
    statuses = yield from scan_records(state, scanned)
    pairs = [(status, _only_expired(status)) for status in statuses if not status.unreadable]
    return [
        expired
        for status, expired in pairs
        if status.idle or not expired.idle or _has_unowned_place(status)
    ], scanned


def _has_unowned_place(status: VMStatus) -> bool:
    return is_reserved(status.vm) and any(place.left for place in status.holders)


def _remove_expired(state: ClientState, candidates: list[VMStatus]) -> Op[None]:
    for status in candidates:
        state.check_open()
        ended = frozenset(job.session for job in (*status.holders, *status.waiters))
        with suppress(RecordError):  # the record was damaged after the scan
            if status.idle:  # the record may have eviction notices of sessions that have ended
                state.set_deadline(state.clock.monotonic() + 2 * GRACE)
                snapshot = yield from read_record(state, status.vm)
                ended, _ = yield from probe(state, snapshot.record.sessions())
            if ended:
                yield from update_with_any_session(state, status.vm, no_edit, ended)
            if name := RESOURCES.name_of(status.vm):
                yield from clean_resource(state, name)


def _only_expired(status: VMStatus) -> VMStatus:
    holders = tuple(filter(_is_expired, status.holders))
    waiters = tuple(filter(_is_expired, status.waiters))
    return msgspec.structs.replace(status, holders=holders, waiters=waiters)


def _is_expired(job: JobStatus) -> bool:
    """Return whether to remove the job. An async job without an owner stays for adoption."""
    # `left` is set if an async job has no owner.
    return not job.alive and not job.left
