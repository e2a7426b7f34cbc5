"""Servers that die, hang or lose their quorum, and a holder that is killed.

The fixture `open_zookeeper` opens a store, and `proxy_hosts` is the address of the fault proxy.
"""

from __future__ import annotations

import json
import logging
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from kazoo.exceptions import AuthFailedError
from kazoo.protocol.states import KeeperState

from distjob import Client, Job
from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import Committed, Versioned
from distjob.testing.contract import committed, receive_woken, try_until
from distjob.testing.contract.helpers import EVENT_TIMEOUT
from distjob.testing.tcp_proxy import Proxy
from support.backends.zookeeper import TTL, Open, connection_of, kazoo_of
from support.connect_errors import documented
from support.servers import ZookeeperCluster, ZookeeperNode, wait_for

HOLDER_SCRIPT = """
import json, sys
from distjob import Client, Job
from distjob.config import load, open_backend
settings = load(json.loads(sys.argv[1]))
jobs = Client(open_backend(settings), controller="holder", ttl=settings.session.ttl)
lease = jobs.begin("vm", Job.MODIFY)
print("held", flush=True)
sys.stdin.read()
"""


def address(store: Any) -> str:
    """Return the address of the server that the store is connected to."""
    host, port = connection_of(store).connection.sockets.transport.getpeername()[:2]
    return f"{host}:{port}"


# -- the holder dies ------------------------------------------------------------------------------


