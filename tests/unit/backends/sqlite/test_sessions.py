"""Sessions in the file: of another boot, of another clock, and ended ones."""

from __future__ import annotations

import sqlite3
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from distjob import clock
from distjob.store import ABSENT, Committed, Gone, Store

if TYPE_CHECKING:
    import pytest

Connect = Callable[..., Store]

T = TypeVar("T")


def test_sessions_of_another_boot_end_when_they_were_seen_at_rest_for_their_ttl(
    connect: Connect, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = 1_000_000.0  # of before the reboot
    monkeypatch.setattr(clock, "monotonic", lambda: now)
    before = connect()
    session = before.open_session(1000.0, "me")
    version = before.commit("vm", ABSENT, b"x", session, (session,))
    assert isinstance(version, Committed)
    before.close()
    monkeypatch.setattr(clock, "boot_id", lambda: "another boot")
    now = 5.0
    after = connect()
    me = after.open_session(5000.0, "me")
    assert not after.keep_alive(session), "nobody here may renew it"
    assert after.commit("vm", ABSENT, b"y", session, ()) == Gone(frozenset({session}))
    assert after.remaining([session]) == {session: 1000.0}
    now += 999
    assert after.remaining([session]) == {session: 1.0}
    version = after.commit("vm", version.version, b"x", me, (session,))
    assert isinstance(version, Committed), "it may live: its wake-up is kept"
    now += 1
    assert after.remaining([session]) == {session: 0.0}
    assert after.commit("vm", version.version, b"y", me, (session,)) == Gone(frozenset({session}))
    assert after.read("vm").value == b"x"


def test_those_who_look_for_a_moment_find_it_at_rest_together(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a crash of the host, commands that do not wait for a TTL would else never get in."""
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


def test_a_session_of_another_clock_lives_while_it_is_renewed(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two containers on one file, each with a boot id of its own, and clocks that are far apart."""
    now, there = 5.0, 1_000_000.0
    here = connect()
    me = here.open_session(5000.0, "me")
    with monkeypatch.context() as patched:
        patched.setattr(clock, "boot_id", lambda: "a container's own")
        other = connect()

    def on_other(verb: Callable[..., T], *args: object) -> T:
        with monkeypatch.context() as patched:
            patched.setattr(clock, "monotonic", lambda: there)
            return verb(*args)

    monkeypatch.setattr(clock, "monotonic", lambda: now)
    session = on_other(other.open_session, 10.0, "other")
    for _ in range(5):
        assert here.remaining([session])[session] > 0
        assert here.keep_alive(me), "which purges"
        now, there = now + 8, there + 8
        assert on_other(other.keep_alive, session)
    assert here.remaining([session]) == {session: 10.0}
    now, there = now + 10, there + 10
    assert here.remaining([session]) == {session: 0.0}
    assert not on_other(other.keep_alive, session), "ended is for ever"


def test_ended_sessions_and_received_mail_leave_nothing(connect: Connect, path: Path) -> None:
    store = connect()
    me = store.open_session(10.0, "me")
    for ttl in (0.5, 0.5, 10.0):
        session = store.open_session(ttl, "waiter")
        for vm in ("vm-1", "vm-2"):
            reply = store.commit(vm, store.read(vm).version, b"x", me, (session, me))
            assert isinstance(reply, Committed)
    store.close_session(session)
    while len(store.receive(me, 0.0)):
        pass
    threading.Event().wait(0.51)
    assert store.keep_alive(me)
    with closing(sqlite3.connect(path)) as look:
        assert look.execute("SELECT id FROM session").fetchall() == [(me,)]
        assert look.execute("SELECT count(*) FROM mail").fetchall() == [(0,)]
