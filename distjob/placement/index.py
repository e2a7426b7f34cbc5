"""The indexes of placements, which a namespace has if it keeps its placements in a range.

Each host has a range with an entry for each VM that it claims, which lists the guest's names. The
range ``names`` has an entry for each name of a guest, which lists its VMs. An entry is a hint: it
can be left over, so every reader checks the placement. But every claim has its entries:

1. A claim reads the placement, or reserves it if there is none. It then writes its entries, even if
   they exist, and commits only if the placement still has that version.
2. `prune` reads the entries. It then replaces the placement's version, and removes the entries that
   this placement does not need, only if they still have their versions.

If a claim has read the placement before `prune` replaces it, the claim has to start again. If it
reads the placement afterwards, it changes the entries, which `prune` then leaves alone.

Operations that take a session raise as `commit_value` does.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from contextlib import suppress

import msgspec

from distjob.errors import RecordError
from distjob.placement import rules
from distjob.placement.rules import Placement
from distjob.protocol import ranges
from distjob.protocol.effects import Op
from distjob.protocol.rewrite import (
    RESERVATION,
    commit_value,
    read_in_batches,
    read_value,
    replicated,
)
from distjob.protocol.state import ClientState, Session
from distjob.rules.keys import RangeKey
from distjob.store import ABSENT, Versioned

_NAMES = "names"


def vms_of_host(host: str) -> Op[Collection[str]]:
    """Return the VMs that ``host`` may have claimed."""
    return (yield from ranges.list_range(_host_range(host), lambda *_: None))


def vms_named(name: str) -> Op[Collection[str]]:
    """Return the VMs whose guest may be named ``name``."""
    with suppress(RecordError):
        return _members((yield from read_value(_name_key(name))))
    return ()


def vms_by_name(names: Collection[str]) -> Op[dict[str, Collection[str]]]:
    """Return the result of `vms_named` for each name."""
    batched = yield from read_in_batches(_NAMES, [_digest(name) for name in names])
    found = {}
    for name in names:
        stored = batched.get(_digest(name))
        found[name] = (yield from vms_named(name)) if stored is None else _members(stored)
    return found


def prepare_claim(
    state: ClientState, session: Session, new: Placement, host: str, version: int
) -> Op[int]:
    """Write the entries for a claim of ``host``, given the placement's ``version`` that was read.

    Return the version that the claim's commit must expect, or `ABSENT` after a conflict.
    """
    if version == ABSENT:
        key = ranges.in_range(rules.key_of(new.vm))
        version = (yield from commit_value(session, key, ABSENT, RESERVATION)) or ABSENT
    if version != ABSENT:
        yield from add(state, session, new, host)
    return version


def add(state: ClientState, session: Session, placement: Placement, host: str) -> Op[None]:
    """Write the entries for the claim of ``host``."""
    # The host's entry is written first and removed last, because `prune` finds the others by it.
    for key, member in (
        (RangeKey(_host_range(host), placement.vm), placement.name),
        (_name_key(placement.name), placement.vm),
    ):
        stored = Versioned(ABSENT, None)  # true for most starts, which then need no read
        with suppress(RecordError):  # a damaged hint must not prevent a start
            while not (yield from _write(state, session, key, stored, _members(stored) | {member})):
                stored = yield from read_value(key)


def prune(state: ClientState, session: Session, vm: str, host: str) -> Op[None]:
    """Remove the entries of ``host`` for ``vm``, unless it has a claim. Stop at a conflict."""
    host_key, key = RangeKey(_host_range(host), vm), ranges.in_range(rules.key_of(vm))
    entry = yield from read_value(host_key)
    if entry.version == ABSENT:
        return
    named = {}
    for name in _members(entry):
        named[name] = yield from read_value(_name_key(name))
    stored = yield from read_value(key)
    placement = rules.decode(vm, stored.version, stored.value)
    if host in placement.hosts:
        return
    # Replicated, so that a failover cannot bring back the claim after its entries are gone.
    value = replicated(state, stored.value or RESERVATION)
    if not (version := (yield from commit_value(session, key, stored.version, value))):
        return
    if stored.value is None:
        yield from commit_value(session, key, version, None)
    for name, vms in named.items():
        if placement.claims and name == placement.name:
            yield from _hand_over(state, session, placement)
        elif not (yield from _write(state, session, _name_key(name), vms, _members(vms) - {vm})):
            return
    yield from commit_value(session, host_key, entry.version, None)


def _hand_over(state: ClientState, session: Session, placement: Placement) -> Op[None]:
    """List the guest's name for the remaining hosts, so that the last of them removes its entry.

    They lack the name after a failed migration that would have renamed the guest.
    """
    for host in placement.hosts:
        key = RangeKey(_host_range(host), placement.vm)
        while (stored := (yield from read_value(key))).value is not None:
            names = _members(stored)
            if placement.name in names or (
                yield from _write(state, session, key, stored, names | {placement.name})
            ):
                break


def _write(
    state: ClientState, session: Session, key: RangeKey, stored: Versioned, members: set[str]
) -> Op[int | None]:
    value = replicated(state, msgspec.json.encode(sorted(members))) if members else None
    return commit_value(session, key, stored.version, value)


def _members(stored: Versioned) -> set[str]:
    try:
        return msgspec.json.decode(stored.value or b"[]", type=set[str])
    except (msgspec.DecodeError, UnicodeDecodeError):
        return set()  # the next write replaces it


def _host_range(host: str) -> str:
    return f"host-{_digest(host)}"


def _name_key(name: str) -> RangeKey:
    return RangeKey(_NAMES, _digest(name))


def _digest(text: str) -> str:
    """Return a key for text of any length. A collision would only add hints."""
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()[:32]
