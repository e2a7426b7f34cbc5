"""Remove the bound permits whose jobs are gone.

A permit that is *bound* to an async job (binding.py) is taken while its owner's session lives
or the job exists. The client that ends, discards or evicts the job also removes the permit. But
that client may crash in between. So each client that is blocked by a bound permit without a live
owner reads the job's VM, and removes the permit if the job is gone. The sweep does the same.

A permit is bound after its job was granted, and a job that has ended never comes back. So one read
that does not find the job is enough. After an error of the store, the permit stays taken.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import NamedTuple, cast

from distjob.errors import BackendUnavailable, RecordError
from distjob.limits.announcements import ANNOUNCEMENT, abort, evict, read_targets
from distjob.limits.binding import binding_of, find_job
from distjob.limits.kind import RESOURCE, as_resource
from distjob.protocol.commit import LONG_QUEUE
from distjob.protocol.effects import Op, Scanned
from distjob.protocol.retry import GRACE, STORE_ERRORS
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState, Extension, Session, Snapshot
from distjob.protocol.update import read_record, update_record, update_with_any_session
from distjob.protocol.wait import PROBE_DELAY, BlockerCheck, probe
from distjob.rules.keys import Key
from distjob.rules.queue import Record
from distjob.rules.record import JobRecord
from distjob.rules.status import JobStatus, VMStatus
from distjob.rules.ticket import Holder, Ticket, becomes_orphan
from distjob.rules.vm import VM

MAX_POLLS = 8
"""The clients far back in a resource's queue together read it this often in half a TTL."""


class StalePermits(NamedTuple):
    """The result of `find_stale`."""

    tickets: frozenset[str]
    """The tickets of the permits to remove."""
    recheck: float
    """The seconds after which the job of another permit may have expired with its session."""

    def remove(self, state: ClientState, record: Record) -> tuple[Record, None]:
        """Return ``record`` without these permits, as an edit does."""
        return record.remove(self.tickets, wall=state.clock.wall()), None


def find_stale(state: ClientState, record: Record) -> Op[StalePermits]:
    """Find the bound permits that have no live owner and no job. Raises `BackendUnavailable`."""
    permits = [permit for permit in as_resource(record).permits if permit.bound]
    sessions = frozenset(permit.ticket.session for permit in permits if not permit.owner_gone)
    ended, _ = yield from probe(state, sessions)
    tickets, recheck = set(), inf
    for permit in permits:
        if not permit.owner_gone and permit.ticket.session not in ended:
            continue
        seconds = 0.0
        for vm, job_id in permit.bound:
            try:
                read = partial(_lifetime, vm=vm, job_id=job_id)
                seconds = max(seconds, (yield from on_shard(state, vm, read)))
            except (BackendUnavailable, RecordError):
                seconds = inf  # the job may exist
        if seconds > 0:
            recheck = min(recheck, seconds)
        else:
            tickets.add(permit.ticket.id)
    return StalePermits(frozenset(tickets), recheck)


def _lifetime(state: ClientState, vm: str, job_id: str) -> Op[float]:
    """Return the seconds until an async job could end by itself, or 0 if it is gone."""
    if state.run_on_shard is not None:  # this runs on its own, without the deadline of the caller
        state.set_deadline(state.clock.monotonic() + 2 * GRACE)
    ended = ""
    while True:
        job = find_job(
            cast("JobRecord", (yield from read_record(state, Key(VM, vm))).record), job_id
        )
        if job is None:
            return 0.0
        if job.owner_gone or becomes_orphan(job):
            return inf
        session = job.ticket.session
        if session == ended:
            return 0.0
        has_ended, seconds = yield from probe(state, frozenset((session,)))
        if not has_ended:
            return seconds
        ended = session  # read again: the owner may have detached the job before its session ended


