"""Servers that are restored from a backup, with and without running controllers."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from distjob import clock
from distjob.store import Gone, Store, Versioned, Void
from distjob.testing.contract import committed, try_until
from distjob_zookeeper import restore
from distjob_zookeeper.guarantees import full_timeout
from support.backends.zookeeper import Open
from support.servers import ZookeeperCluster, ZookeeperNode
from support.wait import until

LONG = 60.0
"""Seconds; a session that outlives a restart of all servers."""


@pytest.mark.parametrize("first", ["who held a session", "who had none", "both"])
@pytest.mark.second_tier
def test_tokens_rise_after_a_restored_backup(
    spawn_zookeeper: Callable[..., ZookeeperNode],
    opened: Open,
    pool: ThreadPoolExecutor,
    first: str,
) -> None:
    """Else a guard would take the old holder for the new one."""
    node, ttl = spawn_zookeeper(), 5.0
    stores = [opened(node.hosts, ttl) for _ in range(2)]
    me = stores[0].open_session(ttl, "me")
    node.back_up()
    for _ in range(20):
        assert stores[0].keep_alive(me)
        last = committed(stores[0], "vm", b"y", me)
    assert stores[1].read("vm").version == last
    node.restore()
    node.start()
    if first == "who had none":
        stores.reverse()

    def go_on(store: Store) -> str:
        return try_until(lambda: store.open_session(2 * ttl, "heir"))

    heirs = list(pool.map(go_on, stores) if first == "both" else map(go_on, stores))
    assert committed(stores[0], "vm", b"z", heirs[0]) > last
    assert committed(stores[1], "vm", b"z", heirs[1]) > last
    assert stores[0].keep_alive(heirs[0]), "nobody ends the sessions a second time"


@pytest.mark.parametrize("first", ["renews", "commits"])
def test_sessions_of_before_a_restored_backup_are_lost(
    zookeeper_cluster: ZookeeperCluster, opened: Open, first: str
) -> None:
    """They are in the backup, and would live on beside grants that it does not know of.

    An ensemble lets their clients in, as the election has raised the zxid. What they know of a VM
    may match by chance what another has written since.
    """
    store, ttl = opened(zookeeper_cluster.hosts, 30.0), LONG
    me = store.open_session(ttl, "me")
    committed(store, "vm", b"in the backup", me)
    for node in zookeeper_cluster.nodes:
        node.back_up()
    assert store.keep_alive(me)
    last = committed(store, "vm", b"forgotten", me)
    for node in zookeeper_cluster.nodes:
        node.restore()
    for node in zookeeper_cluster.nodes:
        node.machine.start()  # none of them answers alone
    zookeeper_cluster.heal()
    other = opened(zookeeper_cluster.hosts, 30.0)
    you = other.open_session(ttl, "you")
    theirs = committed(other, "vm", b"theirs", you)
    if first == "renews":
        has_given_up = try_until(lambda: store.keep_alive(me))
        assert isinstance(has_given_up, Void)
        assert "backup" in has_given_up.why
    reply = try_until(lambda: store.commit("vm", last, b"mine", me, ()))
    assert reply == Gone(frozenset({me}))
    assert other.read("vm") == Versioned(theirs, b"theirs")
    again = try_until(lambda: store.open_session(ttl, "again"))
    assert not other.keep_alive(you), "who came later has versions that have to rise, too"
    assert committed(store, "vm", b"z", again) > max(last, theirs)


@pytest.mark.long
@pytest.mark.parametrize("running", [False, True], ids=["idle backup", "backup with a session"])
@pytest.mark.second_tier
def test_tokens_rise_after_a_restore_while_all_controllers_were_stopped(
    spawn_zookeeper, opened, running
):
    node = spawn_zookeeper()
    store = opened(node.hosts, 20.0)  # the servers keep its nodes for 38 s after the restore
    if running:
        store.open_session(0.1, "in the backup")
    old_enough = clock.monotonic() + (full_timeout(0.1) if running else 0.0)
    node.back_up()
    session = store.open_session(LONG, "after the backup")
    last = [committed(store, "vm", b"x", session) for _ in range(50)][-1]
    store.close()
    node.restore()
    node.start()
    until(lambda: clock.monotonic() > old_enough)
    store = opened(node.hosts)
    assert committed(store, "vm", b"y", store.open_session(LONG, "after the restore")) > last


def test_base_does_not_change_under_a_session(opened, hosts, admin, layout):
    """Two sessions with different bases would give out tokens that fall."""
    first, second = opened(hosts), opened(hosts)
    session = first.open_session(LONG, "first")
    before = admin.get(layout.format)[0]
    second.open_session(LONG, "second")
    assert admin.get(layout.format)[0] == before
    assert first.keep_alive(session)


def test_base_is_not_raised_if_a_session_opens_meanwhile(opened, hosts, admin, layout, monkeypatch):
    store = opened(hosts)
    before = admin.get(layout.format)[0]

    def open_another_session_first():
        admin.ensure_path(layout.session("another"))
        return clock.wall() + 86_400

    monkeypatch.setattr(restore, "wall", open_another_session_first)
    store.open_session(LONG, "me")
    assert admin.exists(layout.session("another"))
    assert admin.get(layout.format)[0] == before


def test_clock_that_is_behind_does_not_lower_tokens(opened, hosts, monkeypatch):
    store = opened(hosts)
    session = store.open_session(LONG, "me")
    last = committed(store, "vm", b"x", session)
    store.close_session(session)
    monkeypatch.setattr(restore, "wall", lambda: clock.wall() - 3600)
    assert committed(store, "vm", b"y", store.open_session(LONG, "me")) > last


def test_session_that_only_looks_overdue_is_not_ended(opened, hosts, monkeypatch, caplog):
    """The leader's clock may have been set forward."""
    holder = opened(hosts)
    session = holder.open_session(LONG, "holder")
    monkeypatch.setattr(restore, "full_timeout", lambda _: -0.001)
    with ThreadPoolExecutor(1) as pool:
        connecting = pool.submit(opened, hosts)
        until(lambda: "old sessions to end" in caplog.text)
        assert holder.keep_alive(session)
        until(lambda: holder.keep_alive(session) and connecting.done())
    assert connecting.result().remaining([session])[session] > 0
