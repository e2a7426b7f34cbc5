"""The Redis store on a cluster with several shards, which work and fail independently.

A shard is a part of a namespace with its own VMs and sessions, in one Redis Cluster hash slot.
`connect` opens the store of one shard. The namespace's own slot holds only its format and identity
(a unique id), of which each shard has a copy.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import redis

import distjob
import distjob.aio
from distjob._util import clock
from distjob.errors import BackendUnavailable, ConfigError
from distjob.rules.jobs import Job
from distjob.rules.shards import shard_of
from distjob.store import ABSENT, Committed, Gone, Missed, Stale, Woken
from distjob.testing.contract import committed, try_until
from distjob.testing.sync_adapter import BlockingWrapper, LoopThread
from distjob_redis import ClusterSettings, RedisSettings
from distjob_redis.layout import Layout
from distjob_redis.settings import SHARDS
from support.backends.redis import TTL, Connect, open_shard, raw_client
from support.backends.redis_cluster import (
    VMS,
    WAIT_TIMEOUT,
    shard_opener,
    shards_on_different_nodes,
    slot_of,
)
from support.servers import RedisCluster, RedisServer
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process


@pytest.fixture
def connect(redis_cluster: RedisCluster, fresh_namespace: str, api: str) -> Iterator[Connect]:
    with shard_opener(redis_cluster, fresh_namespace, api) as connect:
        yield connect


def keys_of(cluster: RedisCluster, namespace: str, part: str = "") -> set[str]:
    found: set[str] = set()
    for node in cluster.primaries():
        with raw_client(node) as client:
            found |= {key.decode() for key in client.scan_iter(f"distjob:{{{namespace}*{part}*")}
    return found


# -- shards are independent ---------------------------------------------------------------------


def test_each_shard_has_its_own_slot_sessions_and_values(
    connect: Connect, redis_cluster: RedisCluster, fresh_namespace: str
) -> None:
    stores = [connect(shard) for shard in range(SHARDS)]
    assert len({slot_of(store) for store in stores}) == SHARDS
    sessions = [store.open_session(TTL, "me") for store in stores]
    for number, (store, session) in enumerate(zip(stores, sessions, strict=True)):
        version = committed(store, "vm", b"%d" % number, session, session)
        assert list(store.receive(session, 5.0)) == [Woken("vm", version, b"%d" % number)]
        store.settle(session)
        assert store.keep_alive(session)
    for number, store in enumerate(stores):
        assert [held.value for _, held in store.scan()] == [b"%d" % number]
        assert store.remaining(sessions) == {
            session: pytest.approx(TTL, abs=2.0) if session == sessions[number] else 0.0
            for session in sessions
        }
        committed(store, "vm", None, sessions[number])
        store.close_session(sessions[number])
    left = keys_of(redis_cluster, fresh_namespace)
    tags = [f"{fresh_namespace}:{number}" for number in range(SHARDS)]
    shared_keys = [
        f"{{{tag}}}:{key}"
        for tag in (fresh_namespace, *tags)
        for key in ("format", "identity", "version")
    ]
    assert left == {
        *(f"distjob:{key}" for key in shared_keys),
        *(f"distjob:{{{tag}}}:epoch" for tag in tags),
    }


def test_failed_shard_does_not_affect_another(
    connect: Connect, redis_cluster: RedisCluster
) -> None:
    first_shard, second_shard = shards_on_different_nodes(connect, redis_cluster)
    lost, alive = connect(first_shard), connect(second_shard)
    session, other_session = lost.open_session(60.0, "me"), alive.open_session(60.0, "me")
    held = committed(alive, "vm", b"x", other_session)
    dead = redis_cluster.owner(slot_of(lost))
    redis_cluster.replica_of(dead).kill()
    dead.kill()
    for _ in range(3):
        with pytest.raises(BackendUnavailable) as caught:
            lost.commit("vm", ABSENT, b"y", session, ())
        # The commit is known not to have been applied.
        assert not caught.value.unanswered
        with pytest.raises(BackendUnavailable):
            lost.keep_alive(session)
        assert alive.keep_alive(other_session)
        version = committed(alive, "vm", b"x", other_session, other_session)
        assert version > held
        assert list(alive.receive(other_session, 5.0)) == [Woken("vm", version, b"x")]


def test_killed_primary_loses_only_its_own_jobs(
    redis_cluster: RedisCluster, fresh_namespace: str
) -> None:
    """Uses three primaries without replicas, and forty jobs of one controller."""
    for primary in (primaries := redis_cluster.primaries()):
        redis_cluster.replica_of(primary).kill()
    hosts = [node.address for node in primaries]
    settings = {
        "backend": "redis",
        "namespace": fresh_namespace,
        "session": {"ttl": 5.0},
        "redis": {"cluster": {"hosts": hosts}, "timeout": 1.0},
        "disposable": True,
    }
    with distjob.connect(settings) as jobs:
        leases = {vm: jobs.begin(vm, Job.MODIFY) for vm in VMS}
        vms_by_node = {node: vms_at(node, fresh_namespace) for node in primaries}
        assert set().union(*vms_by_node.values()) == set(VMS)
        dying = max(vms_by_node, key=lambda node: len(vms_by_node[node]))
        lost = {vm: threading.Event() for vm in vms_by_node[dying]}
        assert 0 < len(lost) < len(VMS)
        for vm, event in lost.items():
            leases[vm].on_lost(event.set)
        dying.kill()
        for vm, event in lost.items():
            assert event.wait(WAIT_TIMEOUT), f"the loss of {vm} was not reported"
        for vm in leases.keys() - lost.keys():  # a TTL has passed, so these were renewed
            leases[vm].check()
            leases[vm].end()
            jobs.begin(vm, Job.MODIFY).end()
        assert all(leases[vm].lost for vm in lost)


def vms_at(node: RedisServer, namespace: str) -> set[str]:
    """Return the VMs that have a record on ``node``."""
    with raw_client(node) as client:
        keys = [key.decode() for key in client.scan_iter(f"distjob:{{{namespace}:*:vm:*")]
    return {key.rpartition(":")[2] for key in keys}


def test_a_shard_can_be_connected_to_while_another_is_down(
    connect: Connect, redis_cluster: RedisCluster, fresh_namespace: str
) -> None:
    first_shard, second_shard = shards_on_different_nodes(connect, redis_cluster)
    key = f"distjob:{{{fresh_namespace}}}:format".encode()
    kept = redis_cluster.owner(redis.crc.key_slot(key))
    stores = {shard: connect(shard) for shard in (first_shard, second_shard)}
    owners = {shard: redis_cluster.owner(slot_of(store)) for shard, store in stores.items()}
    down = next(shard for shard, owner in owners.items() if owner is not kept)
    up = second_shard if down == first_shard else first_shard
    redis_cluster.replica_of(owners[down]).kill()
    owners[down].kill()
    store = try_until(lambda: connect(up))
    assert isinstance(
        store.commit("vm", ABSENT, b"x", store.open_session(TTL, "me"), ()), Committed
    )
    with pytest.raises(BackendUnavailable):
        connect(down)


# -- a part of the cluster is down ----------------------------------------------------------------


def test_killed_subscription_reports_missed_and_resubscribes(
    connect: Connect, redis_cluster: RedisCluster
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    assert list(store.receive(session, 0.0)) == []
    with raw_client(redis_cluster.owner(slot_of(store))) as client:
        assert client.execute_command("CLIENT", "KILL", "TYPE", "pubsub") >= 1
    assert list(store.receive(session, 5.0)) == [Missed()]
    version = committed(store, "vm", b"x", session, session)
    assert list(store.receive(session, 5.0)) == [Woken("vm", version, b"x")]


def test_commit_to_a_hung_node_times_out(connect: Connect, redis_cluster: RedisCluster) -> None:
    first_shard, second_shard = shards_on_different_nodes(connect, redis_cluster)
    store, other = connect(first_shard, timeout=0.5), connect(second_shard, timeout=0.5)
    session, other_session = store.open_session(60.0, "me"), other.open_session(60.0, "you")
    version = committed(store, "vm", b"x", session)
    hung = redis_cluster.owner(slot_of(store))
    hung.pause()
    started = clock.monotonic()
    with pytest.raises(BackendUnavailable) as caught:
        store.commit("vm", version, b"y", session, ())
    assert caught.value.unanswered
    assert clock.monotonic() - started < 2.0
    assert isinstance(other.commit("vm", ABSENT, b"z", other_session, ()), Committed)
    reply = try_until(lambda: store.commit("vm", version, b"z", session, ()))
    # Any of these replies is valid: the commit that timed out may have been applied, or the session
    # lost.
    assert isinstance(reply, Committed | Stale | Gone)


# -- what controllers must agree on ---------------------------------------------------------------


def test_different_number_of_shards_is_refused(connect: Connect) -> None:
    connect(shards=4)
    with pytest.raises(ConfigError, match=r"has 4 shards, but redis.cluster.shards is 8"):
        connect()
    connect(shards=4)


def owner_of(cluster, namespace, shard=None):
    """Return the primary of a shard, or of the namespace's own slot if ``shard`` is None."""
    return cluster.owner(redis.crc.key_slot(Layout(namespace, shard).prefix))


