"""Accept jobs on behalf of another job, and wait for them."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import cast

from msgspec.structs import replace

from distjob.errors import (
    BadRequest,
    ConfigError,
    JobFailed,
    JobTimeout,
    OutcomeUnknown,
    QueueFull,
    RecordError,
    WrongJob,
)
from distjob.history import protocol as history
from distjob.protocol import admin, async_job, begin, lease
from distjob.protocol.effects import Op
from distjob.protocol.requests import JobRequest
from distjob.protocol.retry import GRACE
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState, HeldJob
from distjob.rules.keys import Key
from distjob.rules.ownerless import acceptance_of
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Progress
from distjob.rules.vm import VM
from distjob.worker import protocol
from distjob.worker.rules import (
    have_same_key,
)

MAX_NAMED_JOBS = 3
"""The error of `delegate` names this many jobs."""


def delegate(state: ClientState, held: HeldJob, kind: object, vms: object) -> Op[None]:
    """Accept a job on each of ``vms`` for the job ``held``, and wait until all have ended."""
    if (parent := acceptance_of(held.more)) is None:
        raise BadRequest(f"{held.key}: delegate needs the job that a worker has given to a handler")
    if not isinstance(vms, Mapping) or held.key.name in vms:
        raise BadRequest(
            f"{held.key}: delegate takes {{vm: labels, ...}} for other VMs, got {vms!r:.60}"
        )
    if history.buffer_of(state) is None:
        raise ConfigError("delegate reads outcomes from the history; set 'history: true'")
    key = f"{held.key.name}/{parent.ticket}/{kind}"
    parts = [_Part(held, vm, protocol.request_for(vm, kind, vms[vm], key, "")) for vm in vms]
    interval, phase, total = protocol.FIRST_INTERVAL, f"delegating {kind}", float(len(parts))
    if held.phase == phase and held.progress:  # this attempt may omit the VMs that are finished
        total = max(total, held.progress.total or 0)
    # The phase keeps a worker from ending this job while the others may be running.
    yield from _set_phase(state, held, phase)
    while pending := [part for part in parts if part.outcome is None]:
        started_at = state.clock.monotonic()
        for part in pending:
            lease.require_held(state, held)
            try:
                yield from on_shard(state, part.vm, part.advance)
            except (begin.Busy, JobTimeout, QueueFull, *protocol.OUTAGE):
                continue  # the next round tries again
            except RecordError:
                part.outcome = "unreadable"
        left = sum(part.outcome is None for part in parts)
        if (progress := Progress(total - left, total, "jobs")) != held.progress:
            yield from async_job.set_progress(state, held, progress, timeout=GRACE)
        if left:  # spend at most half of the time on reads
            yield from protocol.sleep(max(interval, min(state.clock.monotonic() - started_at, 2.0)))
            interval = min(2 * interval, protocol.MAX_INTERVAL)
    yield from _set_phase(state, held, "")
    if failed := [f"{part.vm} ({part.outcome})" for part in parts if part.outcome != "done"]:
        more = ", ..." if len(failed) > MAX_NAMED_JOBS else ""
        named = ", ".join(failed[:MAX_NAMED_JOBS])
        raise JobFailed(f"{len(failed)} of {len(parts)} jobs are not done: {named}{more}")


def _set_phase(state: ClientState, held: HeldJob, phase: str) -> Op[None]:
    while True:
        with suppress(*protocol.OUTAGE):  # retry until the job is lost
            return (yield from async_job.update_job(state, held, phase=phase, timeout=GRACE))
        yield from protocol.sleep(protocol.MAX_INTERVAL)


class _Part:
    """One job of a `delegate` call."""

    def __init__(self, parent: HeldJob, vm: str, request: JobRequest) -> None:
        self.vm = vm
        self.outcome: str | None = None
        """The job's final state, with the public part of its error."""
        self._parent, self._request = parent, request
        self._ticket: str | None = None

    def advance(self, state: ClientState) -> Op[None]:
        """Accept the job if its VM allows that, forward an abort request, or note the outcome."""
        abort = self._parent.abort
        if self._ticket is None and abort is not None:  # an earlier attempt may have accepted it
            self._ticket = yield from _find_part(state, self.vm, protocol.ticket_of(self._request))
            if self._ticket is None:
                self.outcome = "aborted"
                return
        elif self._ticket is None:
            self._ticket = yield from self._accept(state)
        try:
            found = yield from protocol.look_up(state, self.vm, self._ticket)
        except (WrongJob, OutcomeUnknown):
            self.outcome = "unknown"
            return
        if found.state not in ("waiting", "running"):
            cause = found.public()["reason"] or found.error
            self.outcome = f"{found.state}: {cause}" if cause else found.state
        elif abort is not None and found.status is not None and found.status.abort is None:
            with suppress(WrongJob):
                yield from admin.abort(state, self.vm, abort.reason, self._ticket)

    def _accept(self, state: ClientState) -> Op[str]:
        """Accept the job. Join the VM's queue only behind sync jobs, so that other VMs go on."""
        try:
            return (
                yield from protocol.accept_unless_found(
                    state, self.vm, self._request, None, _find_part
                )
            )
        except begin.Busy:
            if cast("JobRecord", state.cache.last(Key(VM, self.vm)).record).async_ is not None:
                raise
        request = replace(self._request, will_retry=True)
        return (yield from protocol.accept_unless_found(state, self.vm, request, GRACE, _find_part))


def _find_part(state: ClientState, vm: str, ticket: str) -> Op[str | None]:
    """Return the ticket of the job that an earlier attempt has accepted for this part, if any.

    A job with other labels counts only until its end: it may be that of an earlier `delegate` call.
    """
    present, *past = yield from protocol.known_tickets(state, vm)
    if ticket in past:
        return ticket
    return present if have_same_key(ticket, present) else None
