"""A commit that is delayed in the network is never applied after its session has been settled.

The proxy holds the commit's bytes back while the client continues on a new connection: to the same
server, to another server, or with a new ZooKeeper session. Then the proxy delivers the bytes.

Settling increments the session's settle number. Each commit carries that number, and gets the reply
`Settled` if it is outdated. The fixture `open_zookeeper` opens a store, either directly (`hosts`)
or through the proxy (`proxy_hosts`).
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest

from distjob.backend.runtime import run_sync
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Settled
from distjob.testing.contract import committed, try_until
from distjob.testing.contract.helpers import EVENT_TIMEOUT
from distjob.testing.tcp_proxy import Proxy
from support.backends.zookeeper import TTL, Open, connection_of, kazoo_of
from support.servers import ZookeeperCluster, wait_for

if TYPE_CHECKING:
    from distjob.backend.wrappers import Blocking


@contextmanager
def delayed_commit(store: Blocking, proxy: Proxy, session: str) -> Iterator[None]:
    """Send a commit that times out in the stalled proxy, and deliver it when the block ends."""
    proxy.stall()
    with pytest.raises(BackendUnavailable) as caught:
        store.commit("vm", ABSENT, b"late", session, ())
    # `unanswered`: the client cannot know whether the commit was applied.
    assert caught.value.unanswered
    yield
    proxy.flow()


def assert_value_stays(store: Blocking, value: bytes | None) -> None:
    """Assert that the record keeps ``value`` for a second, while the delayed commit arrives."""
    for _ in range(20):
        assert store.read("vm").value == value
        threading.Event().wait(0.05)


def test_commit_sent_while_a_settle_is_in_flight_is_rejected(
    proxy: Proxy, proxy_hosts: str, open_zookeeper: Open, pool: ThreadPoolExecutor
) -> None:
    """The commits follow the settle on one connection, and still carry the old settle number."""
    store = open_zookeeper(proxy_hosts, EVENT_TIMEOUT, timeout=EVENT_TIMEOUT)
    session = store.open_session(EVENT_TIMEOUT, "me")
    in_flight = kazoo_of(store)._pending
    proxy.stall()
    settling = pool.submit(store.settle, session)
    wait_for(lambda: len(in_flight) == 1, "the settle sent")
    commits = [
        pool.submit(store.commit, "vm", expected, b"x", session, ())
        for expected in (ABSENT, ABSENT)
    ]
    wait_for(lambda: len(in_flight) == 3, "the commits sent")
    proxy.flow()
    settling.result(EVENT_TIMEOUT)
    assert [commit.result(EVENT_TIMEOUT) for commit in commits] == [Settled(), Settled()]
    assert store.read("vm").version == ABSENT
    assert isinstance(store.commit("vm", ABSENT, b"x", session, ()), Committed)


def test_lost_settle_reply_rejects_only_the_next_commit(
    proxy: Proxy, proxy_hosts: str, open_zookeeper: Open
) -> None:
    """The rejected commit makes the client learn the new settle number."""
    store = open_zookeeper(proxy_hosts)
    session = store.open_session(TTL, "me")
    proxy.drop_next_reply(b"/session/")
    with pytest.raises(BackendUnavailable):
        store.settle(session)
    assert try_until(lambda: store.keep_alive(session))
    assert store.commit("vm", ABSENT, b"x", session, ()) == Settled()
    assert isinstance(store.commit("vm", ABSENT, b"x", session, ()), Committed)


def test_delayed_commit_is_not_applied_after_a_settle_on_a_new_connection(
    proxy: Proxy, proxy_hosts: str, hosts: str, open_zookeeper: Open
) -> None:
    """The new connection goes to the same server, which closes the old one."""
    store = open_zookeeper(proxy_hosts, timeout=0.5)
    session = store.open_session(TTL, "me")
    kazoo_of(store).set_hosts(hosts)
    with delayed_commit(store, proxy, session):
        try_until(lambda: store.settle(session))
        version = committed(store, "other", b"x", session)
    assert_value_stays(store, None)
    assert store.read("other").version == version


def test_delayed_commit_is_not_applied_after_a_settle_on_another_server(
    zookeeper_cluster: ZookeeperCluster, open_zookeeper: Open
) -> None:
    """The first server still has the old connection, and forwards its requests to the leader."""
    first, *others = zookeeper_cluster.nodes
    with Proxy((first.host, first.port)) as proxy:
        store = open_zookeeper(f"127.0.0.1:{proxy.port}", timeout=0.5)
        session = store.open_session(TTL, "me")
        kazoo_of(store).set_hosts(",".join(node.hosts for node in others))
        with delayed_commit(store, proxy, session):
            try_until(lambda: store.settle(session))
            version = committed(store, "other", b"x", session)
        assert_value_stays(store, None)
        assert store.read("other").version == version
        assert store.keep_alive(session)


@pytest.mark.parametrize("next_action", ["settles", "opens the next session", "does nothing"])
def test_delayed_commit_of_a_replaced_client_is_blocked_by_a_settle_or_a_new_session(
    zookeeper_cluster: ZookeeperCluster, open_zookeeper: Open, next_action: str
) -> None:
    """ZooKeeper does not order the requests of the old and the new ZooKeeper session."""
    ttl = 3.0
    first, *others = zookeeper_cluster.nodes
    other_hosts = ",".join(node.hosts for node in others)
    observer = open_zookeeper(other_hosts)
    with Proxy((first.host, first.port)) as proxy:
        store = open_zookeeper(f"127.0.0.1:{proxy.port}", ttl, timeout=0.5)
        session = store.open_session(ttl, "me")
        connection = connection_of(store).connection
        make_client = connection._make_client

        def make_client_for_other_hosts() -> Any:
            client = make_client()
            client.set_hosts(other_hosts)
            return client

        with delayed_commit(store, proxy, session):
            wait_for(lambda: not connection.connected, "disconnected from the stalled server")
            connection._make_client = make_client_for_other_hosts
            # `run_sync` runs a coroutine synchronously.
            run_sync(connection.replace())
            assert observer.remaining([session])[session] > 0, (
                "the servers must still have the old session"
            )
            if next_action == "settles":
                store.settle(session)
            elif next_action == "opens the next session":
                store.open_session(ttl, "again")
        if next_action == "does nothing":  # control case: nothing blocks the commit
            wait_for(lambda: observer.read("vm").value == b"late", "the late commit applied")
        else:
            assert_value_stays(observer, None)
