"""Move a namespace's placements and histories from their reserved names into ranges.

`distjob.protocol.ranges` explains why clients can keep working meanwhile. Every step is safe to
repeat, so a migration that was interrupted is finished by running it again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, cast

from distjob._clients.internal import connections
from distjob.backend.migration import describe_owners
from distjob.client import Client
from distjob.errors import BackendUnavailable
from distjob.history.protocol import HISTORY
from distjob.placement.protocol import index_moved
from distjob.placement.rules import PLACEMENT
from distjob.protocol import ranges
from distjob.protocol.effects import Op
from distjob.protocol.retry import with_session
from distjob.protocol.state import Session
from distjob.ranges import Ranges, Stage
from distjob.rules.keys import Key, RangeKind
from distjob.store import Store

if TYPE_CHECKING:
    from distjob.drivers.blocking import Connection

_WORKERS = 8
_BATCH = 200
"""Values between two reports of progress."""


def pending_keys(stores: Sequence[Store]) -> list[Key[RangeKind]] | None:
    """Return the keys of the values that `migrate` would move, or None if all shards use ranges.

    Raises:
        BackendUnavailable: An older release has a session, or the store is unreachable.
    """
    if not (unmigrated := _unmigrated(stores)):
        return None
    return [key for store in unmigrated for key in _reserved_keys(store)]


def migrate(client: Client, progress: Callable[[int, int], object] = lambda *_: None) -> int | None:
    """Bring all shards to `Stage.RANGES`.

    Args:
        client: A client of the namespace.
        progress: Is called with the number of values that have been moved, and their total.

    Returns:
        The number of values that were moved, or None if the namespace needed no migration.

    Raises:
        BackendUnavailable: An older release has a session, or the store is unreachable.
        RecordError: A placement is corrupt, or the store cannot read one of the values.
    """
    if not client.guarantees.ranges:
        return None
    shards = connections(client)
    unmigrated = _unmigrated([shard.store for shard in shards])

    def advance_and_scan(stage: Stage) -> list[tuple[Connection, Key[RangeKind]]]:
        for store in unmigrated:
            _check_none_older(_ranges(store).advance_stage(stage))
        return [(shard, key) for shard in shards for key in _reserved_keys(shard.store)]

    moved, pool = 0, ThreadPoolExecutor(_WORKERS, "distjob-migrate")
    try:
        # Scan until nothing is left, because a restart of the store can undo the latest moves. The
        # last stage can have values from such a restart too, and from clients that have crashed.
        for stage in (Stage.MOVING, Stage.RANGES):
            while work := advance_and_scan(stage):
                for start in range(0, len(work), _BATCH):
                    progress(moved + start, moved + len(work))
                    list(pool.map(lambda item: _move(*item), work[start : start + _BATCH]))
                moved += len(work)
    finally:
        pool.shutdown(cancel_futures=True)
    if not (unmigrated or moved):
        return None
    progress(moved, moved)
    return moved


def _move(shard: Connection, key: Key[RangeKind]) -> None:
    state = shard.state

    def move(session: Session) -> Op[None]:
        if (yield from ranges.current_stage(state, session)) is Stage.RESERVED_NAMES:
            raise BackendUnavailable("the store was restored during the migration; run it again")
        index = partial(index_moved, state, session, key.name) if key.kind is PLACEMENT else None
        return (yield from ranges.move_value_from_before_0_4_0(state, session, key, index))

    shard.runner.run(with_session(state, move))


def _unmigrated(stores: Sequence[Store]) -> list[Store]:
    """Return the stores that can advance, after checking that no older release prevents it."""
    stages = {store: _ranges(store).read_stage() for store in stores if store.guarantees.ranges}
    _check_none_older(
        owner
        for store, stage in stages.items()
        if stage is Stage.RESERVED_NAMES
        for owner in _ranges(store).older_controllers()
    )
    return [store for store, stage in stages.items() if stage < Stage.RANGES]


def _check_none_older(owners: Iterable[str]) -> None:
    if names := set(owners):
        raise BackendUnavailable(
            f"cannot migrate while a release before 0.4.0 is in use by {describe_owners(names)}."
            " Upgrade or stop them and try again; the session of a killed one expires after its TTL"
        )


def _reserved_keys(store: Store) -> list[Key[RangeKind]]:
    return [
        Key(kind, name)
        for key, _ in store.scan()
        for kind in (PLACEMENT, HISTORY)
        if (name := kind.space.name_of(key)) is not None
    ]


def _ranges(store: Store) -> Ranges:
    return cast("Ranges", store)
