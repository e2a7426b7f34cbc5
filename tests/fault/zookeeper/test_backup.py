"""Tokens keep increasing after a restore from backup, with and without running controllers.

A token is the version of a commit: the namespace's version base (a wall-clock time, stored in the
format node) plus the zxid. The fixture `open_zookeeper` opens a store.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from distjob._util import clock
from distjob.ranges import Stage
from distjob.store import Gone, Store, Versioned, Void
from distjob.testing.contract import committed, try_until
from distjob_zookeeper import restore
from distjob_zookeeper.settings import full_timeout
from support.backends.zookeeper import Open
from support.servers import ZookeeperCluster, ZookeeperNode
from support.wait import until

LONG_TTL = 60.0
"""A session TTL, in seconds, that is long enough to outlast a restart of all servers."""


@pytest.mark.parametrize("first", ["who held a session", "who had none", "both"])
@pytest.mark.third_tier
def test_tokens_increase_after_a_restore_under_running_controllers(
    spawn_zookeeper: Callable[..., ZookeeperNode],
    open_zookeeper: Open,
    pool: ThreadPoolExecutor,
    first: str,
) -> None:
    """Otherwise a guard, which refuses tokens below the highest seen, would refuse new holders."""
    node, ttl = spawn_zookeeper(), 5.0
    stores = [open_zookeeper(node.hosts, ttl) for _ in range(2)]
    session = stores[0].open_session(ttl, "me")
    node.back_up()
    for _ in range(20):
        assert stores[0].keep_alive(session)
        last = committed(stores[0], "vm", b"y", session)
    assert stores[1].read("vm").version == last
    node.restore()
    node.start()
    if first == "who had none":
        stores.reverse()

    def reopen_session(store: Store) -> str:
        return try_until(lambda: store.open_session(2 * ttl, "heir"))

    new_sessions = list(
        pool.map(reopen_session, stores) if first == "both" else map(reopen_session, stores)
    )
    assert committed(stores[0], "vm", b"z", new_sessions[0]) > last
    assert committed(stores[1], "vm", b"z", new_sessions[1]) > last
    assert stores[0].keep_alive(new_sessions[0]), "the sessions must not be ended a second time"
    assert stores[0].read_stage() is Stage.RANGES


@pytest.mark.parametrize("first", ["renews", "commits"])
def test_sessions_opened_before_a_restore_are_lost(
    zookeeper_cluster: ZookeeperCluster, open_zookeeper: Open, first: str
) -> None:
    """The backup contains these sessions, but not the grants that were made after it.

    An ensemble accepts their clients again, because the election has raised the zxid. A version
    that such a client has cached may by chance match a record that another client has written
    since.
    """
    store, ttl = open_zookeeper(zookeeper_cluster.hosts, 30.0), LONG_TTL
    session = store.open_session(ttl, "me")
    committed(store, "vm", b"in the backup", session)
    for node in zookeeper_cluster.nodes:
        node.back_up()
    assert store.keep_alive(session)
    last = committed(store, "vm", b"forgotten", session)
    for node in zookeeper_cluster.nodes:
        node.restore()
    for node in zookeeper_cluster.nodes:
        node.machine.start()  # start all first: a server without a quorum does not respond
    zookeeper_cluster.heal()
    other = open_zookeeper(zookeeper_cluster.hosts, 30.0)
    other_session = other.open_session(ttl, "you")
    other_version = committed(other, "vm", b"theirs", other_session)
    if first == "renews":
        renewal = try_until(lambda: store.keep_alive(session))
        # `Void`: the session was invalidated, although it may not have expired.
        assert isinstance(renewal, Void)
        assert "backup" in renewal.why
    reply = try_until(lambda: store.commit("vm", last, b"mine", session, ()))
    assert reply == Gone(frozenset({session}))
    assert other.read("vm") == Versioned(other_version, b"theirs")
    new_session = try_until(lambda: store.open_session(ttl, "again"))
    assert not other.keep_alive(other_session), (
        "sessions opened since the restore need the new base too"
    )
    assert committed(store, "vm", b"z", new_session) > max(last, other_version)


@pytest.mark.parametrize("running", [False, True], ids=["idle backup", "backup with a session"])
@pytest.mark.third_tier
def test_tokens_increase_after_a_restore_while_all_controllers_were_stopped(
    spawn_zookeeper, open_zookeeper, running
):
    node = spawn_zookeeper()
    store = open_zookeeper(
        node.hosts, 20.0
    )  # the servers keep its nodes for 38 s after the restore
    if running:
        store.open_session(0.1, "in the backup")
    # The session in the backup is overdue (a sign of a restore) once its last renewal is older than
    # ZooKeeper's own session timeout, which `full_timeout` returns for a TTL.
    overdue_at = clock.monotonic() + (full_timeout(0.1) if running else 0.0)
    node.back_up()
    session = store.open_session(LONG_TTL, "after the backup")
    last = [committed(store, "vm", b"x", session) for _ in range(50)][-1]
    store.close()
    node.restore()
    node.start()
    until(lambda: clock.monotonic() > overdue_at)
    store = open_zookeeper(node.hosts)
    assert committed(store, "vm", b"y", store.open_session(LONG_TTL, "after the restore")) > last


def test_base_does_not_change_while_a_session_is_open(open_zookeeper, hosts, admin, layout):
    """Two sessions with different version bases would issue decreasing tokens."""
    first, second = open_zookeeper(hosts), open_zookeeper(hosts)
    session = first.open_session(LONG_TTL, "first")
    before = admin.get(layout.format)[0]
    second.open_session(LONG_TTL, "second")
    assert admin.get(layout.format)[0] == before
    assert first.keep_alive(session)


def test_base_is_not_raised_if_a_session_opens_meanwhile(
    open_zookeeper, hosts, admin, layout, monkeypatch
):
    store = open_zookeeper(hosts)
    before = admin.get(layout.format)[0]

    def open_another_session_first():
        admin.ensure_path(layout.session("another"))
        # One day ahead, so that the base would otherwise be raised.
        return clock.wall() + 86_400

    monkeypatch.setattr(restore, "wall", open_another_session_first)
    store.open_session(LONG_TTL, "me")
    assert admin.exists(layout.session("another"))
    assert admin.get(layout.format)[0] == before


def test_clock_that_is_behind_does_not_lower_tokens(open_zookeeper, hosts, monkeypatch):
    store = open_zookeeper(hosts)
    session = store.open_session(LONG_TTL, "me")
    last = committed(store, "vm", b"x", session)
    store.close_session(session)
    monkeypatch.setattr(restore, "wall", lambda: clock.wall() - 3600)
    assert committed(store, "vm", b"y", store.open_session(LONG_TTL, "me")) > last


def test_session_that_only_looks_overdue_is_not_ended(open_zookeeper, hosts, monkeypatch, caplog):
    """Its last renewal looks older than its timeout if the leader's clock was set forward."""
    holder = open_zookeeper(hosts)
    session = holder.open_session(LONG_TTL, "holder")
    # With a negative timeout, every session looks overdue.
    monkeypatch.setattr(restore, "full_timeout", lambda _: -0.001)
    with ThreadPoolExecutor(1) as pool:
        connecting = pool.submit(open_zookeeper, hosts)
        until(lambda: "old sessions to end" in caplog.text)
        assert holder.keep_alive(session)
        until(lambda: holder.keep_alive(session) and connecting.done())
    assert connecting.result().remaining([session])[session] > 0
