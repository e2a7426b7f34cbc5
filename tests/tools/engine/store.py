"""The store side of a simulation: an in-memory server that executes the protocol's requests."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from distjob.protocol.effects import (
    Append,
    CloseSession,
    Commit,
    Effect,
    KeepAlive,
    OpenSession,
    Read,
    ReadMany,
    Remaining,
    Scan,
    Settle,
)
from distjob.store import Settled
from distjob.testing.memory import MemoryServer

WRITES = (Commit, Append, OpenSession, KeepAlive, CloseSession, Settle)
"""Requests that change the store. If one gets no reply, it may still have been applied."""


class SimServer(MemoryServer):
    """A `MemoryServer` that can lose its data and that checkers can inspect.

    A client *settles* its session to make the store reject that session's writes that are still in
    flight. The server counts settles per session. Each commit or append carries the count that its
    sender knew, and is rejected if the count has changed since.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        super().__init__(clock)
        self.settle_counts = Counter[str]()
        """The number of settles, by session id."""

    def execute(self, request: Effect[Any], settle_count: int = 0) -> Any:
        """Apply a request atomically and return the reply.

        ``settle_count`` is the count that a commit or append carries. Other requests ignore it.
        """
        match request:
            case Commit() | Append() if self.settled_since(request.author, settle_count):
                return Settled()
            case Commit(key, expected, value, author, wake):
                return self.commit(key.stored, expected, value, author, wake)
            case Append(key, entry, author):
                return self.append(key.stored, entry, author)
            case Read(key):
                return self.read(key.stored)
            case ReadMany():  # a store may decline, and the client then reads each record
                return None
            case Scan():
                return self.scan()
            case Remaining(sessions):
                return self.remaining(sessions)
            case Settle(session):
                self.settle_counts[session] += 1
                return None
            case KeepAlive(session):
                return self.keep_alive(session)
            case OpenSession(ttl, owner):
                return self.open_session(ttl, owner)
            case CloseSession(session):
                self.close_session(session)
                return None
        raise AssertionError(f"unknown request: {request}")

    def watch_sessions(
        self, sessions: frozenset[str], watcher: str, ttl: float
    ) -> dict[str, float]:
        """Return the sessions' remaining seconds, like a store that sends `Ended` on expiry.

        Such a store cannot say when a session will expire, so every live session is reported with
        the upper bound ``ttl``. The session ``watcher`` is subscribed to the `Ended` events.
        """
        remaining = self.remaining(sessions, watcher)
        return {session: ttl if seconds > 0 else 0.0 for session, seconds in remaining.items()}

    def settled_since(self, session: str, settle_count: int) -> bool:
        """Return whether a live session was settled after it sent a write with ``settle_count``."""
        return self.alive(session) and settle_count != self.settle_counts[session]

    def lose_data(self) -> None:
        """Delete all values and sessions. Versions and session ids keep increasing."""
        self._values.clear()
        self._sessions.clear()

    def alive(self, session: str) -> bool:
        """Return whether ``session`` has neither expired nor been closed."""
        return self._alive(session) is not None

    def live_sessions(self) -> list[str]:
        """Return the ids of all live sessions."""
        return [session for session in list(self._sessions) if self.alive(session)]

    def fingerprint(self) -> int:
        """Return a hash of the sessions and values in the store."""
        sessions = tuple(
            (session_id, session.deadline, frozenset(session.watched))
            for session_id, session in self._sessions.items()
        )
        values = tuple((vm, stored.version, stored.value) for vm, stored in self._values.items())
        return hash((sessions, values, self._version, tuple(sorted(self.settle_counts.items()))))
