"""Restoring etcd from a backup, or deleting a namespace, while controllers are running.

A token is the version of a commit: etcd's revision plus the version base, an offset that is stored
in the namespace.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Ended, Gone, Store, Void
from distjob.testing.contract import committed, try_until
from distjob_etcd import EtcdSettings
from support.backends.data_loss import open_after_data_loss
from support.backends.etcd import open_etcd, received
from support.closing import closing_all
from support.servers import EtcdNode

Connect = Callable[[EtcdNode], Store]
TTL = 60.0


@pytest.fixture
def connect(fresh_namespace: str) -> Iterator[Connect]:
    """Open blocking stores only: the asyncio store checks responses with the same code."""

    def connect(node: EtcdNode) -> Store:
        return open_etcd(EtcdSettings(endpoints=(node.address,)), fresh_namespace, TTL)

    yield from closing_all(connect)


def test_restore_from_backup_ends_existing_sessions(
    spawn_etcd: Callable[..., EtcdNode], connect: Connect
) -> None:
    """The backup contains the sessions but not their later grants, so they must not stay alive."""
    node = spawn_etcd()
    store = connect(node)
    session, second_session, third_session = (store.open_session(TTL, "me") for _ in range(3))
    committed(store, "held since", b"x", session)
    backup = node.back_up()
    for _ in range(20):
        committed(store, "vm", b"y", session)
    node.restore(backup)
    node.start()
    result = try_until(lambda: store.keep_alive(session))
    # `Void`: the session was invalidated, although it may not have expired.
    assert isinstance(result, Void)
    assert "revision went back" in result.why
    assert store.commit("vm", ABSENT, b"z", second_session, ()) == Gone(frozenset({second_session}))
    # This fails unless the event arrives.
    received(store, second_session, Ended(second_session))
    new_session = store.open_session(TTL, "again")
    remaining = store.remaining([session, second_session, third_session, new_session])
    assert remaining == {session: 0.0, second_session: 0.0, third_session: 0.0, new_session: TTL}, (
        "the old sessions must end in etcd"
    )
    assert store.keep_alive(new_session)
    assert isinstance(store.commit("vm", ABSENT, b"z", new_session, ()), Committed)


@pytest.mark.parametrize("first", ["with session", "without session"])
def test_fencing_tokens_keep_increasing_after_a_restore(
    spawn_etcd: Callable[..., EtcdNode], connect: Connect, first: str
) -> None:
    """Otherwise a guard, which refuses tokens below the highest seen, would refuse new holders."""
    node = spawn_etcd()
    stores = [connect(node) for _ in range(2)]
    backup = node.back_up()
    session = stores[0].open_session(TTL, "me")
    last = [committed(stores[0], "vm", b"y", session) for _ in range(20)][-1]
    assert stores[1].read("vm").version == last
    node.restore(backup)
    node.start()
    if first == "without session":
        stores.reverse()
    new_sessions = [
        try_until(lambda store=store: store.open_session(TTL, "heir"))  # type: ignore[misc]
        for store in stores
    ]
    assert committed(stores[0], "vm", b"z", new_sessions[0]) > last
    assert committed(stores[1], "vm", b"z", new_sessions[1]) > last
    assert stores[0].keep_alive(new_sessions[0]), "the second store must not end the sessions again"


def test_versions_keep_increasing_after_the_namespace_is_deleted(
    connect: Connect, etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    """Another store recreates the namespace. Each session uses the version base from its start."""
    store = connect(etcd_server)
    session = store.open_session(TTL, "me")
    committed(store, "vm", b"x", session)
    etcd_server.cli("del", "--prefix", f"distjob/{fresh_namespace}/")
    assert not store.keep_alive(session)
    other = connect(etcd_server)
    last = committed(other, "vm", b"y", other.open_session(TTL, "you"))
    # This also asserts that the first attempt fails, because the namespace's unique id has changed.
    new_session = open_after_data_loss(store, TTL, "again")
    assert store.read("vm").version == last
    assert committed(store, "vm", b"z", new_session) > last
    etcd_server.cli("del", "--prefix", f"distjob/{fresh_namespace}/")
    assert committed(store, "vm", b"z", open_after_data_loss(store, TTL, "first again")) > last
    # An unknown format number, followed by a version base.
    etcd_server.cli("put", f"distjob/{fresh_namespace}/format", "99 1")
    with pytest.raises(BackendUnavailable, match="stored in format 99 1"):
        store.open_session(TTL, "another's")
