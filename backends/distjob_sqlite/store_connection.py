"""The store operations on SQLite. Each is one transaction or one query.

- *Versions of records*: the next version is the last one plus 1, or the wall clock in microseconds
  if that is larger. The counter is updated in the same transaction as the value. Versions therefore
  keep increasing after the file is lost, unless the clock is set back by more than the time since
  then. The counter has 64 bits.
- *Sessions*: a session is a row with a deadline on the monotonic clock of this boot.
  `distjob_sqlite.clocks` handles rows from another boot or time namespace. Whenever any client
  opens or renews a session, it deletes the expired rows and their wake-ups. A session is reported
  as ended only after that. Ids are random, so a deleted session never comes back.
- *Wake-ups* tell a session that a record has changed. The table ``mail`` has one row for each
  session and VM, which a later wake-up overwrites. A row is deleted by the first renewal after its
  delivery, or with its session.
- *Settling* cancels the unfinished commits of an *author* (the session that writes). Commits run in
  the client's own process. After ``settle``, one that is still waiting for the connection fails
  with `Settled`.
- *Syncs*: a write waits for the disk only if its value is `Marked.replicated`, if it deletes a
  value of a range, or if it changes the stage.
"""

from __future__ import annotations

import secrets
import sqlite3
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote, unquote_to_bytes

from distjob._util import clock
from distjob.backend.appending import appended
from distjob.backend.connection import Subscription
from distjob.backend.runtime import Runtime
from distjob.backend.settling import Settling
from distjob.errors import RecordError
from distjob.ranges import Page, RangeReply, Stage
from distjob.store import (
    ABSENT,
    Committed,
    Entry,
    Gone,
    Marked,
    Reply,
    Settled,
    Stale,
    Unreadable,
    Versioned,
)
from distjob_sqlite import migration, notify, ranges
from distjob_sqlite.clocks import ForeignSessions
from distjob_sqlite.database import Database
from distjob_sqlite.faults import corruption_error
from distjob_sqlite.settings import FILE
from distjob_sqlite.subscription import SqliteSubscription, decode_vm_name

T = TypeVar("T")

_VALUES_LANE, _SESSIONS_LANE, _SYNC_LANE = "values", "sessions", "sync"
"""The lanes of `Runtime.run_blocking`. Commits cannot delay a renewal, nor syncs a commit."""
_PAGE_SIZE = 200

_SELECT_EXPIRED_OR_FOREIGN = "SELECT id, boot FROM session WHERE boot <> ? OR deadline <= ?"
_DELETE_EXPIRED = "DELETE FROM session WHERE boot = ? AND deadline <= ?"
_SELECT_REMAINING = """
    SELECT boot = me, min(ttl, CASE WHEN boot = me THEN session.deadline
                                    ELSE ifnull(since, now) + ttl END - now)
    FROM (SELECT ? AS me, ? AS now), session
    LEFT JOIN watched ON watched.session = id AND clock = me WHERE id = ?"""
_SELECT_RECORDS = "SELECT vm, version, value FROM record WHERE namespace = ? AND vm"
_SELECT_WRITE_STATE = """
    SELECT EXISTS (SELECT 1 FROM session WHERE id = ? AND boot = ? AND deadline > ?),
           meta.version,
           record.version,
           CASE WHEN record.version <> ? THEN record.value END
    FROM meta LEFT JOIN record ON record.namespace = ? AND record.vm = ?"""
_INSERT_WAKEUP = """
    INSERT OR REPLACE INTO mail (session, vm, version)
    SELECT id, ?, ? FROM session WHERE id = ? AND (boot <> ? OR deadline > ?)"""
_UPSERT_RECORD = """
    INSERT INTO record (namespace, vm, version, value) VALUES (?, ?, ?, ?)
    ON CONFLICT (namespace, vm) DO UPDATE SET version = excluded.version, value = excluded.value"""
_DELETE_RECORD = "DELETE FROM record WHERE namespace = ? AND vm = ?"


class _WriteState(NamedTuple):
    """The data that a commit or append reads before it writes."""

    current_version: int
    value: bytes | None
    """The current value; None if there is none, or if it has the expected version."""
    next_version: int
    now: float


