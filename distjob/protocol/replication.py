"""Confirm that what a VM's record shows will survive a failover.

A read shows only what the primary has. So the record is committed again, unchanged, as
`Marked.replicated`. The change to confirm is an earlier, ordinary commit: it takes effect even if a
replica is lost, and only its acknowledgment fails.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from copy import copy

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown
from distjob.protocol.commit import IDLE_VALUE
from distjob.protocol.effects import Op
from distjob.protocol.retry import GRACE, STORE_ERRORS, SessionEnded
from distjob.protocol.rewrite import rewrite
from distjob.protocol.state import ClientState
from distjob.protocol.update import update_with_any_session
from distjob.rules.keys import Key
from distjob.rules.record import JobRecord


def confirm(
    state: ClientState, key: Key, change: str, is_in: Callable[[JobRecord], bool]
) -> Op[None]:
    """Wait until the replicas have a record that shows a change, if the store can lose writes.

    Args:
        state: The client's state.
        key: The VM's record.
        change: The name of the change in an error.
        is_in: Returns whether a record shows the change.

    Raises:
        OutcomeUnknown: The replicas do not confirm the record, or it no longer shows the change.
    """
    if not state.pauses:
        return

    def edit(record: JobRecord) -> tuple[JobRecord, bool]:
        return (copy(record), True) if is_in(record) else (record, False)

    try:
        update = yield from update_with_any_session(state, key, edit, replicated=True)
    except (BackendUnavailable, OutcomeUnknown, ClientClosed) as error:
        yield from _delete_if_idle(state, key)
        cause = str(error).removeprefix(f"{key}: ")
        text = f"{key}: {change} is in effect, but a failover could undo it: {cause}"
        raise OutcomeUnknown(text, **key.fields) from error
    if update.snapshot.record.idle:
        yield from _delete_if_idle(state, key)
    if not update.result:
        text = f"{key}: the store no longer shows {change}; repeat the call"
        raise OutcomeUnknown(text, **key.fields)


def _delete_if_idle(state: ClientState, key: Key) -> Op[None]:
    if (session := state.session) is not None:
        state.set_deadline(state.clock.monotonic() + GRACE)
        with suppress(SessionEnded, *STORE_ERRORS):  # the end of the VM's next job deletes it
            yield from rewrite(
                session, key, lambda stored: None if stored.value == IDLE_VALUE else stored.value
            )
