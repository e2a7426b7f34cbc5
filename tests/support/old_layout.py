"""Write the old layout, migrate it, and model the clients of 0.10.0 that work meanwhile."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from typing import Any

import msgspec

from distjob.migrations import move
from distjob.placement.rules import PLACEMENT
from distjob.protocol.effects import Op, ReadStage
from distjob.protocol.retry import with_session
from distjob.protocol.rewrite import commit_value, read_value
from distjob.protocol.state import ClientState, Session
from distjob.ranges import Stage
from distjob.rules.keys import Key, RangeKind


class WithoutRanges:
    """A wrapper that lacks the methods of ranges. Its clients use reserved names at any stage."""

    def __init__(self, store: Any, *, keeps_guarantee: bool = False) -> None:
        self._store = store
        self.guarantees = msgspec.structs.replace(store.guarantees, ranges=keeps_guarantee)

    def __getattr__(self, name: str) -> Any:
        if "range" in name or "stage" in name:
            raise AttributeError(name)
        return getattr(self._store, name)


def migrate(*stores: Any, **options: Any) -> int | None:
    """Migrate the namespace that has these shards, and close them."""
    with ExitStack() as stack:
        shards = [stack.enter_context(closing(move.connect_any_layout(one))) for one in stores]
        return move.migrate(shards, **options)


def following_the_stage(
    state: ClientState, key: Key[RangeKind], change: Callable[[], Op[Any]]
) -> Op[Any]:
    """Run ``change`` on the value of ``key`` as 0.10.0 does; see `distjob.migrations.move`."""
    state.migrates, wrote_reserved = True, False

    def attempt(session: Session) -> Op[Any]:
        nonlocal wrote_reserved
        if (stage := (yield ReadStage())) is Stage.RESERVED_NAMES:
            state.has_ranges, wrote_reserved = False, True
            result = yield from change()
            state.has_ranges = True
            if (stage := (yield ReadStage())) is Stage.RESERVED_NAMES:
                return result
        if stage is Stage.MOVING:
            index = partial(move.index_moved, state, session, key.name)
            yield from move.move_value(
                state, session, key, index if key.kind is PLACEMENT else None
            )
        elif wrote_reserved and (late := (yield from read_value(key))).value is not None:
            yield from commit_value(session, key, late.version, None)
        return (yield from change())

    return with_session(state, attempt)
