"""The test servers can be killed, paused and disconnected, and are restored afterwards."""

from __future__ import annotations

import socket
from collections.abc import Callable

import pytest

from support.servers import (
    EtcdCluster,
    EtcdNode,
    Node,
    RedisCluster,
    RedisSentinel,
    RedisServer,
    ZookeeperCluster,
    ZookeeperNode,
    debian,
    wait_for,
)
from support.servers.machine import output
from support.servers.plan import prepared, skip_missing
from support.servers.reaper import name_of_this_run

# -- single servers -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "write", "read"),
    [
        ("redis_server", "set kept yes", "get kept"),
        ("etcd_server", "put kept yes", "get kept"),
        ("zookeeper_server", "create /kept yes", "get /kept"),
    ],
)
def test_killed_server_restarts_with_its_data(
    request: pytest.FixtureRequest, name: str, write: str, read: str
) -> None:
    server: RedisServer | EtcdNode | ZookeeperNode = request.getfixturevalue(name)
    assert server.version
    server.cli(*write.split())
    server.kill()
    assert not server.answers()
    server.start()
    assert server.answers()
    assert "yes" in server.cli(*read.split())
    server.pause()
    assert not server.answers()
    server.resume()
    assert server.answers()


@pytest.mark.parametrize("fault", [Node.kill, Node.stop, Node.pause])
def test_heal_undoes_a_fault(redis_server: RedisServer, fault: Callable[[Node], None]) -> None:
    fault(redis_server)
    assert not redis_server.answers()
    redis_server.heal()
    assert redis_server.answers()
    assert not redis_server.touched


def test_spawned_etcd_uses_the_given_flags(spawn_etcd: Callable[..., EtcdNode]) -> None:
    node = spawn_etcd("--max-request-bytes=1000")
    node.cli("put", "key", 500 * "x")
    with pytest.raises(RuntimeError, match="request is too large"):
        node.cli("put", "key", 5000 * "x")


@pytest.mark.third_tier
@pytest.mark.timeout(600)
def test_built_etcd_image_with_a_shell_is_replaced_by_one_without() -> None:
    """A shell would hide that a test or a recipe fails on the official image."""
    with_shell = prepared("redis")
    if with_shell.origin != "docker":
        skip_missing("images need Docker")
    tag = name_of_this_run()
    image = f"distjob-etcd:{tag}"
    output(["docker", "tag", with_shell.target, image])
    try:
        debian.script("build-images.sh", "etcd", TAG=tag)
        run = ["docker", "run", "--rm", "--network=none", image]
        assert "etcd Version" in output([*run, "etcd", "--version"])
        for program in ("sh", "rm", "cat"):
            with pytest.raises(RuntimeError, match="executable file not found"):
                output([*run, program])
    finally:
        output(["docker", "rmi", image])


# -- clusters -------------------------------------------------------------------------------------


def test_etcd_elects_a_new_leader(etcd_cluster: EtcdCluster) -> None:
    old = etcd_cluster.leader()
    new = etcd_cluster.fail_over()
    assert etcd_cluster.leader() is new
    assert new is not old
    new.kill()
    assert etcd_cluster.leader() is not new


def test_disconnected_node_is_unreachable_until_it_rejoins(etcd_cluster: EtcdCluster) -> None:
    old = etcd_cluster.leader()
    old.cut_off()
    with pytest.raises(TimeoutError), socket.create_connection((old.host, old.port), timeout=0.5):
        pass
    assert etcd_cluster.leader() is not old
    old.rejoin()
    etcd_cluster.wait_until_ready()


def test_zookeeper_elects_a_new_leader(zookeeper_cluster: ZookeeperCluster) -> None:
    old = zookeeper_cluster.leader()
    old.kill()
    assert zookeeper_cluster.leader() is not old


def test_sentinel_promotes_the_replica(redis_sentinel: RedisSentinel) -> None:
    old = redis_sentinel.primary()
    new = redis_sentinel.fail_over()
    assert redis_sentinel.primary() is new
    assert new is not old
    redis_sentinel.wait_until_ready()
    new.kill()
    wait_for(lambda: redis_sentinel.primary() is old, "the failover after a death")


def test_redis_cluster_promotes_a_replica(redis_cluster: RedisCluster) -> None:
    old = redis_cluster.owner(0)
    assert redis_cluster.fail_over(old) is redis_cluster.owner(0)
    redis_cluster.owner(0).kill()
    wait_for(lambda: redis_cluster.owner(0) is old, "the failover after a death")
