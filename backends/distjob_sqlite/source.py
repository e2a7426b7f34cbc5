"""The verbs on SQLite, each one transaction or one query: `distjob.backend.source.Source`.

Decides what each verb does to the rows. How the file is opened, locked and found broken is
`database`'s; who looks for mail, and when, `feed`'s.

- *Version*: the last one + 1, or the wall clock in microseconds if that is more, kept in a row and
  raised in the same transaction; so it goes on rising when the file is lost, as long as the wall
  clock is not set back by more than has passed since.
- *Session*: a row with a deadline on the clock that counts from boot. What rows of another clock
  mean, of before a reboot or of a container that has its own, `elsewhere` says. Ended rows, with
  their mail, are deleted by the next opening or renewal of anyone; ids are random, so that ended
  is for ever all the same.
- *Wake-up*: a row for (session, VM) that a later wake-up overwrites, so that a client which does
  not look grows no heap.
- *Settling*: a commit ends where it was begun, in this process. One that still waits for its turn
  is refused when that comes.
"""

from __future__ import annotations

import secrets
import sqlite3
from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

from distjob import clock
from distjob.backend.appending import appended
from distjob.backend.settling import Settling
from distjob.backend.source import Feed
from distjob.backend.world import World
from distjob.errors import RecordError
from distjob.store import (
    ABSENT,
    Committed,
    Entry,
    Gone,
    Reply,
    Settled,
    Stale,
    Unreadable,
    Versioned,
)
from distjob_sqlite import notify
from distjob_sqlite.clocks import Elsewhere
from distjob_sqlite.database import Database
from distjob_sqlite.faults import broken
from distjob_sqlite.feed import SqliteFeed, text
from distjob_sqlite.guarantees import FILE

VALUES, _SESSIONS = "values", "sessions"
"""Lanes: a crowd's commits must not hold up a renewal."""
_PAGE = 200

_DUE = "SELECT id, boot FROM session WHERE boot <> ? OR deadline <= ?"
_PURGE = "DELETE FROM session WHERE boot = ? AND deadline <= ?"
_UNTIL = """
    SELECT boot = ?, CASE WHEN boot = ? THEN session.deadline ELSE ifnull(since, ?) + ttl END
    FROM session LEFT JOIN watched ON watched.session = id AND clock = ? WHERE id = ?"""
_STATE = """
    SELECT EXISTS (SELECT 1 FROM session WHERE id = ? AND boot = ? AND deadline > ?),
           meta.version,
           record.version,
           CASE WHEN record.version <> ? THEN record.value END
    FROM meta LEFT JOIN record ON record.namespace = ? AND record.vm = ?"""
_WAKE = """
    INSERT OR REPLACE INTO mail (session, vm, version)
    SELECT id, ?, ? FROM session WHERE id = ? AND (boot <> ? OR deadline > ?)"""
_WRITE = """
    INSERT INTO record (namespace, vm, version, value) VALUES (?, ?, ?, ?)
    ON CONFLICT (namespace, vm) DO UPDATE SET version = excluded.version, value = excluded.value"""
_REMOVE = "DELETE FROM record WHERE namespace = ? AND vm = ?"


class _State(NamedTuple):
    current: int
    """The VM's version."""
    value: bytes | None
    """Left out if its version is the one that is expected."""
    version: int
    """The next one."""
    now: float