def erase(cluster, namespace, shard=None):
    """Delete the keys of one shard, or those in the namespace's own slot."""
    with raw_client(owner_of(cluster, namespace, shard)) as client:
        for key in client.keys(Layout(namespace, shard).prefix + b"*"):
            client.delete(key)


@pytest.mark.parametrize(("first", "second", "kept"), [(8, 16, 5), (16, 8, 12), (8, 1, 7)])
def test_one_surviving_shard_refuses_another_number_of_shards(
    connect, redis_cluster, fresh_namespace, first, second, kept
):
    connect(shards=first)
    for shard in {None, *range(first)} - {kept}:
        erase(redis_cluster, fresh_namespace, shard)
    with pytest.raises(
        ConfigError, match=f"has {first} shards, but redis.cluster.shards is {second}"
    ):
        connect(second - 1, shards=second)
    connect(shards=first)


def test_lost_keys_are_copied_from_the_other_shards(connect, redis_cluster, fresh_namespace):
    """The own slot's keys are restored too, because an earlier release reads the format there."""
    # 3 is an arbitrary shard number.
    connect(3)
    before = keys_of(redis_cluster, fresh_namespace)
    for shard in (None, 3):
        erase(redis_cluster, fresh_namespace, shard)
    connect(3)
    assert keys_of(redis_cluster, fresh_namespace) == before
    identities = set()
    for shard in (None, *range(SHARDS)):
        with raw_client(owner_of(redis_cluster, fresh_namespace, shard)) as client:
            identities.add(client.get(Layout(fresh_namespace, shard).identity))
    assert len(identities) == 1


