"""Settling a session: a commit sent before `settle` has either been applied by then or never is.

The tests delay a commit in transit until its caller has timed out, and deliver it much later. The
VM has no record at that time, so the commit's expected version (`ABSENT`) still matches.

`settle` increments the session's settle number, the etcd version of its owner key, which starts at
1. A commit with an older number gets the reply `Settled`. The author is the session that commits.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import pytest

from distjob.backend.runtime import run_sync
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Gone, Settled, Store, Versioned
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from distjob_etcd import EtcdSettings
from distjob_etcd.client.members import TXN
from distjob_etcd.commit import Commit
from support.backends.etcd import TTL, connection_of, open_async_etcd, open_etcd
from support.servers import EtcdCluster, EtcdNode, wait_for
from support.settling import commit_while_settling

Connect = Callable[..., Store]
TIMEOUT = 10.0
"""Seconds for the requests that must succeed."""
HELD_TIMEOUT = 1.0
"""Seconds for a commit that is meant to time out. Its connection is already open."""
COMMIT_DELAY = 1.0
"""Seconds to delay a commit. Any value works if the caller has timed out by then."""


def settle_number(node: EtcdNode, namespace: str, session: str) -> int:
    """Read the session's settle number directly from etcd."""
    output = node.cli("get", f"distjob/{namespace}/owner/{session}", "-w", "fields")
    (version_line,) = [line for line in output.splitlines() if line.startswith('"Version"')]
    return int(version_line.rpartition(":")[2])


@pytest.fixture
def dual_route_store(connect: Connect, proxy: Proxy, etcd_server: EtcdNode) -> Store:
    """Return a store with two routes to one server. Its next request goes through the proxy."""
    store = connect(proxy.address, etcd_server.address, timeout=TIMEOUT)
    route_through_proxy(store, proxy)
    return store


def route_through_proxy(store: Store, proxy: Proxy) -> None:
    """Make the proxy the store's current member, so that the next request goes through it."""
    cluster = connection_of(store).cluster
    names = [member.name for member in cluster.members]
    cluster.member = cluster.members[names.index(proxy.address)]
    store.read("vm")  # opens the connection
    assert cluster.name == proxy.address


def commit_that_times_out(store: Store, vm: str, session: str) -> None:
    """Send a commit with a short timeout, and assert that its outcome is unknown."""
    cluster = connection_of(store).cluster
    usual, cluster.timeout = cluster.timeout, HELD_TIMEOUT
    try:
        assert failed(lambda: store.commit(vm, ABSENT, b"late", session, ())).unanswered
    finally:
        cluster.timeout = usual


def send_delayed_commit(store: Store, proxy: Proxy, session: str) -> None:
    """Send a commit that times out while the proxy holds it."""
    proxy.hold_next_request(holding=b"/vm/vm")
    commit_that_times_out(store, "vm", session)
    assert proxy.holding.wait(TIMEOUT)


def deliver_delayed_commit(proxy: Proxy, node: EtcdNode) -> None:
    """Deliver the held commit, and wait until etcd has processed it."""
    threading.Event().wait(COMMIT_DELAY)
    before = applied_index(node)
    proxy.release()
    wait_for(lambda: applied_index(node) > before, "the late commit to be answered")


def applied_index(node: EtcdNode) -> int:
    """Return etcd's applied Raft index, which also counts transactions whose comparison failed."""
    return int(node.status()["raftAppliedIndex"])


def test_late_commit_is_applied_without_settle(
    dual_route_store: Store, proxy: Proxy, etcd_server: EtcdNode
) -> None:
    """This is the control case: without it, the following tests would prove nothing."""
    session = dual_route_store.open_session(60.0, "me")
    route_through_proxy(dual_route_store, proxy)
    send_delayed_commit(dual_route_store, proxy, session)
    assert dual_route_store.read("vm").value is None
    deliver_delayed_commit(proxy, etcd_server)
    assert dual_route_store.read("vm").value == b"late"


def test_late_commit_is_not_applied_after_settle(
    dual_route_store: Store, proxy: Proxy, etcd_server: EtcdNode
) -> None:
    session = dual_route_store.open_session(60.0, "me")
    route_through_proxy(dual_route_store, proxy)
    send_delayed_commit(dual_route_store, proxy, session)
    dual_route_store.settle(session)
    assert dual_route_store.read("vm") == Versioned(version=ABSENT, value=None)
    deliver_delayed_commit(proxy, etcd_server)
    assert dual_route_store.read("vm") == Versioned(version=ABSENT, value=None)
    assert isinstance(dual_route_store.commit("vm", ABSENT, b"next", session, ()), Committed)