class SqliteStoreConnection:
    """One client's access to the SQLite file. Implements `StoreConnection`."""

    guarantees = FILE

    def __init__(
        self,
        database: Database,
        subscription: SqliteSubscription,
        namespace: str,
        runtime: Runtime,
        clock_name: str,
    ) -> None:
        self.database = database
        self._subscription = subscription
        self._namespace = namespace
        self._runtime = runtime
        self._clock_name = clock_name
        self._foreign_sessions = ForeignSessions(clock_name)
        self._settling = Settling()
        self._unsynced: set[object] = set()
        """One item for each write that needs a sync, from its start until a sync has succeeded."""

    # Sessions

    async def open(self, ttl: float, owner: str) -> str:
        session = secrets.token_hex(15) + ranges.SESSION_SUFFIX

        def insert(conn: sqlite3.Connection, now: float) -> None:
            self.database.check_identity(conn)
            conn.execute(
                "INSERT INTO session (id, namespace, owner, boot, ttl, deadline)"
                " VALUES (?, ?, ?, ?, ?, ?)",
                (session, self._namespace, owner, self._clock_name, ttl, now + ttl),
            )

        await self._runtime.run_blocking(lambda: self._purge_and_write(insert), lane=_SESSIONS_LANE)
        self._subscription.add_session(session)
        return session

    async def renew(self, session: str) -> bool:
        def update(conn: sqlite3.Connection, now: float) -> bool:
            renewed = conn.execute(
                "UPDATE session SET deadline = ? + ttl WHERE id = ? AND boot = ?",
                (now, session, self._clock_name),
            ).rowcount
            conn.execute(
                "DELETE FROM mail WHERE session = ? AND version <= ?",
                (session, self._subscription.delivered(session)),
            )
            return bool(renewed)

        alive = await self._runtime.run_blocking(
            lambda: self._purge_and_write(update), lane=_SESSIONS_LANE
        )
        if not alive:
            self._forget_session(session)
        return alive

    async def end(self, session: str) -> None:
        def delete(conn: sqlite3.Connection) -> None:
            conn.execute("DELETE FROM session WHERE id = ?", (session,))

        await self._runtime.run_blocking(lambda: self.database.write(delete), lane=_SESSIONS_LANE)
        self._forget_session(session)

    async def settle(self, session: str) -> None:
        self._settling.settle(session)
        # This query needs the connection, so it waits for a commit that is running.
        await self._runtime.run_blocking(
            lambda: self.database.query("SELECT 1"), lane=_SESSIONS_LANE
        )
        # The caller will trust what it reads next, even if the sync has failed or was cancelled.
        if writes := set(self._unsynced):
            await self._runtime.run_blocking(self.database.sync, lane=_SYNC_LANE)
            self._unsynced -= writes

    async def remaining(self, sessions: Collection[str]) -> Mapping[str, float]:
        def select(
            query: Callable[..., Iterable[Any]], now: float
        ) -> dict[str, tuple[bool, float]]:
            """Return, for each session that has a row, whether it is local and its seconds left."""
            return {
                session: row
                for session in sessions
                for row in query(_SELECT_REMAINING, (self._clock_name, now, session))
            }

        def query_all() -> dict[str, float]:
            rows = select(self.database.query, clock.monotonic())
            # Only the deletion of its row ends a session: a renewal that began before the deadline
            # may still commit. The purge also observes the sessions of other clocks.
            if not all(is_local and seconds > 0 for is_local, seconds in rows.values()):
                rows = self._purge_and_write(lambda conn, now: select(conn.execute, now))
            remaining = {name: rows[name][1] if name in rows else 0.0 for name in sessions}
            # A live client whose session was deleted learns of it now, not at its next renewal.
            ended = [session for session, seconds in remaining.items() if not seconds]
            notify.signal(self.database.real_path, ended)
            return remaining

        return await self._runtime.run_blocking(query_all, lane=_SESSIONS_LANE)

    def _purge_and_write(self, action: Callable[[sqlite3.Connection, float], T]) -> T:
        """Delete expired sessions, and call ``action`` with the connection and the time.

        Both happen in one transaction.
        """

        def purge(conn: sqlite3.Connection) -> tuple[T, list[str]]:
            now = clock.monotonic()
            candidates = conn.execute(
                _SELECT_EXPIRED_OR_FOREIGN, (self._clock_name, now)
            ).fetchall()
            expired = [session for session, boot in candidates if boot == self._clock_name]
            if expired:
                conn.execute(_DELETE_EXPIRED, (self._clock_name, now))
            if len(expired) < len(candidates):
                expired += self._foreign_sessions.purge(conn)
            return action(conn, now), expired

        result, expired = self.database.write(purge)
        notify.remove_fifos(self.database.real_path, expired)
        return result

    def _forget_session(self, session: str) -> None:
        """Drop the local state of a session that has ended."""
        self._subscription.remove_session(session)
        self._settling.end(session)

    # Values

    async def read(self, vm: str) -> Versioned:
        rows = await self._query(
            "SELECT version, value FROM record WHERE namespace = ? AND vm = ?", vm.encode()
        )
        version, value = rows[0] if rows else (ABSENT, None)
        return Versioned(version=version, value=value)

    async def commit(
        self, vm: str, expected: int, value: bytes | None, author: str, wake: Collection[str]
    ) -> Reply:
        mark, name = self._settling.mark(author), vm.encode()
        must_sync = isinstance(value, Marked) and value.replicated
        value = None if isinstance(value, Marked) and value.transient else value

        def write(conn: sqlite3.Connection) -> Reply:
            state = self._read_write_state(conn, name, expected, author, mark)
            if not isinstance(state, _WriteState):
                return state
            if state.current_version != expected:
                return Stale(version=state.current_version, value=state.value)

            gone = set()
            for session in wake:
                wakeup = name, state.next_version, session, self._clock_name, state.now
                if not conn.execute(_INSERT_WAKEUP, wakeup).rowcount:
                    gone.add(session)
            if gone:
                conn.execute("ROLLBACK")
                return Gone(sessions=frozenset(gone))
            if value is not None:
                conn.execute(_UPSERT_RECORD, (self._namespace, name, state.next_version, value))
            elif state.current_version != ABSENT:
                conn.execute(_DELETE_RECORD, (self._namespace, name))
            conn.execute("UPDATE meta SET version = ?", (state.next_version,))
            return Committed(version=state.next_version)

        def commit() -> Reply:
            reply = self.database.write(write)
            if isinstance(reply, Committed):  # Signal after the commit, when the rows are visible.
                notify.signal(self.database.real_path, wake)
            return reply

        if must_sync:
            return await self._write_and_sync(commit)
        return await self._runtime.run_blocking(commit, lane=_VALUES_LANE)

    async def _write_and_sync(self, write: Callable[[], T]) -> T:
        """Call ``write``, and wait for the disk unless its reply says that nothing was changed."""
        self._unsynced.add(item := object())
        reply = await self._runtime.run_blocking(write, lane=_VALUES_LANE)
        if not isinstance(reply, Stale | Gone | Settled):
            await self._runtime.run_blocking(self.database.sync, lane=_SYNC_LANE)
        self._unsynced.discard(item)
        return reply

    async def append(self, vm: str, line: bytes, author: str) -> Versioned | Gone | Settled:
        mark, name = self._settling.mark(author), vm.encode()

        def append(conn: sqlite3.Connection) -> Versioned | Gone | Settled:
            state = self._read_write_state(conn, name, ABSENT, author, mark)
            if not isinstance(state, _WriteState):
                return state
            if state.value is None:
                return Versioned(version=ABSENT, value=None)
            value = appended(state.value, state.current_version, line)
            conn.execute(_UPSERT_RECORD, (self._namespace, name, state.next_version, value))
            conn.execute("UPDATE meta SET version = ?", (state.next_version,))
            return Versioned(version=state.next_version, value=value)

        return await self._runtime.run_blocking(
            lambda: self.database.write(append), lane=_VALUES_LANE
        )

    def _read_write_state(
        self, conn: sqlite3.Connection, name: bytes, expected: int, author: str, mark: object
    ) -> _WriteState | Gone | Settled:
        """Read the state of VM ``name`` for a write, or return why ``author`` may not write.

        ``mark`` is the author's `Settling.mark` from the start of the call. A settle replaces that
        object, so a different one means that the write was cancelled.
        """
        now = clock.monotonic()  # not earlier: the transaction may have waited for the lock
        row = conn.execute(
            _SELECT_WRITE_STATE, (author, self._clock_name, now, expected, self._namespace, name)
        ).fetchone()
        if row is None:
            raise corruption_error(self.database.path, "the table meta is empty")
        alive, last_version, current_version, value = row
        if not alive:
            return Gone(sessions=frozenset({author}))
        if mark is not self._settling.mark(author):
            return Settled()
        return _WriteState(
            current_version or ABSENT, value, max(last_version + 1, int(clock.wall() * 1e6)), now
        )

    async def scan(self) -> AsyncIterator[Entry]:
        """Yield all VMs with a value, one page per query. No lock is held between pages."""
        after: bytes | str = ""  # SQLite sorts every BLOB, even an empty one, after all TEXT.
        while page := await self._query(
            "SELECT vm, version, value FROM record WHERE namespace = ? AND vm > ?"
            " ORDER BY vm LIMIT ?",
            after,
            _PAGE_SIZE,
        ):
            for row in page:
                yield self._entry(*row)
            after = page[-1][0]

    def _entry(self, name: bytes, version: int, value: bytes) -> Entry:
        try:
            return decode_vm_name(self.database, name), Versioned(version=version, value=value)
        except RecordError as error:
            return name.decode(errors="replace"), Unreadable(str(error))

    # Ranges

    async def read_range(self, range_: str, name: str) -> Versioned:
        rows = await self._query(ranges.READ, range_, name.encode())
        return Versioned(*rows[0]) if rows else Versioned(ABSENT, None)

    async def _read_many(self, range_: str | None, names: Sequence[str]) -> list[Versioned]:
        """Read several values with one query; see `distjob.protocol.effects.ReadMany`."""
        keys = [name.encode() for name in names]
        among_keys = f" IN ({', '.join('?' * len(keys))})"
        if range_ is None:
            rows = await self._query(_SELECT_RECORDS + among_keys, *keys)
        else:
            rows = await self._query(ranges.READ_MANY + among_keys, range_, *keys)
        found = {key: Versioned(version, value) for key, version, value in rows}
        return [found.get(key, Versioned(ABSENT, None)) for key in keys]

    async def commit_range(
        self, range_: str, name: str, expected: int, value: bytes | None, author: str
    ) -> RangeReply:
        mark, key = self._settling.mark(author), (self._namespace, range_, name.encode())

        def commit(conn: sqlite3.Connection) -> RangeReply:
            state = self._read_write_state(conn, b"", ABSENT, author, mark)  # no VM is named so
            if not isinstance(state, _WriteState):
                return state
            current = Stale(*conn.execute(ranges.READ, key).fetchone() or (ABSENT, None))
            if current.version != expected:
                return current
            if value is None:
                conn.execute(ranges.DELETE, key)
            else:
                conn.execute(ranges.UPSERT, (*key, state.next_version, value))
            conn.execute("UPDATE meta SET version = ?", (state.next_version,))
            return Committed(version=state.next_version)

        if value is None or (isinstance(value, Marked) and value.replicated):
            return await self._write_and_sync(lambda: self.database.write(commit))
        return await self._runtime.run_blocking(
            lambda: self.database.write(commit), lane=_VALUES_LANE
        )

    async def list_range(self, range_: str, cursor: str, limit: int) -> Page:
        rows = await self._query(ranges.LIST, range_, unquote_to_bytes(cursor), limit)
        following = quote(rows[-1][0]) if len(rows) == limit else ""
        return Page([self._entry(*row) for row in rows], following)

    async def read_stage(self) -> Stage:
        if not (rows := await self._query(ranges.READ_STAGE)):
            raise corruption_error(self.database.path, "the table meta is empty")
        return Stage(rows[0][0])

    async def advance_stage(self, stage: Stage) -> None:
        def advance(conn: sqlite3.Connection) -> None:
            migration.advance(conn, self._namespace, stage)

        await self._write_and_sync(lambda: self.database.write(advance))

    async def _query(self, statement: str, *values: object) -> list[Any]:
        """Return all rows of a SELECT whose first parameter is the namespace."""

        def query() -> list[Any]:
            try:
                return self.database.query(statement, (self._namespace, *values))
            except RecordError as error:
                if "no such table" not in str(error) or not self.database.write(
                    migration.add_tables_after_restore
                ):
                    raise
            return self.database.query(statement, (self._namespace, *values))

        return await self._runtime.run_blocking(query, lane=_VALUES_LANE)

    async def feeds(self) -> Collection[Subscription]:
        return (self._subscription,)

    async def let_go(self) -> None:
        try:
            await self._subscription.shut_down()
        finally:
            await self._runtime.run_blocking(self.database.close)
