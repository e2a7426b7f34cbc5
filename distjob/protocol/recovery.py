"""Verify held jobs after the store may have lost writes.

A session can survive a fail-over that has lost one of its grants. After a fail-over, the store
pauses all grants until such leases should have expired. Renewals would keep the lease valid beyond
that pause, and the job would be granted twice. So the first renewal after a possible loss extends
the local deadline only when every held job was found in the store.
"""

from __future__ import annotations

from distjob.errors import BackendUnavailable, ClientClosed, RecordError
from distjob.protocol.effects import Op
from distjob.protocol.fanout import run_concurrently
from distjob.protocol.flow import admit_at_once
from distjob.protocol.state import ClientState, Session
from distjob.protocol.update import interrupt_if_needed, read_record
from distjob.rules.keys import Key


def verify(state: ClientState, session: Session) -> Op[None]:
    """Read every record that contains ``session``, and report the jobs that are missing as lost.

    Raises:
        BackendUnavailable: A record could not be read before the session's deadline.
    """
    session.recoveries += 1  # makes each begin in progress verify its own grant
    # A job whose end was lost is in its record again. Housekeeping then repeats the end.
    for key in state.cache.forget_versions():
        state.holdings.request_read(key, always=True)
        state.cleanup.request_interrupt()
    yield from interrupt_if_needed(state)
    # Each VM counts as failed until its record has been read.
    errors = dict.fromkeys([*state.holdings.by_key, *state.cache.snapshots], "no reply in time")

    def verify_record(key: Key) -> Op[None]:
        jobs = state.holdings.by_key.get(key, ())
        state.cache.reset(key)  # a cached lost write would make the real record look outdated
        yield from admit_at_once(state)
        try:
            record = (yield from read_record(state, key)).record
        except (BackendUnavailable, ClientClosed) as error:
            errors[key] = str(error)
            return
        except RecordError:
            pass  # no job is granted on a record that cannot be read
        else:
            for held in jobs:
                if not held.ended and record.holder_of(held.ticket.id) is None:
                    state.holdings.mark_missing(held)
        state.waiting.request_read(key)  # the store may also have lost this client's waiters
        del errors[key]

    if errors:
        yield from run_concurrently(state, map(verify_record, list(errors)), session.deadline)
    if errors:
        key, cause = next(iter(errors.items()))
        msg = f"the store may have lost writes; reading {key} failed: {cause}"
        raise BackendUnavailable(msg)
