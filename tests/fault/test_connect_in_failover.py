"""``connect`` waits for a cluster that fails over, but not for a store that is down."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
from redis.crc import key_slot

import distjob
from distjob import BackendUnavailable
from distjob._util import failover
from distjob_redis.layout import Layout
from support.fixtures.stores import settings_of
from support.servers import free_port
from support.wait import until

pytestmark = pytest.mark.timeout(240)

FIXTURES = {
    "etcd-cluster": "etcd_cluster",
    "zookeeper-cluster": "zookeeper_cluster",
    "redis-sentinel": "redis_sentinel",
    "redis-cluster": "redis_cluster",
}


@pytest.fixture
def settings(kind, request, tmp_path, fresh_namespace):
    settings = settings_of(kind, request, tmp_path, fresh_namespace)
    if kind == "redis-cluster":  # otherwise the client would open another shard
        settings["redis"]["cluster"]["shards"] = 1
    distjob.connect(settings).close()
    return settings


@pytest.fixture
def group(kind, request):
    return request.getfixturevalue(FIXTURES[kind])


@pytest.fixture
def delays(monkeypatch):
    """Record each decision about a retry. A slow machine has time to finish the failover."""
    seen, decide = [], failover.Retries.delay_after

    def record(retries, error):
        seen.append(delay := decide(retries, error))
        return delay

    monkeypatch.setattr(failover.Retries, "delay_after", record)
    monkeypatch.setattr(failover, "MIN_WAIT", 90.0)
    monkeypatch.setattr(failover, "MAX_WAIT", 90.0)
    return seen


def connect(settings):
    distjob.connect(settings).close()


def connect_on_asyncio(settings):
    async def main():
        async with distjob.aio.connect(settings):
            pass

    asyncio.run(main())


def leader_of(kind, group, namespace):
    if kind == "redis-cluster":
        return group.owner(key_slot(Layout(namespace).prefix))
    return group.primary() if kind == "redis-sentinel" else group.leader()


@pytest.mark.usefixtures("delays")
@pytest.mark.parametrize("fault", ["kill", "pause"])
@pytest.mark.parametrize("kind", FIXTURES)
def test_connect_succeeds_right_after_the_leader_has_failed(kind, group, settings, fault):
    group.wait_until_ready()
    leader = leader_of(kind, group, settings["namespace"])
    if kind.startswith("redis"):  # the replica must have the namespace
        replica = group.replica() if kind == "redis-sentinel" else group.replica_of(leader)
        until(lambda: replica.ask("DBSIZE") == leader.ask("DBSIZE"))
    getattr(leader, fault)()
    with ThreadPoolExecutor() as pool:
        for call in [pool.submit(each, settings) for each in (connect, connect_on_asyncio)]:
            call.result()


@pytest.mark.parametrize("call", [connect, connect_on_asyncio])
@pytest.mark.parametrize("kind", ["etcd-cluster", "zookeeper-cluster"])
def test_connect_waits_until_the_members_have_a_leader(group, settings, delays, call):
    for node in group.nodes[:2]:
        node.kill()
    with ThreadPoolExecutor() as pool:
        connecting = pool.submit(call, settings)
        until(lambda: delays, 60.0)
        assert delays[0] is not None
        group.heal()
        connecting.result()


@pytest.mark.parametrize("kind", ["etcd-cluster"])
def test_cluster_without_a_majority_is_reported_after_the_wait(group, settings):
    for node in group.nodes[:2]:
        node.kill()
    with pytest.raises(BackendUnavailable, match="etcd at"):
        connect(settings)


@pytest.mark.parametrize("kind", FIXTURES)
def test_store_that_is_down_gets_one_attempt(kind, delays):
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    settings = {
        "etcd-cluster": {"etcd": {"endpoints": hosts}},
        "zookeeper-cluster": {"zookeeper": {"hosts": ",".join(hosts), "timeout": 0.5}},
        "redis-sentinel": {"redis": {"sentinel": {"hosts": hosts, "name": "distjob"}}},
        "redis-cluster": {"redis": {"cluster": {"hosts": hosts}}},
    }[kind]
    for call in connect, connect_on_asyncio:
        with pytest.raises(BackendUnavailable):
            call(settings)
    assert delays == [None, None]


@pytest.mark.parametrize("kind", ["redis-sentinel"])
def test_sentinels_without_a_replica_are_not_awaited(group, settings, delays):
    for node in group.redises:
        node.kill()
    for host, port in group.sentinels:
        with redis.Redis(host, port, protocol=2) as sentinel:
            until(lambda: sentinel.sentinel_slaves(group.name)[0]["is_sdown"])
    with pytest.raises(BackendUnavailable):
        connect(settings)
    assert delays == [None]
