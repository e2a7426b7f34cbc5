"""Run the store contract on the in-memory store."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from distjob.ranges import Stage
from distjob.store import Ended
from distjob.testing.contract import EVENT_TIMEOUT, TTL, Connect, StoreContract
from distjob.testing.memory import MemoryServer, MemoryStore


class TestMemory(StoreContract):
    @pytest.fixture
    def server(self) -> MemoryServer:
        return MemoryServer()

    @pytest.fixture
    def connect(self, server: MemoryServer) -> Connect:  # type: ignore[override]
        return lambda: MemoryStore(server)

    @pytest.fixture
    def make_unmigrated(self, server: MemoryServer) -> Callable[[], None]:  # type: ignore[override]
        return lambda: setattr(server, "stage", Stage.RESERVED_NAMES)

    @pytest.fixture
    def entries(self, server: MemoryServer) -> Callable[[], int]:
        return lambda: len(server._values)

    def test_watcher_receives_ended_when_a_session_closes_or_expires(
        self,
    ) -> None:
        now = [0.0]
        server = MemoryServer(clock=lambda: now[0])
        store, other = MemoryStore(server), MemoryStore(server)
        watcher = store.open_session(TTL, "me")
        closing, expiring = other.open_session(TTL, "closing"), other.open_session(0.3, "expiring")
        # Asking for a session's remaining time also subscribes to its end.
        store.remaining([closing, expiring])
        other.close_session(closing)
        assert store.receive(watcher, EVENT_TIMEOUT) == [Ended(session=closing)]
        now[0] += 0.3
        assert store.receive(watcher, EVENT_TIMEOUT) == [Ended(session=expiring)]


def test_server_expires_sessions_by_the_injected_clock() -> None:
    now = [100.0]
    server = MemoryServer(clock=lambda: now[0])
    session, watcher = server.open_session(10.0, "me"), server.open_session(1000.0, "watcher")
    assert server.remaining([session], watcher=watcher) == {session: 10.0}
    now[0] += 9.0
    assert server.keep_alive(session)
    # The seconds until the watcher's next event, which is the expiry of `session`.
    assert server.quiet_for(watcher) == 10.0
    assert server.take(watcher) == []
    now[0] += 10.0
    assert server.take(watcher) == [Ended(session=session)]
    assert not server.keep_alive(session)
    now[0] -= 10.0
    assert server.remaining([session]) == {session: 0.0}, "a clock reset revived the session"