@pytest.mark.real_time
@pytest.mark.third_tier
def test_waiter_gets_the_job_of_a_killed_holder_within_ttl_plus_grace(
    zookeeper_cluster: ZookeeperCluster, open_zookeeper: Open, fresh_namespace: str
) -> None:
    """The servers would keep the holder's ZooKeeper session for twice as long."""
    ttl = 3.0
    settings = {
        "namespace": fresh_namespace,
        "backend": "zookeeper",
        "zookeeper": {"hosts": zookeeper_cluster.hosts},
        "session": {"ttl": ttl},
        "disposable": True,
    }
    with (
        Client(open_zookeeper(zookeeper_cluster.hosts, ttl), ttl=ttl) as jobs,
        ThreadPoolExecutor(1) as pool,
        subprocess.Popen(
            [sys.executable, "-c", HOLDER_SCRIPT, json.dumps(settings)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        ) as holder,
    ):
        assert holder.stdout is not None
        assert holder.stdout.readline() == "held\n"
        waiting = pool.submit(jobs.begin, "vm", Job.MODIFY, wait=EVENT_TIMEOUT)
        wait_for(lambda: jobs.status("vm").waiters, "a waiter in the queue")
        threading.Event().wait(ttl / 2)  # let the holder renew its session
        holder.kill()
        killed_at = clock.monotonic()
        lease = waiting.result()
        elapsed = clock.monotonic() - killed_at
        # `grace` is the extra time that the store may need to end an expired session.
        assert 0.5 * ttl < elapsed < ttl + jobs.guarantees.grace
        lease.end()


# -- servers --------------------------------------------------------------------------------------


def test_a_restart_keeps_sessions_and_values(
    zookeeper_server: ZookeeperNode, open_zookeeper: Open
) -> None:
    store = open_zookeeper(zookeeper_server.hosts)
    session = store.open_session(600.0, "me")  # a restart can be slow on a busy disk
    version = committed(store, "vm", b"x", session)
    zookeeper_server.kill()
    zookeeper_server.start()
    assert try_until(lambda: store.keep_alive(session))
    assert store.read("vm") == Versioned(version=version, value=b"x")
    assert isinstance(store.commit("vm", version, b"y", session, (session,)), Committed)


def test_sessions_and_records_survive_the_death_of_the_leader(
    zookeeper_cluster: ZookeeperCluster, open_zookeeper: Open
) -> None:
    stores = [open_zookeeper(zookeeper_cluster.hosts) for _ in range(3)]
    sessions = [store.open_session(30.0, "me") for store in stores]
    versions = [committed(store, f"vm-{n}", b"x", sessions[n]) for n, store in enumerate(stores)]
    zookeeper_cluster.leader().kill()
    for number, store in enumerate(stores):
        session = sessions[number]
        assert try_until(lambda store=store, session=session: store.keep_alive(session))
        reply = try_until(
            lambda store=store, session=session, n=number: store.commit(
                f"vm-{n}", versions[n], b"y", session, (session,)
            )
        )
        assert isinstance(reply, Committed)
        assert reply.version > max(versions)
        receive_woken(store, session, reply.version)


@pytest.mark.third_tier
@pytest.mark.real_time
@pytest.mark.parametrize("failure", ["kill", "pause"])
def test_session_moves_to_another_server_when_its_server_fails(
    zookeeper_cluster: ZookeeperCluster, open_zookeeper: Open, failure: str
) -> None:
    """The move finishes before the lease expires, whether the server dies or hangs."""
    store, other = (open_zookeeper(zookeeper_cluster.hosts, timeout=1.0) for _ in range(2))
    session, other_session = store.open_session(TTL, "me"), other.open_session(30.0, "you")
    version = committed(store, "vm", b"x", session)
    before = address(store)
    getattr(next(node for node in zookeeper_cluster.nodes if node.address == before), failure)()
    failed_at = clock.monotonic()
    assert try_until(lambda: store.keep_alive(session))
    # A holder considers its leases lost 0.9 TTL after its last renewal.
    assert clock.monotonic() - failed_at < 0.9 * TTL
    assert address(store) != before
    assert try_until(lambda: other.remaining([session]))[session] > 0
    last = try_until(lambda: committed(other, "vm", b"y", other_session, session))
    assert last > version
    assert try_until(lambda: receive_woken(store, session, last))[-1].value == b"y"


def test_liveness_checks_renewals_and_commits_fail_without_a_quorum(
    zookeeper_cluster: ZookeeperCluster, open_zookeeper: Open
) -> None:
    """A leader keeps serving reads for a while after it has lost its followers."""
    leader = zookeeper_cluster.leader()
    store = open_zookeeper(leader.hosts, timeout=0.5)
    session = store.open_session(TTL, "me")
    version = committed(store, "vm", b"x", session)
    client = kazoo_of(store)
    for node in zookeeper_cluster.nodes:
        if node is not leader:
            node.pause()
    assert client.exists("/distjob"), "the leader must still serve reads"
    with pytest.raises(BackendUnavailable):
        store.remaining(["it says that it does not know this one"])
    with pytest.raises(BackendUnavailable):
        store.keep_alive(session)
    with pytest.raises(BackendUnavailable):
        store.commit("vm", version, b"y", session, ())
    wait_for(lambda: "not currently serving" in leader.ask("srvr"), "the leader stepped down")
    with (
        pytest.raises(BackendUnavailable, match=r"not serving requests: .*no majority"),
        documented(),
    ):
        open_zookeeper(leader.hosts, timeout=4.0)


# -- clients --------------------------------------------------------------------------------------


def test_kazoo_client_that_stopped_reconnecting_is_replaced(
    zookeeper_server: ZookeeperNode, open_zookeeper: Open
) -> None:
    """kazoo never reconnects after an error of its SASL library."""
    store = open_zookeeper(zookeeper_server.hosts)
    session = store.open_session(TTL, "me")
    client = kazoo_of(store)

    def refuse(*_: object, **__: object) -> None:
        raise AuthFailedError

    client.handler.create_connection = refuse
    connection_of(store).connection.reconnect()
    wait_for(lambda: client.client_state == KeeperState.CLOSED, "kazoo gave up")
    assert not store.keep_alive(session)
    new_session = try_until(lambda: store.open_session(TTL, "me"))
    assert store.keep_alive(new_session)
    assert kazoo_of(store) is not client


def test_reconnect_and_close_log_nothing(
    proxy: Proxy, proxy_hosts: str, open_zookeeper: Open, caplog: pytest.LogCaptureFixture
) -> None:
    with caplog.at_level(logging.INFO):
        store = open_zookeeper(proxy_hosts)
        proxy.cut()
        try_until(lambda: store.read("vm"))
        store.close()
    assert caplog.records == []