def test_settle_is_retried_after_a_lost_reply(
    dual_route_store: Store, proxy: Proxy, etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    """The retry must not increment the settle number a second time."""
    session = dual_route_store.open_session(60.0, "me")
    for iteration in range(1, 6):
        route_through_proxy(dual_route_store, proxy)
        proxy.drop_next_reply(to=b"/owner/")
        dual_route_store.settle(session)
        assert proxy.dropped.is_set()
        assert settle_number(etcd_server, fresh_namespace, session) == iteration + 1
        assert isinstance(
            dual_route_store.commit(f"vm-{iteration}", ABSENT, b"x", session, ()), Committed
        )


def test_settled_session_can_be_renewed_and_closed(
    connect: Connect, etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    """The owner key, which `settle` writes, keeps its lease and its value."""
    store = connect()
    session = store.open_session(TTL, "ctl-a")
    for _ in range(3):
        store.settle(session)
    assert store.keep_alive(session)
    key = f"distjob/{fresh_namespace}/owner/{session}"
    assert etcd_server.cli("get", "--print-value-only", key).strip() == "ctl-a (knows ranges)"
    assert settle_number(etcd_server, fresh_namespace, session) == 4
    store.close_session(session)
    assert etcd_server.cli("get", "--prefix", f"distjob/{fresh_namespace}/owner/").strip() == ""


def test_other_store_learns_the_settle_number_from_the_reply(connect: Connect) -> None:
    """A second store commits for the session. An ended author gets `Gone`, not `Settled`."""
    store, other = connect(), connect()
    session = store.open_session(TTL, "me")
    store.settle(session)
    assert other.commit("vm", ABSENT, b"x", session, ("no such session",)) == Settled()
    assert other.commit("vm", ABSENT, b"x", session, ("no such session",)) == Gone(
        frozenset({"no such session"})
    )
    assert isinstance(other.commit("vm", ABSENT, b"x", session, ()), Committed)
    other.settle(session)  # increments the settle number again
    store.close_session(session)
    assert store.commit("vm", ABSENT, b"x", session, ()) == Gone(frozenset({session}))


def test_settle_runs_concurrently_with_commits_on_asyncio(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    async def steps() -> None:
        section = EtcdSettings(endpoints=(etcd_server.address,))
        store: Any = await open_async_etcd(section, fresh_namespace)
        # Asserts that each commit succeeds, if necessary when resent after `Settled`, and that at
        # least one got `Settled`.
        await commit_while_settling(store)

    asyncio.run(steps())


# -- three members: the member that has received the commit is paused -----------------------------


@pytest.fixture
def cluster_store(etcd_cluster: EtcdCluster, fresh_namespace: str) -> Iterator[Store]:
    section = EtcdSettings(endpoints=tuple(etcd_cluster.endpoints), timeout=6.0)
    store = open_etcd(section, fresh_namespace, TTL)
    yield store
    store.close()


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_commit_held_by_a_paused_member_is_not_applied_after_settle(
    cluster_store: Store, etcd_cluster: EtcdCluster, role: str
) -> None:
    """A resumed member goes on to process the requests that it had received."""
    leader = etcd_cluster.leader()
    paused_node = leader
    if role == "follower":
        paused_node = next(node for node in etcd_cluster.nodes if node is not leader)
    cluster = connection_of(cluster_store).cluster
    session = cluster_store.open_session(60.0, "me")
    for iteration in range(3):
        vm = f"vm-{iteration}"
        [cluster.member] = (m for m in cluster.members if m.name == paused_node.address)
        cluster_store.read(vm)  # opens a connection to the member that is paused next
        assert cluster.name == paused_node.address
        paused_node.pause()
        commit_that_times_out(cluster_store, vm, session)
        wait_for(
            partial(is_settled, cluster_store, session),
            "the session to be settled by the other two",
        )
        record = cluster_store.read(vm)
        paused_node.resume()
        etcd_cluster.wait_until_ready()
        threading.Event().wait(COMMIT_DELAY)
        assert cluster_store.read(vm) == record


def is_settled(store: Store, session: str) -> bool:
    """Try to settle the session, and return whether that succeeded."""
    try:
        store.settle(session)
    except BackendUnavailable:
        return False
    return True


def test_commit_built_before_settle_gets_a_settled_reply(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    """`Settled` takes priority over every other rejection, except that the author has ended."""
    section = EtcdSettings(endpoints=(etcd_server.address,))
    store = open_etcd(section, fresh_namespace)
    source = connection_of(store)
    session = store.open_session(TTL, "me")
    # 77 is an arbitrary wrong version, so the commit is also stale.
    old_commit = Commit(source.layout, "vm", 77, b"x", session, ())
    store.settle(session)
    # `run_sync` runs a coroutine synchronously.
    response = run_sync(source.cluster.request(TXN, old_commit.request(), change=True))
    assert old_commit.reply(response) == Settled()
    store.close()
