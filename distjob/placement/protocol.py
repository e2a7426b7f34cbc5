"""Read and change placements: the hosts on which each VM has a process (see rules.py).

A host's entry in a placement is its *claim*. It stays until it is released, and never expires.

A change is a read followed by a compare-and-set commit. Placements are never cached.

A commit whose reply is lost is *in doubt*. The client *settles* it: it tells the store to reject
the commit unless it has been applied already. The change is then computed again from a new read.
Every change is safe to repeat.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

import msgspec

from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown, RecordError
from distjob.placement import rules
from distjob.placement.rules import Placement
from distjob.protocol.effects import Commit, Op, Read, Scan, perform
from distjob.protocol.retry import (
    ENDED_BY_STORE,
    GRACE,
    SessionEnded,
    live_session,
    lose_session,
    with_retries,
)
from distjob.protocol.rewrite import rewrite
from distjob.protocol.state import ClientState, Session
from distjob.store import Marked, Reply, Unreadable, Versioned

Edit: TypeAlias = Callable[[Placement], Placement | None]
"""Maps a placement to the next one, or to None if nothing is to be written."""


class Change(msgspec.Struct, frozen=True):
    """The outcome of `update`."""

    before: Placement
    """The placement on which the edit ran last."""
    written: bool
    """Whether the result of that run was committed."""
    unanswered: bool
    """Whether the commit of an earlier run got no reply, so that it may have been applied."""


def read(state: ClientState, vm: str) -> Op[Placement]:
    """Return the placement of ``vm``. Raises `BackendUnavailable` or `RecordError`."""
    if len(vm.encode()) > rules.MAX_VM_BYTES:  # no host can claim this VM
        return Placement(vm=vm)
    key = rules.key_of(vm)

    def attempt() -> Op[Versioned]:
        state.check_open()
        return (yield from perform(Read(key)))

    stored = yield from with_retries(state, attempt)
    return rules.decode(vm, stored.version, stored.value)


def scan(state: ClientState) -> Op[list[Placement]]:
    """Return all placements, including unreadable ones. Raises `BackendUnavailable`."""

    def attempt() -> Op[list[Placement]]:
        state.check_open()
        entries = yield from perform(Scan())
        return [_decode_entry(vm, stored) for key, stored in entries if (vm := rules.vm_of(key))]

    return (yield from with_retries(state, attempt))


def _decode_entry(vm: str, stored: Versioned | Unreadable) -> Placement:
    if isinstance(stored, Unreadable):
        return Placement(vm=vm, unreadable=str(rules.unreadable(vm)))
    try:
        return rules.decode(vm, stored.version, stored.value)
    except RecordError as error:
        return Placement(vm=vm, unreadable=str(error))


def update(state: ClientState, vm: str, edit: Edit) -> Op[Change]:
    """Apply ``edit`` to the placement of ``vm`` atomically. It runs again after each conflict.

    Raises:
        BackendUnavailable: The store is unreachable. Nothing was changed.
        ClientClosed: The client is closed. Nothing was changed.
        OutcomeUnknown: The change may have been applied.
        RecordError: The record is unreadable.
    """
    key, unanswered, before = rules.key_of(vm), False, Placement(vm=vm)

    def edit_value(stored: Versioned) -> bytes | None:
        nonlocal before
        before = rules.decode(vm, stored.version, stored.value)
        new = edit(before)
        return stored.value if new is None else _encode(state, new)

    def send(session: Session, commit: Commit) -> Op[Reply]:
        nonlocal unanswered
        try:
            return (yield from perform(commit))
        except BaseException as error:  # includes a cancellation while the request is in flight
            session.mark_in_doubt(key)
            unanswered |= isinstance(error, BackendUnavailable) and error.unanswered
            raise

    def attempt() -> Op[Change]:
        while True:
            # If the session has ended, wait up to GRACE seconds for a new one.
            session = yield from live_session(state, state.clock.monotonic() + GRACE)
            try:
                written = yield from rewrite(session, key, edit_value, partial(send, session))
                return Change(before, written=written, unanswered=unanswered)
            except SessionEnded:
                yield from lose_session(state, session, ENDED_BY_STORE)

    try:
        return (yield from with_retries(state, attempt))
    except (BackendUnavailable, ClientClosed) as error:
        if unanswered:
            raise OutcomeUnknown(f"VM {vm!r}: {error}", vm=vm) from error
        raise


def _encode(state: ClientState, placement: Placement) -> bytes | None:
    """Return the value to commit, or None to delete the record of a VM without claims.

    A store that can lose writes in a failover (``state.pauses``) recovers by granting no jobs until
    the lost leases have expired. A claim never expires, so the replicas must confirm the value.
    """
    value = rules.encode(placement)
    if value is None or not state.pauses:
        return value
    marked = Marked(value)
    marked.replicated = True
    return marked


def release(state: ClientState, vm: str, host: str) -> Op[bool]:
    """Remove the claim of ``host``, and return whether it had one. Raises as `update`.

    The result is also True if a commit got no reply and the retry found the claim gone.
    """
    change = yield from update(state, vm, lambda old: rules.release(old, host))
    return change.written or change.unanswered


def release_all(state: ClientState, host: str) -> Op[list[Placement]]:
    """Remove all claims of ``host``, and return the former placements.

    Unreadable placements are skipped. Raises as `update`, but claims that were removed before the
    error stay removed.
    """
    released = []
    for placement in (yield from scan(state)):
        if host in placement.hosts and (yield from release(state, placement.vm, host)):
            released.append(placement)  # noqa: PERF401  a comprehension cannot yield
    return released
