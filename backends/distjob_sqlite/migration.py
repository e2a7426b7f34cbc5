"""Migration of a file that an earlier release created: lock that release out.

**0.1.0, at connect.**
The tables have not changed, and ``meta.schema`` stays 1 because 0.2.0 requires that. But 0.1.0
deletes all sessions of other boots whenever it opens or renews a session, and later releases delete
only those whose TTL has passed. So the migration adds a session that never expires, and a trigger
that refuses to delete it. From then on 0.1.0 cannot open or renew a session, even on a connection
that it already has.

The migration is one transaction, and covers all namespaces of the file.

**0.2.0 and 0.3.0, when a stage rises.**
They accept only a file whose ``meta.schema`` is 1. The first namespace that advances changes the
schema, which locks them out of the whole file. A controller that is already connected does not read
the schema again. But it can commit only with a session. The transaction that changes the schema
verifies that it has none, and adds a trigger that refuses to create one.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from distjob._util import clock
from distjob.backend.connection import StoreError
from distjob.backend.migration import (
    PendingMigration,
    check_next_stage,
    check_no_old_controllers,
    must_move,
)
from distjob.backend.runtime import Runtime
from distjob.ranges import Stage
from distjob_sqlite.ranges import READ_STAGE, SCHEMA, SESSION_SUFFIX, SHARED_SCHEMA, TABLES
from distjob_sqlite.settings import SqliteSettings, resolve_path

# Only 0.1.0 created the table without a check of the TTL's type.
_NEEDS_MIGRATION = """
    SELECT 1 FROM sqlite_master WHERE name = 'session' AND instr(sql, 'typeof(ttl)') = 0
    AND NOT EXISTS (SELECT 1 FROM sqlite_master WHERE name = 'refuse_0_1_0')"""
# If 0.2.0 has used the file (it adds the table "watched"), sessions may belong to either release.
# Then only those that an old record names are known to be old. The others fail to renew later.
_OLD_OWNERS = """
    SELECT DISTINCT owner FROM session WHERE boot = ? AND deadline > ? AND (
        NOT EXISTS (SELECT 1 FROM sqlite_master WHERE name = 'watched')
        OR EXISTS (SELECT 1 FROM record WHERE substr(value, 1, 10) = CAST('distjob/1 ' AS BLOB)
                   AND instr(value, CAST(session.id AS BLOB))))"""
_LOCK_OUT = (
    # The boot id "none" makes 0.1.0 try to delete this row. The TTL of 1e300 s never passes.
    "INSERT INTO session VALUES ('refuse_0_1_0', '', 'distjob migrate', 'none', 1e300, 0.0)",
    # 0.1.0 reports this error as damage, and advises to move the file away.
    """CREATE TRIGGER refuse_0_1_0 BEFORE DELETE ON session WHEN OLD.id = 'refuse_0_1_0' BEGIN
        SELECT RAISE(ABORT, 'NOT damaged but migrated: keep the file and upgrade this controller');
    END""",
)
# 0.2.0 and 0.3.0 report this error as damage, and advise to move the file away.
REQUIRE_RANGES = f"""CREATE TRIGGER IF NOT EXISTS refuse_0_3_0 BEFORE INSERT ON session
    WHEN NEW.id NOT LIKE '%{SESSION_SUFFIX}' BEGIN
        SELECT RAISE(ABORT, 'NOT damaged but migrated: keep the file and upgrade this controller');
    END"""


@contextmanager
def migrating(path: Path, conn: sqlite3.Connection) -> Iterator[None]:
    """Migrate the file if it needs that, in one transaction with the body.

    After an error the caller must close ``conn``, which rolls the transaction back.

    Raises:
        StoreError: A controller of 0.1.0 has a session.
    """
    if not conn.execute(_NEEDS_MIGRATION).fetchall():
        yield
        return
    conn.execute("BEGIN IMMEDIATE")
    if conn.execute(_NEEDS_MIGRATION).fetchall():  # another process may have migrated meanwhile
        check_no_old_controllers(str(path), _old_owners(conn))
        for statement in _LOCK_OUT:
            conn.execute(statement)
    yield
    conn.execute("COMMIT")


async def pending(
    settings: SqliteSettings, _namespace: str, _runtime: Runtime
) -> PendingMigration | None:
    """Return what has to be migrated, without changing the file. Blocks. Raises `StoreError`."""
    path = resolve_path(settings.path)
    try:
        if not path.is_file():
            return None
        with closing(sqlite3.connect(path, timeout=settings.busy_timeout)) as conn:
            if not conn.execute(_NEEDS_MIGRATION).fetchall():
                return None
            (records,) = conn.execute("SELECT count(*) FROM record").fetchone()
            return PendingMigration(str(path), records, _old_owners(conn))
    except (sqlite3.Error, OSError) as error:
        raise StoreError(f"{path}: {error}", "check sqlite.path", permanent=True) from error


def _old_owners(conn: sqlite3.Connection) -> tuple[str, ...]:
    try:
        boot = clock.boot_id()
    except OSError as error:  # controllers of 0.1.0 could be running
        problem = "the SQLite file is from distjob 0.1.0, and this host's boot id cannot be read"
        raise StoreError(problem, "run distjob migrate on Linux", permanent=True) from error
    rows = conn.execute(_OLD_OWNERS, (boot, clock.monotonic())).fetchall()
    return tuple(owner for (owner,) in rows)


def older_controllers(conn: sqlite3.Connection) -> set[str]:
    """Return the owners of older releases' sessions in all namespaces. Purge the sessions first."""
    rows = conn.execute(
        "SELECT owner FROM session WHERE id NOT LIKE ? AND id <> 'refuse_0_1_0'",
        (f"%{SESSION_SUFFIX}",),
    )
    return {owner for (owner,) in rows}


def advance(conn: sqlite3.Connection, namespace: str, stage: Stage) -> set[str]:
    """Do the work of `Ranges.advance_stage` in a transaction that has purged the sessions."""
    if (current := conn.execute(READ_STAGE, (namespace,)).fetchone()[0]) >= stage:
        return set()
    check_next_stage(f"SQLite namespace {namespace!r}", current, stage)
    if owners := older_controllers(conn):
        return owners
    if conn.execute("UPDATE meta SET schema = ?1 WHERE schema <> ?1", (SCHEMA,)).rowcount:
        conn.execute(REQUIRE_RANGES)
        # A namespace without records has nothing to move.
        conn.execute("INSERT OR REPLACE INTO stage SELECT DISTINCT namespace, 0 FROM record")
    if stage is Stage.RANGES:
        conn.execute("DELETE FROM stage WHERE namespace = ?", (namespace,))
    else:
        conn.execute("INSERT OR REPLACE INTO stage VALUES (?, ?)", (namespace, int(stage)))
    return set()


def file_needs_migration(conn: sqlite3.Connection) -> bool:
    """Return whether an advance would lock 0.3.0 out of a namespace that has values to move."""
    names = conn.execute("SELECT vm FROM record, meta WHERE schema = ?", (SHARED_SCHEMA,))
    return any(must_move(name.decode(errors="replace")) for (name,) in names.fetchall())


def add_tables_after_restore(conn: sqlite3.Connection) -> bool:
    """Create the tables of ranges, if a backup without them was restored into the open file.

    Return False for a file with the new schema, in which a missing table is damage.
    """
    if not conn.execute("SELECT 1 FROM meta WHERE schema = ?", (SHARED_SCHEMA,)).fetchall():
        return False
    for table in TABLES:
        conn.execute(table)
    return True
