"""The compare-and-set loop for values that have no queue.

Unlike the loop in update.py, it caches nothing and wakes no session.
"""

from __future__ import annotations

from collections.abc import Callable

from distjob.protocol.effects import Commit, Op, Read, perform
from distjob.protocol.retry import SessionEnded, settle
from distjob.protocol.state import Session
from distjob.rules.keys import Key, Kind
from distjob.store import Committed, Gone, Reply, Versioned


def rewrite(
    session: Session,
    key: Key[Kind],
    edit: Callable[[Versioned], bytes | None],
    send: Callable[[Commit], Op[Reply]] = perform,
) -> Op[bool]:
    """Replace the value of ``key`` with the result of ``edit``, which runs again after a conflict.

    Args:
        session: The session in whose name the commit is sent.
        key: The value to replace.
        edit: Returns the new value, None to delete the record, or the stored value itself (the same
            object) to write nothing.
        send: Sends a commit and returns the reply.

    Returns:
        Whether a value was committed.

    Raises:
        SessionEnded: ``session`` has ended. Nothing was changed.
        BackendUnavailable: The store is unreachable, or did not answer the commit.
    """
    while True:
        if key in session.in_doubt:
            yield from settle(session)
        stored = yield from perform(Read(key))
        if (value := edit(stored)) is stored.value:
            return False
        reply = yield from send(Commit(key, stored.version, value, session.id, frozenset()))
        if isinstance(reply, Committed):
            return True
        if isinstance(reply, Gone):
            raise SessionEnded
