"""Remove the bound places whose jobs are gone.

A place that is *bound* to an async job (rules/binding.py) is taken while its owner's session lives
or the job exists. The client that ends, discards or evicts the job also removes the place. But that
client may crash in between, or be an earlier release. So each client that is blocked by a bound
place without a live owner reads the job's VM, and removes the place if the job is gone. The sweep
does the same.

A place is bound after its job was granted, and a job that has ended never comes back. So one read
that does not find the job is enough.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from math import inf
from typing import NamedTuple

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.protocol.effects import Op, Remaining, perform
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState, Session, Snapshot
from distjob.protocol.update import GRACE, read_record, update_record, update_with_any_session
from distjob.rules.binding import binding_of, find_job
from distjob.rules.record import JobRecord
from distjob.rules.reserved import RESOURCES
from distjob.rules.resource import as_resource
from distjob.rules.ticket import Holder

STORE_ERRORS = (BackendUnavailable, OutcomeUnknown, RecordError, ClientClosed)
"""After one of these errors a place stays taken, until a waiter or the sweep removes it."""


class Stale(NamedTuple):
    """The result of `find_stale`."""

    tickets: frozenset[str]
    """The tickets of the places to remove."""
    recheck: float
    """The seconds after which the job of another place may have expired with its session."""

    def remove(self, state: ClientState, record: JobRecord) -> tuple[JobRecord, None]:
        """Return ``record`` without these places, as an edit does."""
        return record.remove(self.tickets, wall=state.clock.wall()), None


def find_stale(state: ClientState, record: JobRecord) -> Op[Stale]:
    """Find the bound places that have no live owner and no job. Raises `BackendUnavailable`."""
    places = [place for place in as_resource(record).places if place.bound]
    sessions = frozenset(place.ticket.session for place in places if not place.owner_gone)
    remaining = (yield from perform(Remaining(sessions))) if sessions else {}
    tickets, recheck = set(), inf
    for place in places:
        if not place.owner_gone and remaining.get(place.ticket.session, 0.0) > 0:
            continue
        seconds = 0.0
        for vm, job_id in place.bound:
            try:
                read = partial(_lifetime, vm=vm, job_id=job_id)
                seconds = max(seconds, (yield from on_shard(state, vm, read)))
            except (BackendUnavailable, RecordError):
                seconds = inf  # the job may exist
        if seconds > 0:
            recheck = min(recheck, seconds)
        else:
            tickets.add(place.ticket.id)
    return Stale(frozenset(tickets), recheck)


def _lifetime(state: ClientState, vm: str, job_id: str) -> Op[float]:
    """Return the seconds until an async job could end by itself, or 0 if it is gone."""
    if state.run_on_shard is not None:  # this runs on its own, without the deadline of the caller
        state.set_deadline(state.clock.monotonic() + 2 * GRACE)
    ended = ""
    while True:
        job = find_job((yield from read_record(state, vm)).record, job_id)
        if job is None:
            return 0.0
        if job.owner_gone or job.outlives:
            return inf
        session = job.ticket.session
        if session == ended:
            return 0.0
        seconds = (yield from perform(Remaining(frozenset((session,))))).get(session, 0.0)
        if seconds > 0:
            return seconds
        ended = session  # read again: the owner may have detached the job before its session ended


def remove_stale(
    state: ClientState, session: Session, key: str, record: JobRecord, deadline: float
) -> Op[tuple[Snapshot | None, float]]:
    """Remove the stale places of ``record`` for a request. Raises as `update_record`.

    Return the new record, or None if no place was stale, and `Stale.recheck`.
    """
    try:
        stale = yield from find_stale(state, record)
    except BackendUnavailable:
        return None, GRACE
    if not stale.tickets:
        return None, stale.recheck
    edit = partial(stale.remove, state)
    update = yield from update_record(state, session, key, edit, deadline=deadline)
    return update.snapshot, stale.recheck


def clean_resource(state: ClientState, name: str, gone: tuple[str, str] | None = None) -> Op[None]:
    """Remove the stale places of a resource. Raises `STORE_ERRORS`.

    With ``gone``, a VM and a job id, remove the place of that job instead, even if it has an owner.
    """
    key = RESOURCES.key_of(name)

    def remove_gone(record: JobRecord) -> tuple[JobRecord, None]:
        tickets = [place.ticket.id for place in as_resource(record).places if gone in place.bound]
        return record.remove(tickets, wall=state.clock.wall()), None

    if gone:
        yield from update_with_any_session(state, key, remove_gone)
        return
    state.set_deadline(state.clock.monotonic() + 2 * GRACE)
    stale = yield from find_stale(state, (yield from read_record(state, key)).record)
    if stale.tickets:
        yield from update_with_any_session(state, key, partial(stale.remove, state))


def free_places_of(state: ClientState, vm: str, job: Holder) -> Op[None]:
    """Free the places of a job that this client has just discarded or evicted."""
    if (binding := binding_of(job)) is None:
        return
    gone = None if binding.joint else (vm, binding.job)
    for name in reversed(binding.resources):
        with suppress(*STORE_ERRORS):
            yield from on_shard(state, name, partial(clean_resource, name=name, gone=gone))
