"""A store that is late does not pass for an outage, on any store."""

from __future__ import annotations

import json
import os
import socket
from contextlib import ExitStack

import pytest
import redis

import distjob
from distjob.hypervisor.outage import ask
from distjob.hypervisor.settings import HostSettings
from distjob.placement.host import Host
from support.fixtures.stores import settings_of
from support.names import NAME, FakeResolver
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process
from support.wait import until

pytestmark = pytest.mark.timeout(600)


def start_despite_a_failure(store, repair) -> None:
    """Claim a guest as the hook and the agent do. Call ``repair`` after the first failure."""
    settings = HostSettings({"DISTJOB_HOOK_NO_STORE": "allow", "DISTJOB_HOOK_PATIENCE": "120"})
    repairs = [repair]

    def connect() -> distjob.Client:
        try:
            return stack.enter_context(distjob.connect(store))
        except distjob.DistjobError:
            if repairs:
                repairs.pop()()
            raise

    with ExitStack() as stack:
        ask(settings, connect, "vm", lambda jobs: Host(jobs, "b").start("vm", "web"))
        assert (repairs, connect().placement("vm").hosts) == ([], ("b",))


@pytest.mark.parametrize("kind", ["redis", "etcd", "zookeeper"])
def test_start_waits_for_dns(kind, request, tmp_path, fresh_namespace, monkeypatch) -> None:
    server, resolver = request.getfixturevalue(f"{kind}_server"), FakeResolver()
    store = json.dumps(settings_of(kind, request, tmp_path, fresh_namespace))

    def resolve(*arguments, **options):
        if found := resolver(*arguments, **options):
            return found
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    start_despite_a_failure(
        json.loads(store.replace(server.host, NAME)),
        lambda: resolver.addresses.append((server.host, server.port)),
    )


@pytest.mark.parametrize("kind", ["etcd-cluster", "zookeeper-cluster"])
def test_start_waits_for_a_leader(kind, request, tmp_path, fresh_namespace) -> None:
    store = settings_of(kind, request, tmp_path, fresh_namespace)
    nodes = request.getfixturevalue(kind.replace("-", "_")).nodes[:2]
    for node in nodes:
        node.kill()
    start_despite_a_failure(store, lambda: [node.start() for node in nodes])


def test_start_waits_for_a_redis_that_is_loading(tmp_path) -> None:
    slow = "--key-load-delay", "100000", "--loading-process-events-interval-bytes", "1024"
    (options := tmp_path / "redis.conf").touch()
    server = redis_process(process_plan("redis"), tmp_path, *slow, config=options)
    try:
        server.wait_until_ready()
        with redis.Redis.from_url(server.url, protocol=2) as admin:
            admin.mset({str(number): os.urandom(2048) for number in range(2000)})
            admin.save()
        server.kill()
        server.machine.start()
        until(lambda: server.ask("PING").startswith("-LOADING"), 60)
        start_despite_a_failure(
            server.url, lambda: server.ask("CONFIG", "SET", "key-load-delay", "0")
        )
    finally:
        server.kill()
