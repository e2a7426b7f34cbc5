"""What happens once, at connect: the file is found, or made, and opened for each of its uses."""

from __future__ import annotations

import os
from functools import partial

from distjob.backend.identity import Identity
from distjob.backend.world import World
from distjob.errors import ConfigError
from distjob_sqlite.clocks import clock_name
from distjob_sqlite.database import Database
from distjob_sqlite.feed import SqliteFeed
from distjob_sqlite.identity import identify
from distjob_sqlite.paths import located, make_folder
from distjob_sqlite.settings import SqliteSettings
from distjob_sqlite.source import VALUES, SqliteSource


async def connected(
    settings: SqliteSettings,
    namespace: str,
    ttl: float,
    world: World,
    _shard: int,
    *,
    identity: Identity | None = None,
) -> SqliteSource:
    """Open the file. ``ttl`` bounds the wait for other writers. See `distjob.store.Backend`."""
    try:
        ours = clock_name()
    except OSError as error:
        msg = "the SQLite backend needs Linux: it can't tell when this host was booted"
        raise ConfigError(msg) from error
    identity = identity or Identity(namespace, ttl)
    path, patience = located(settings.path), min(settings.busy_timeout, ttl)
    opened: list[Database] = []

    def open_twice() -> None:
        if not identity.proposal() and not os.path.lexists(path):
            identity.check(None, str(path))  # raises before an empty file is created
        make_folder(settings.path)
        check = partial(identify, path, namespace, identity)
        opened.append(Database(path, patience, check))
        opened.append(Database(path, patience, check))

    def close() -> None:
        for database in opened:
            database.close()

    try:
        await world.aside(open_twice, lane=VALUES)
    except BaseException:  # cancelled, too: it is opened all the same, and then closed
        await world.aside(close, lane=VALUES)
        raise
    verbs, mail = opened
    return SqliteSource(verbs, SqliteFeed(mail, namespace, world), namespace, world, ours)