class StaleCheck(BlockerCheck):
    """Removes the stale permits that block one request."""

    __slots__ = ("_due", "_unowned")

    def __init__(self) -> None:
        self._unowned: list[str] = []
        self._due = inf

    def due_at(self, record: Record, ticket_id: str) -> float:
        """Make the first waiter check at once if there is a new permit without an owner."""
        if record.queue[0].id != ticket_id:
            return inf
        unowned = [permit.ticket.id for permit in as_resource(record).permits if permit.owner_gone]
        if unowned != self._unowned:
            self._unowned, self._due = unowned, -inf
        return self._due if unowned else inf

    def poll_interval(self, state: ClientState, session: Session, record: Record, /) -> float:
        """Poll less often far back in a queue of many clients: each poll reads all its tickets."""
        if any(ticket.session == session.id for ticket in record.queue[:LONG_QUEUE]):
            return state.ttl / 2
        clients = len({ticket.session for ticket in record.queue})
        return state.ttl / 2 * max(1.0, clients / MAX_POLLS)

    def run(
        self, state: ClientState, session: Session, key: Key, record: Record, deadline: float
    ) -> Op[Snapshot | None]:
        snapshot = None
        try:
            stale = yield from find_stale(state, record)
        except BackendUnavailable:
            stale = StalePermits(frozenset(), GRACE)
        if stale.tickets:
            edit = partial(stale.remove, state)
            snapshot = (
                yield from update_record(state, session, key, edit, deadline=deadline)
            ).snapshot
        self._due = state.clock.monotonic() + min(stale.recheck + PROBE_DELAY, state.ttl / 2)
        return snapshot


def clean_resource(state: ClientState, name: str, gone: tuple[str, str] | None = None) -> Op[None]:
    """Remove the stale permits of a resource. Raises `STORE_ERRORS`.

    With ``gone``, a VM and a job id, remove the permit of that job instead, even if it has an
    owner.
    """
    key = Key(RESOURCE, name)

    def remove_gone(record: Record) -> tuple[Record, None]:
        tickets = [
            permit.ticket.id for permit in as_resource(record).permits if gone in permit.bound
        ]
        return record.remove(tickets, wall=state.clock.wall()), None

    if gone:
        yield from update_with_any_session(state, key, remove_gone)
        return
    state.set_deadline(state.clock.monotonic() + 2 * GRACE)
    stale = yield from find_stale(state, (yield from read_record(state, key)).record)
    if stale.tickets:
        yield from update_with_any_session(state, key, partial(stale.remove, state))


class Resources(Extension):
    """Adds the kinds of records, and frees the permits of jobs that this client finds gone."""

    kinds = (RESOURCE, ANNOUNCEMENT)

    def __init__(self, state: ClientState) -> None:
        self._state = state

    def waiting_elsewhere(self, vm: str) -> Op[Sequence[Ticket]]:
        announced = yield from read_targets(self._state, vm)
        return [ticket for ticket, target in announced if not target.is_vm]

    def evict_elsewhere(
        self, vm: str, tickets: Collection[str], reason: str
    ) -> Op[list[JobStatus]]:
        return evict(self._state, vm, tickets, reason)

    def abort_elsewhere(
        self, vm: str, ticket: str, reason: str, job: Ticket | None
    ) -> Op[JobStatus | None]:
        return abort(self._state, vm, ticket, reason, job)

    def jobs_removed(self, key: Key, jobs: Sequence[Holder], *_: object) -> Op[None]:
        for binding in filter(None, (binding_of(job.more) for job in jobs)):
            gone = None if binding.joint else (key.name, binding.job)
            for name in reversed(binding.resources):
                with suppress(*STORE_ERRORS):
                    clean = partial(clean_resource, name=name, gone=gone)
                    yield from on_shard(self._state, name, clean)

    def swept(self, _scanned: Scanned, statuses: Mapping[Key, VMStatus], **_: bool) -> Op[None]:
        for key, status in statuses.items():
            if key.kind is RESOURCE and any(permit.left for permit in status.holders):
                self._state.check_open()
                with suppress(RecordError):  # the record was damaged after the scan
                    yield from clean_resource(self._state, key.name)