class SqliteSource:
    """One file, for one client; see `distjob.backend.source.Source`."""

    guarantees = FILE

    def __init__(
        self, database: Database, feed: SqliteFeed, namespace: str, world: World, ours: str
    ) -> None:
        self.database = database
        self._feed = feed
        self._namespace = namespace
        self._world = world
        self._ours = ours
        self._elsewhere = Elsewhere(ours)
        self._settling = Settling()

    # -- sessions --------------------------------------------------------------------------------

    async def open(self, ttl: float, owner: str) -> str:
        session = secrets.token_hex(16)

        def insert() -> None:
            with self._sweeping() as (sql, now):
                self.database.identify(sql)
                sql.execute(
                    "INSERT INTO session (id, namespace, owner, boot, ttl, deadline)"
                    " VALUES (?, ?, ?, ?, ?, ?)",
                    (session, self._namespace, owner, self._ours, ttl, now + ttl),
                )

        await self._world.aside(insert, lane=_SESSIONS)
        self._feed.listen(session)
        return session

    async def renew(self, session: str) -> bool:
        def update() -> bool:
            with self._sweeping() as (sql, now):
                renewed = sql.execute(
                    "UPDATE session SET deadline = ? + ttl WHERE id = ? AND boot = ?",
                    (now, session, self._ours),
                ).rowcount
                sql.execute(
                    "DELETE FROM mail WHERE session = ? AND version <= ?",
                    (session, self._feed.taken(session)),
                )
            return bool(renewed)

        alive = await self._world.aside(update, lane=_SESSIONS)
        if not alive:
            self._forget(session)
        return alive

    async def end(self, session: str) -> None:
        def delete() -> None:
            with self.database.transaction() as sql:
                sql.execute("DELETE FROM session WHERE id = ?", (session,))

        await self._world.aside(delete, lane=_SESSIONS)
        self._forget(session)

    async def settle(self, session: str) -> None:
        self._settling.settle(session)
        # A query has its turn on the connection after the commit that has it now.
        await self._world.aside(lambda: self.database.query("SELECT 1"), lane=_SESSIONS)

    async def remaining(self, sessions: Collection[str]) -> Mapping[str, float]:
        def ask(session: str) -> tuple[bool, float]:
            now = clock.monotonic()
            rows = self.database.query(_UNTIL, (self._ours, self._ours, now, self._ours, session))
            ours, until = rows[0] if rows else (True, now)
            return bool(ours), max(0.0, until - now)

        def ask_all() -> dict[str, float]:
            told = {session: ask(session) for session in sessions}
            if not all(ours for ours, _ in told.values()):
                with self._sweeping():
                    pass  # this looks at them, and ends those that were at rest
                told = {session: ask(session) for session in sessions}
            found = {session: left for session, (_, left) in told.items()}
            # Who lives, and whose row somebody has deleted, hears of it now, not when he renews.
            notify.ring(self.database.real, [one for one, left in found.items() if not left])
            return found

        return await self._world.aside(ask_all, lane=_SESSIONS)

    @contextmanager
    def _sweeping(self) -> Iterator[tuple[sqlite3.Connection, float]]:
        """A transaction that deletes what sessions have ended, and the time at which it began."""
        with self.database.transaction() as sql:
            now = clock.monotonic()
            due = sql.execute(_DUE, (self._ours, now)).fetchall()
            dead = [session for session, boot in due if boot == self._ours]
            if dead:
                sql.execute(_PURGE, (self._ours, now))
            if len(dead) < len(due):
                dead += self._elsewhere.purge(sql)
            yield sql, now
        notify.clear(self.database.real, dead)

    def _forget(self, session: str) -> None:
        self._feed.deafen(session)
        self._settling.end(session)

    # -- values ----------------------------------------------------------------------------------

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

        def commit() -> Reply:
            with self.database.transaction() as sql:
                found = self._state(sql, name, expected, author, mark)
                if not isinstance(found, _State):
                    return found
                if found.current != expected:
                    return Stale(version=found.current, value=found.value)

                gone = set()
                for session in wake:
                    mail = name, found.version, session, self._ours, found.now
                    if not sql.execute(_WAKE, mail).rowcount:
                        gone.add(session)
                if gone:
                    sql.execute("ROLLBACK")
                    return Gone(sessions=frozenset(gone))
                if value is not None:
                    sql.execute(_WRITE, (self._namespace, name, found.version, value))
                elif found.current != ABSENT:
                    sql.execute(_REMOVE, (self._namespace, name))
                sql.execute("UPDATE meta SET version = ?", (found.version,))
            notify.ring(self.database.real, wake)  # not before the mail can be read
            return Committed(version=found.version)

        return await self._world.aside(commit, lane=VALUES)

    async def append(self, vm: str, line: bytes, author: str) -> Versioned | Gone | Settled:
        mark, name = self._settling.mark(author), vm.encode()

        def append() -> Versioned | Gone | Settled:
            with self.database.transaction() as sql:
                found = self._state(sql, name, ABSENT, author, mark)
                if not isinstance(found, _State):
                    return found
                if found.value is None:
                    return Versioned(version=ABSENT, value=None)
                value = appended(found.value, found.current, line)
                sql.execute(_WRITE, (self._namespace, name, found.version, value))
                sql.execute("UPDATE meta SET version = ?", (found.version,))
            return Versioned(version=found.version, value=value)

        return await self._world.aside(append, lane=VALUES)

    def _state(
        self, sql: sqlite3.Connection, name: bytes, expected: int, author: str, mark: object
    ) -> _State | Gone | Settled:
        """What a change of the VM begins from; or why its author can't make it."""
        now = clock.monotonic()  # only here: the transaction may have waited for its turn
        row = sql.execute(
            _STATE, (author, self._ours, now, expected, self._namespace, name)
        ).fetchone()
        if row is None:
            raise broken(self.database.path, "the table meta is empty")
        alive, last, current, value = row
        if not alive:
            return Gone(sessions=frozenset({author}))
        if mark is not self._settling.mark(author):
            return Settled()
        return _State(current or ABSENT, value, max(last + 1, int(clock.wall() * 1e6)), now)

    async def scan(self) -> AsyncIterator[Entry]:
        """Reads a page at a time, and holds nothing in between."""
        after: bytes | str = ""  # SQLite sorts every BLOB, even an empty one, behind every TEXT
        while page := await self._query(
            "SELECT vm, version, value FROM record WHERE namespace = ? AND vm > ?"
            " ORDER BY vm LIMIT ?",
            after,
            _PAGE,
        ):
            for name, version, value in page:
                try:
                    vm = text(self.database, name)
                except RecordError as error:
                    yield name.decode(errors="replace"), Unreadable(str(error))
                else:
                    yield vm, Versioned(version=version, value=value)
            after = page[-1][0]

    async def _query(self, sql: str, *values: object) -> list[Any]:
        """All rows of one SELECT on this namespace."""
        return await self._world.aside(
            lambda: self.database.query(sql, (self._namespace, *values)), lane=VALUES
        )

    async def feeds(self) -> Collection[Feed]:
        return (self._feed,)

    async def let_go(self) -> None:
        try:
            await self._feed.let_go()
        finally:
            await self._world.aside(self.database.close, lane=VALUES)