def test_shard_opens_while_the_namespaces_own_slot_is_down(connect, redis_cluster, fresh_namespace):
    connect()
    down = owner_of(redis_cluster, fresh_namespace)
    healthy = [n for n in range(SHARDS) if owner_of(redis_cluster, fresh_namespace, n) is not down]
    redis_cluster.replica_of(down).kill()
    down.kill()
    store = connect(healthy[-1])
    committed(store, "vm", b"x", store.open_session(TTL, "me"))


def test_no_namespace_is_created_while_one_of_its_shards_is_down(
    connect, redis_cluster, fresh_namespace
):
    """That shard may be the only one that still knows the number of shards."""
    owners = [owner_of(redis_cluster, fresh_namespace, shard) for shard in range(64)]
    root = owner_of(redis_cluster, fresh_namespace)
    down = next(owner for owner in owners if owner is not root)
    redis_cluster.replica_of(down).kill()
    down.kill()
    with pytest.raises(BackendUnavailable):
        connect(owners.index(root), shards=64)
    with raw_client(root) as client:
        assert client.keys(f"distjob:{{{fresh_namespace}*") == []


def test_connected_client_refuses_an_unused_shard_that_lost_its_data(
    redis_cluster, fresh_namespace
):
    hosts = [node.address for node in redis_cluster.nodes]
    settings = {
        "namespace": fresh_namespace,
        "redis": {"cluster": {"hosts": hosts}},
        "disposable": True,
    }
    vm = next(vm for vm in VMS if shard_of(vm, SHARDS) == 3)
    with distjob.connect(settings) as jobs:
        erase(redis_cluster, fresh_namespace, 3)
        with pytest.raises(BackendUnavailable, match="has no identity"):
            jobs.begin(vm, Job.MODIFY, wait=0.2)


