"""The compare-and-set loop for values that have no queue.

Unlike the loop in update.py, it caches nothing and wakes no session.

An empty value in a range is a *reservation*. It means the same as no value, but has a version. A
commit that expects this version fails if the value was created and deleted in between, which a
commit that expects `ABSENT` would not notice. An edit that wants no value deletes a reservation,
because a commit in flight could otherwise bring back a value that the edit has found deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from distjob.errors import RecordError
from distjob.protocol.effects import Commit, CommitRange, Op, Read, ReadMany, ReadRange, perform
from distjob.protocol.retry import SessionEnded, settle
from distjob.protocol.state import ClientState, Session
from distjob.rules.keys import Location, RangeKey
from distjob.store import ABSENT, Committed, Gone, Marked, Versioned

RESERVATION = b""
BATCH_SIZE = 100
"""Values to read at a time. etcd accepts 128 operations in a request by default."""


def read_value(key: Location) -> Op[Versioned]:
    """Return the value of ``key``. For a reservation it is None, with the reservation's version."""
    if not isinstance(key, RangeKey):
        return (yield from perform(Read(key)))
    stored = yield from perform(ReadRange(key))
    return Versioned(stored.version, stored.value or None)


def read_in_batches(range_: str | None, names: Sequence[str]) -> Op[dict[str, Versioned]]:
    """Return by name the values that `ReadMany` can read. The caller reads the others singly."""
    found = {}
    for start in range(0, len(names), BATCH_SIZE):
        batch = names[start : start + BATCH_SIZE]
        with suppress(RecordError):
            if len(batch) > 1 and (values := (yield from perform(ReadMany(range_, batch)))):
                for name, stored in zip(batch, values, strict=True):
                    is_reservation = range_ is not None and stored.value == RESERVATION
                    found[name] = Versioned(stored.version, None) if is_reservation else stored
    return found


def commit_value(
    session: Session, key: Location, expected: int, value: bytes | None
) -> Op[int | None]:
    """Compare and set. Return the new version, or None if nothing was changed.

    Raises:
        SessionEnded: ``session`` has ended. Nothing was changed.
        BackendUnavailable: The store is unreachable, or did not answer.
    """
    reply = yield (
        CommitRange(key, expected, value, session.id)
        if isinstance(key, RangeKey)
        else Commit(key, expected, value, session.id, frozenset())
    )
    if isinstance(reply, Gone):
        raise SessionEnded
    return reply.version if isinstance(reply, Committed) else None


def replicated(state: ClientState, value: bytes) -> bytes:
    """Mark ``value`` so that its commit survives a failover or a power cut.

    A store that can lose writes (``state.pauses``) recovers by granting no jobs until the lost
    leases have expired. That does not cover a value that never expires.
    """
    if not (state.pauses or state.syncs):
        return value
    marked = Marked(value)
    marked.replicated = True
    return marked


def rewrite(
    session: Session,
    key: Location,
    edit: Callable[[Versioned], bytes | None],
    send: Callable[[int, bytes | None], Op[int | None]] | None = None,
) -> Op[bool]:
    """Replace the value of ``key`` with the result of ``edit``, which runs again after a conflict.

    Args:
        session: The session in whose name the commit is sent.
        key: The value to replace.
        edit: Returns the new value, None to delete the record, or the stored value itself (the same
            object) to write nothing.
        send: Replaces `commit_value`, and takes its last two arguments.

    Returns:
        Whether a value was committed. Raises as `commit_value`.
    """
    send = send or partial(commit_value, session, key)
    while True:
        if key in session.in_doubt:
            yield from settle(session)
        stored = yield from read_value(key)
        if (value := edit(stored)) is not stored.value:
            if (yield from send(stored.version, value)):
                return True
            continue
        is_reservation = value is None and stored.version != ABSENT
        if not is_reservation or (yield from commit_value(session, key, stored.version, None)):
            return False
