"""SQLite sessions from another boot or another clock, and the cleanup of ended sessions.

``remaining`` returns the seconds until each session expires. `Gone` refuses a commit because of the
sessions that it names.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, TypeVar

import pytest

from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Gone, Store
from distjob_sqlite import clocks

Connect = Callable[..., Store]

T = TypeVar("T")


def test_session_from_another_boot_expires_after_one_ttl_without_renewal(
    connect: Connect, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 1_000_000.0  # the clock before the reboot
    monkeypatch.setattr(clock, "monotonic", lambda: now)
    before = connect()
    session = before.open_session(1000.0, "me")
    version = before.commit("vm", ABSENT, b"x", session, (session,))
    assert isinstance(version, Committed)
    before.close()
    monkeypatch.setattr(clock, "boot_id", lambda: "another boot")
    now = 5.0
    after = connect()
    own_session = after.open_session(5000.0, "me")
    assert not after.keep_alive(session), "a session from another boot cannot be renewed"
    assert after.commit("vm", ABSENT, b"y", session, ()) == Gone(frozenset({session}))
    assert after.remaining([session]) == {session: 1000.0}
    now += 999
    assert after.remaining([session]) == {session: 1.0}
    version = after.commit("vm", version.version, b"x", own_session, (session,))
    assert isinstance(version, Committed), "the session may be alive, so its wake-up is kept"
    now += 1
    assert after.remaining([session]) == {session: 0.0}
    assert after.commit("vm", version.version, b"y", own_session, (session,)) == Gone(
        frozenset({session})
    )
    assert after.read("vm").value == b"x"


def test_short_lived_clients_share_the_expiry_countdown_after_a_reboot(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, after a host crash, commands that wait less than a TTL would never get a job."""
    now = 1_000_000.0
    monkeypatch.setattr(clock, "monotonic", lambda: now)
    before = connect()
    session = before.open_session(10.0, "me")
    before.close()
    monkeypatch.setattr(clock, "boot_id", lambda: "another boot")
    seen = []
    for moment in (5.0, 8.0, 14.0, 15.0):
        now = moment
        store = connect()
        seen.append(store.remaining([session])[session])
        store.close()
    assert seen == [10.0, 7.0, 1.0, 0.0]


def test_session_on_another_clock_stays_alive_while_it_is_renewed(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two containers share one file, but have different boot ids and very different clocks."""
    now, other_now = 5.0, 1_000_000.0
    store = connect()
    own_session = store.open_session(5000.0, "me")
    with monkeypatch.context() as patched:
        patched.setattr(clock, "boot_id", lambda: "a container's own")
        other = connect()

    def with_other_clock(operation: Callable[..., T], *args: object) -> T:
        with monkeypatch.context() as patched:
            patched.setattr(clock, "monotonic", lambda: other_now)
            return operation(*args)

    monkeypatch.setattr(clock, "monotonic", lambda: now)
    session = with_other_clock(other.open_session, 10.0, "other")
    for _ in range(5):
        assert store.remaining([session])[session] > 0
        assert store.keep_alive(own_session), "this renewal also deletes expired sessions"
        now, other_now = now + 8, other_now + 8
        assert with_other_clock(other.keep_alive, session)
    assert store.remaining([session]) == {session: 10.0}
    now, other_now = now + 10, other_now + 10
    assert store.remaining([session]) == {session: 0.0}
    assert not with_other_clock(other.keep_alive, session), "an expired session stays expired"


def test_session_is_not_reported_as_ended_while_its_renewal_commits(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    real, ahead = clock.monotonic, 0.0
    monkeypatch.setattr(clock, "monotonic", lambda: real() + ahead)
    owner: Any = connect()
    observer = connect(busy_timeout=0.05)
    session = owner.open_session(1000.0, "me")

    def pass_the_old_deadline(_: str) -> int:
        nonlocal ahead
        ahead = 1100.0
        with pytest.raises(BackendUnavailable, match="locked"):
            observer.remaining([session])
        return ABSENT

    # The renewal calls this method in its transaction, after it has updated the deadline.
    monkeypatch.setattr(
        owner.operations.connection._subscription, "delivered", pass_the_old_deadline
    )
    ahead = 900.0
    assert owner.keep_alive(session)
    assert ahead == 1100.0
    assert observer.remaining([session])[session] > 0


def test_ended_sessions_and_received_wakeups_leave_no_rows(
    connect: Connect, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = clock.monotonic()
    monkeypatch.setattr(clock, "monotonic", lambda: now)
    store = connect()
    own_session = store.open_session(10.0, "me")
    for ttl in (0.5, 0.5, 10.0):
        session = store.open_session(ttl, "waiter")
        for vm in ("vm-1", "vm-2"):
            reply = store.commit(
                vm, store.read(vm).version, b"x", own_session, (session, own_session)
            )
            assert isinstance(reply, Committed)
    store.close_session(session)
    while len(store.receive(own_session, 0.0)):
        pass
    now += 0.51
    assert store.keep_alive(own_session)
    with closing(sqlite3.connect(path)) as conn:
        assert conn.execute("SELECT id FROM session").fetchall() == [(own_session,)]
        # The table `mail` has the wake-ups that were not received yet.
        assert conn.execute("SELECT count(*) FROM mail").fetchall() == [(0,)]


def test_processes_without_a_boot_id_do_not_compare_their_deadlines(connect, monkeypatch, caplog):
    def boot_id():
        raise FileNotFoundError

    def connect_as_a_new_process():
        clocks._process_clock_name.cache_clear()
        return connect()

    monkeypatch.setattr(clock, "boot_id", boot_id)
    now = 5.0
    monkeypatch.setattr(clock, "monotonic", lambda: now)
    session = connect_as_a_new_process().open_session(10.0, "me")
    assert "only for tests" in caplog.text
    now = 1000.0
    assert connect_as_a_new_process().remaining([session]) == {session: 10.0}
    now += 10
    assert connect().remaining([session]) == {session: 0.0}