@pytest.mark.parametrize("seeds", ["all nodes", "the dead node"])
def test_begin_waits_through_the_failover_of_an_unused_shard(
    seeds, connect, redis_cluster, fresh_namespace, api
):
    _, shard = shards_on_different_nodes(connect, redis_cluster, timeout=5.0)
    dead = redis_cluster.owner(slot_of(connect(shard, timeout=5.0)))
    with raw_client(dead) as admin:  # the replica must have the namespace
        admin.set(Layout(fresh_namespace, shard).prefix + b"marker", "", px=1000)
        assert admin.wait(1, 0) == 1
    nodes = redis_cluster.nodes if seeds == "all nodes" else [dead]
    section = {"cluster": {"hosts": [node.address for node in nodes]}, "timeout": 5}
    settings = {
        "namespace": fresh_namespace,
        "redis": section,
        "session": {"ttl": TTL},
        "disposable": True,
    }
    with contextlib.closing(LoopThread()) as thread:
        if api == "asyncio":
            jobs = BlockingWrapper(thread, thread.run(distjob.aio.connect(settings)))
        else:
            jobs = distjob.connect(settings)
        with jobs:
            dead.kill()
            vm = next(vm for vm in VMS if shard_of(vm, SHARDS) == shard)
            jobs.begin(vm, Job.MODIFY, wait=90).end()


def test_nodes_of_two_clusters_are_refused(
    redis_cluster: RedisCluster, fresh_namespace: str, api: str, tmp_path: Path
) -> None:
    """Two controllers could use different nodes, and both would be granted the same job."""
    other = redis_process(process_plan("redis"), tmp_path, "--cluster-enabled", "yes")
    with contextlib.ExitStack() as closing:
        closing.callback(other.kill)
        other.wait_until_ready()
        (host, port), *_ = redis_cluster.startup
        hosts = (f"{host}:{port}", other.address)

        def open_and_close(*hosts: str) -> None:
            settings = RedisSettings(cluster=ClusterSettings(hosts=hosts))
            open_shard(api, settings, fresh_namespace, 0).close()

        open_and_close(*hosts)  # accepted: the other node has no slots, and so no jobs
        # All hash slots, which makes the node a complete cluster.
        other.ask("CLUSTER", "ADDSLOTSRANGE", "0", "16383")
        for ordered_hosts in (hosts, hosts[::-1]):
            with pytest.raises(
                ConfigError, match=r"another cluster than .*: list the nodes of only one"
            ):
                open_and_close(*ordered_hosts)
        name = "localhost" if host == "127.0.0.1" else host
        open_and_close(hosts[0], f"{name}:{port}", "127.0.0.1:1")


def test_one_server_and_a_cluster_do_not_share_a_format(
    connect: Connect, redis_cluster: RedisCluster, fresh_namespace: str
) -> None:
    key = f"distjob:{{{fresh_namespace}}}:format"
    with raw_client(redis_cluster.owner(redis.crc.key_slot(key.encode()))) as client:
        client.set(key, "1")
    with pytest.raises(ConfigError, match=r"format 1, .*shards=8"):
        connect()


def test_namespace_created_before_redis_7_keeps_using_publish(
    connect: Connect, redis_cluster: RedisCluster, fresh_namespace: str
) -> None:
    key = f"distjob:{{{fresh_namespace}}}:format"
    with raw_client(redis_cluster.owner(redis.crc.key_slot(key.encode()))) as client:
        client.set(key, "2 shards=8 wake=PUBLISH")
    store, other = connect(), connect()
    session, other_session = store.open_session(TTL, "me"), other.open_session(TTL, "you")
    assert store.receive(session, 0.0) == []
    version = committed(other, "vm", b"x", other_session, session)
    assert list(store.receive(session, 5.0)) == [Woken("vm", version, b"x")]
