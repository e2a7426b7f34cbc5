"""Find a placement or a history at each `Stage` of its namespace, and move it into its range.

- `Stage.RESERVED_NAMES`: the value is under its reserved name. The stage can rise at any time, and
  the value may then have moved. So an operation counts only if the stage is still the same
  *afterwards*. Otherwise it is repeated, and must be safe to repeat.
- `Stage.MOVING`: the value is in the range if it has one there, and otherwise under its reserved
  name. A writer first moves it, and then changes it in the range.
- `Stage.RANGES`: the value is in the range.

A store without ranges stays at the first stage. In any other store, a namespace is below the last
stage only if a release before 0.4.0 has created it. The functions named ``before_0_4_0`` serve only
the migration of such a namespace.

Every write under a reserved name that counts was therefore made before the stage rose. The scan of
``distjob migrate`` begins after that, and finds them all. A later write under a reserved name never
replaces a value in the range, and its author removes it. Older releases do not check the stage; the
store locks them out.

Operations that take a session raise as `commit_value` does.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias, TypeVar

from distjob.protocol.effects import ListRange, Op, ReadStage, Scan, perform
from distjob.protocol.rewrite import RESERVATION, commit_value, read_value, replicated
from distjob.protocol.state import ClientState, Session
from distjob.ranges import Stage
from distjob.rules.keys import Key, Location, RangeKey, RangeKind
from distjob.store import ABSENT, Unreadable, Versioned

T = TypeVar("T")
AroundCopy: TypeAlias = Callable[[bytes, Op[int | None]], Op[int | None]]
"""Runs the commit that copies a value into its range, where it has a reservation."""

PAGE_SIZE = 500
META = "meta"
"""The range of the values that belong to no VM."""


def current_stage(state: ClientState, session: Session | None) -> Op[Stage]:
    """Return the stage. The store is asked unless ``session`` has seen the last stage."""
    if not state.has_ranges:
        return Stage.RESERVED_NAMES
    if session is not None and session.stage is Stage.RANGES:
        return Stage.RANGES
    stage = yield from perform(ReadStage())
    if session is not None:
        session.stage = stage
    return stage


def _first_stage(state: ClientState, session: Session | None) -> Op[Stage]:
    """Return the stage with which to begin. Only `Stage.RESERVED_NAMES` may be out of date."""
    if session is not None and session.stage is Stage.RESERVED_NAMES:
        return Stage.RESERVED_NAMES
    return (yield from current_stage(state, session))


def in_range(key: Key[RangeKind]) -> RangeKey:
    """Return the key that the value has in its range, or in `META` if its name is empty."""
    return RangeKey(key.kind.range, key.name) if key.name else RangeKey(META, key.kind.range)


def read(state: ClientState, key: Key[RangeKind]) -> Op[Versioned]:
    """Return the value of ``key``, wherever it is. Its version is not valid for a commit."""
    if (yield from _first_stage(state, state.session)) is not Stage.RANGES:
        reserved = yield from read_value(key)  # first, because values move in this direction
        stage = yield from current_stage(state, state.session)
        if stage is Stage.RESERVED_NAMES:
            return reserved
        if stage is Stage.MOVING:
            return (yield from _read_or_value_from_before_0_4_0(key, reserved))
    stored = yield from read_value(in_range(key))
    return Versioned(ABSENT, None) if stored.value is None else stored


def read_all(
    state: ClientState, kind: RangeKind, decode: Callable[[str, Versioned | Unreadable], T]
) -> Op[dict[str, T]]:
    """Return all values of ``kind`` by name, each converted by ``decode``."""
    found: dict[str, T] = {}
    if (yield from _first_stage(state, state.session)) is not Stage.RANGES:
        scanned = yield from perform(Scan())
        stage = yield from current_stage(state, state.session)
        if stage is not Stage.RANGES:
            named = ((kind.space.name_of(key), stored) for key, stored in scanned)
            found = {name: decode(name, stored) for name, stored in named if name}
        if stage is Stage.RESERVED_NAMES:
            return found
    return found | (yield from list_range(kind.range, decode))


def list_range(range_: str, decode: Callable[[str, Versioned | Unreadable], T]) -> Op[dict[str, T]]:
    """Return the values of a range by name, each converted by ``decode``, one page at a time."""
    found, cursor = {}, ""
    while True:
        page = yield from perform(ListRange(range_, cursor, PAGE_SIZE))
        for name, stored in page.entries:
            if isinstance(stored, Unreadable) or stored.value != RESERVATION:
                found[name] = decode(name, stored)
        if not (cursor := page.cursor):
            return found


def change(
    state: ClientState,
    session: Session,
    key: Key[RangeKind],
    operation: Callable[[Location], Op[T]],
    around_copy: AroundCopy | None = None,
    *,
    wrote_reserved: bool = False,
) -> Op[T]:
    """Run ``operation`` on the location of ``key``, and again if the stage has risen meanwhile.

    The operation must use `rewrite`, which stops a copy that is in flight of a deleted value.
    ``wrote_reserved`` means that an earlier attempt may have written under the reserved name.
    """
    stage = yield from _first_stage(state, session)
    if stage is Stage.RESERVED_NAMES:
        result = yield from operation(key)
        stage = yield from current_stage(state, session)
        if stage is Stage.RESERVED_NAMES:
            return result
        wrote_reserved = True
    if stage is Stage.MOVING:
        yield from move_value_from_before_0_4_0(state, session, key, around_copy)
    elif wrote_reserved:
        yield from _undo_write_to_name_from_before_0_4_0(session, key)
    return (yield from operation(in_range(key)))


def _read_or_value_from_before_0_4_0(key: Key[RangeKind], reserved: Versioned) -> Op[Versioned]:
    """Return the value in the range, or ``reserved`` if the value has not been moved yet."""
    moved = yield from read_value(in_range(key))
    return reserved if moved.value is None else moved


def _undo_write_to_name_from_before_0_4_0(session: Session, key: Key[RangeKind]) -> Op[None]:
    """Delete a value that this client wrote under its reserved name too late for the migration."""
    if (late := (yield from read_value(key))).value is not None:
        yield from commit_value(session, key, late.version, None)


def move_value_from_before_0_4_0(
    state: ClientState, session: Session, key: Key[RangeKind], around_copy: AroundCopy | None
) -> Op[None]:
    """Move the value of ``key`` into its range, unless it has one there. From `Stage.MOVING` on.

    Any number of clients can do this at once, and any of them can stop at any point.
    """
    target = in_range(key)
    while (old := (yield from read_value(key))).value is not None:
        if version := (yield from commit_value(session, target, ABSENT, RESERVATION)):
            new = Versioned(version, None)
        elif (new := (yield from read_value(target))).version == ABSENT:
            continue
        value = new.value
        if value is None:
            # Before the reservation, another client may have moved the value and then deleted it.
            value = (old := (yield from read_value(key))).value
            if value is None:
                yield from commit_value(session, target, new.version, None)
                return
        # Another client's copy is written again, because the replicas may not have it yet.
        copy = commit_value(session, target, new.version, replicated(state, value))
        if around_copy is not None and new.value is None:
            copy = around_copy(value, copy)
        if (yield from copy) and (yield from commit_value(session, key, old.version, None)):
            return
