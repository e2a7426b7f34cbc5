"""Wait until a VM has no holder, without requesting a job.

The store wakes only the sessions that are in a record, so this polls, with exponential backoff.
While the store pauses grants, it may have lost a job whose lease is valid, so no VM counts as idle.
"""

from __future__ import annotations

from functools import partial

from distjob.errors import BackendUnavailable, JobTimeout, OutcomeUnknown
from distjob.protocol.effects import Commit, Op, Wait, perform
from distjob.protocol.flow import admit
from distjob.protocol.retry import GRACE, SessionEnded, with_session
from distjob.protocol.state import ClientState, Session
from distjob.protocol.state.window import Priority
from distjob.protocol.status import holder_statuses
from distjob.protocol.update import no_edit, read_record, update_with_any_session
from distjob.protocol.wait import find_expired
from distjob.rules.keys import Key
from distjob.rules.messages import describe_holder
from distjob.rules.queue import Record
from distjob.rules.vm import VM
from distjob.store import NO_VERSION, Gone, Marked, Paused, Stale

FIRST_INTERVAL, MAX_INTERVAL = 0.1, 1.0
"""Seconds between two reads. The interval doubles, but never exceeds a third of the TTL."""


def wait_idle(state: ClientState, vm: str, wait: float) -> Op[None]:
    """Wait for at most ``wait`` seconds until ``vm`` has no live holder and no job without owner.

    Raises `JobTimeout`, `BackendUnavailable`, `RecordError` or `ClientClosed`.
    """
    key, started_at, interval = Key(VM, vm), state.clock.monotonic(), FIRST_INTERVAL
    while True:
        time_left = started_at + wait - state.clock.monotonic()
        yield from admit(state, Priority.QUERY, time_left if wait else None)
        state.check_open()
        state.set_deadline(max(started_at + wait, state.clock.monotonic()) + 2 * GRACE)
        try:
            record = yield from _read_without_expired(state, key)
            is_held = any(record.holders())
            if state.pauses and not (is_held or state.paused()):
                yield from with_session(state, partial(_check_for_pause, state, key))
        except BackendUnavailable as error:
            time_left = started_at + max(wait, GRACE) - state.clock.monotonic()
            if time_left <= 0 or error.full:
                raise
        else:
            if not (is_held or state.paused()):
                return
            time_left = started_at + wait - state.clock.monotonic()
            if time_left <= 0:
                raise _timeout(state, key, record, wait - time_left)
        yield from perform(Wait(min(interval, state.ttl / 3, time_left)))
        interval = min(2 * interval, MAX_INTERVAL)


def _read_without_expired(state: ClientState, key: Key) -> Op[Record]:
    """Read the record. As a request would, first remove the jobs of expired sessions."""
    record = (yield from read_record(state, key)).record
    if not (ended := (yield from find_expired(state, record))):
        return record
    try:
        return (yield from update_with_any_session(state, key, no_edit, ended)).snapshot.record
    except OutcomeUnknown as error:  # the caller has asked for no change
        raise BackendUnavailable(str(error)) from error


def _check_for_pause(state: ClientState, key: Key, session: Session) -> Op[None]:
    """Ask the store whether grants are paused, with a commit that it never applies."""
    value = Marked(b"never stored")
    value.exclusive = True
    while True:
        reply = yield Commit(key, NO_VERSION, value, session.id, frozenset())
        if isinstance(reply, Gone):
            raise SessionEnded
        if isinstance(reply, Paused):
            state.note_pause(reply.seconds, reply.why)
        if isinstance(reply, Paused | Stale):  # otherwise a settle has rejected the commit
            return


def _timeout(state: ClientState, key: Key, record: Record, waited: float) -> JobTimeout:
    wall = state.clock.wall()
    details = "; ".join(describe_holder(slot, holder, wall) for slot, holder in record.holders())
    verb = "is not" if details else "may not be"
    return JobTimeout(
        f"{key} {verb} idle after {waited:.1f} s: {details or state.describe_pause()}",
        **key.fields,
        blockers=tuple(holder for _, holder in record.holders()),
        holders=holder_statuses(key, record, wall),
        paused=not details or state.paused(),
    )
