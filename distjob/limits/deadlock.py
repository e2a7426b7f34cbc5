"""Find out whether a call that holds permits waits for itself.

A waiter's ticket lists the permits that its call holds (`Caller`). The search starts at the permits
of the call itself, and collects those of all waiters behind them, recursively. None of these can be
released before the call proceeds. If they include a holder of the resource that the call waits for,
it reports a deadlock. One is enough, because the other holders may run for hours.

An ``acquire`` has no such list, and a stored ticket can lack it. If the search meets such a ticket,
every holder without an async job may be blocked, and it reports a deadlock if all holders may be.
A false report costs the call only its turn.

A call that waits with permits searches up to twice a second. In a queue of more than four, it reads
only the resources that it holds, unless their waiters suggest a deadlock.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial

from distjob.limits.kind import RESOURCE, as_resource
from distjob.limits.rules import Permit, ResourceRecord, caller_of
from distjob.protocol.effects import Op
from distjob.protocol.retry import GRACE
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState
from distjob.protocol.update import read_record
from distjob.rules.keys import Key
from distjob.rules.ticket import Ticket


def read_resource(state: ClientState, name: str) -> Op[ResourceRecord]:
    """Read a resource on the shard of ``state``. Raises `BackendUnavailable` or `RecordError`."""
    state.set_deadline(state.clock.monotonic() + 2 * GRACE)
    return as_resource((yield from read_record(state, Key(RESOURCE, name))).record)


def is_deadlocked(
    state: ClientState, held: Iterable[str], holders: Sequence[Permit], *, guess: bool
) -> Op[bool]:
    """Return whether one of the ``holders`` waits for a call with permits in ``held``.

    With ``guess``, a holder counts as waiting if the tickets cannot show that it does not.
    """
    return _blocks((yield from _waiters_behind(state, held)), holders, guess=guess)


def may_be_deadlocked(
    state: ClientState, held: Iterable[str], wanted: str, holders: Sequence[Permit]
) -> Op[bool]:
    """Like `is_deadlocked`, but the ``holders`` of the resource ``wanted`` may be out of date.

    A newer holder whose tickets have no list is found only after the waiter's next poll.
    """
    waiters = yield from _waiters_behind(state, held)
    is_listed = any(caller and wanted in caller.holds for caller in map(caller_of, waiters))
    return is_listed or _blocks(waiters, holders, guess=True)


def _blocks(waiters: Sequence[Ticket], holders: Sequence[Permit], *, guess: bool) -> bool:
    callers = [caller_of(ticket) for ticket in waiters]
    blocked = {permit for caller in callers if caller for permit in caller.holds.values()}
    sessions, unknown = {ticket.session for ticket in waiters}, None in callers

    def is_blocked(permit: Permit) -> bool:
        # A waiter's list lacks the permits that its program has taken with ``acquire``.
        is_nested = caller_of(permit.ticket) is None and permit.ticket.session in sessions
        return permit.ticket.id in blocked or (guess and is_nested and not permit.bound)

    all_may_wait = guess and unknown and not any(permit.bound for permit in holders)
    return all_may_wait or any(map(is_blocked, holders))


def is_needed_by_job(state: ClientState, held: Iterable[str]) -> Op[bool]:
    """Return whether a running job waits in ``add_limits`` for a call with permits in ``held``."""
    callers = map(caller_of, (yield from _waiters_behind(state, held)))
    return any(caller and caller.adding for caller in callers)


def _waiters_behind(state: ClientState, held: Iterable[str]) -> Op[list[Ticket]]:
    """Return the waiters for these resources and, recursively, for the permits that they hold."""
    names, waiters = list(held), []
    for name in names:  # the list grows
        for ticket in (yield from on_shard(state, name, partial(read_resource, name=name))).queue:
            waiters.append(ticket)
            if caller := caller_of(ticket):
                names += [other for other in caller.holds if other not in names]
    return waiters
