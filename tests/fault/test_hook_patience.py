"""A store that is late does not pass for an outage, on any store."""

from __future__ import annotations

import json
import math
import os
import socket
import subprocess
import sys
import uuid
from contextlib import ExitStack
from pathlib import Path

import pytest
import redis

import distjob
from distjob.hypervisor import pending
from distjob.hypervisor.outage import OutageMemory, ask
from distjob.hypervisor.settings import HostSettings, read_variables
from distjob.placement.host import Host
from support.fixtures.hosts import HOOK
from support.fixtures.stores import create_namespace, plain_settings_of, settings_of
from support.names import NAME, FakeResolver
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process
from support.wait import until

pytestmark = pytest.mark.timeout(600)
VM = str(uuid.UUID(int=1))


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
            create_namespace(server.url)
            admin.save()
        server.kill()
        server.machine.start()
        until(lambda: server.ask("PING").startswith("-LOADING"), 60)
        start_despite_a_failure(
            server.url, lambda: server.ask("CONFIG", "SET", "key-load-delay", "0")
        )
    finally:
        server.kill()


def refusal_after_an_outage(store, folder: Path) -> str:
    """Run the hook of a host with ``allow`` that remembers an outage, and return its error."""
    (config := folder / "distjob.yaml").write_text(json.dumps(store))
    (folder / "qemu.d").mkdir()
    (hook := folder / "qemu.d/distjob").symlink_to(HOOK)
    (settings := folder / "distjob.conf").write_text(
        f"DISTJOB={Path(sys.executable).with_name('distjob')} DISTJOB_CONFIG={config}\n"
        f"DISTJOB_HOST=b DISTJOB_HOOK_STATE={folder} DISTJOB_HOOK_REQUIRE_JOB=no\n"
        "DISTJOB_HOOK_NO_STORE=allow DISTJOB_HOOK_PATIENCE=120\n"
    )
    OutageMemory(HostSettings(read_variables(settings))).note_silence(math.inf)
    command, xml = ("sh", hook, "web", "prepare"), f"<domain><uuid>{VM}</uuid></domain>"
    end = subprocess.run(command, input=xml, capture_output=True, text=True, check=False)
    assert end.returncode == 1, end.stderr
    return end.stderr


@pytest.mark.parametrize(("kind", "key"), [("etcd", "endpoints"), ("zookeeper", "hosts")])
def test_store_that_returns_with_a_silent_member_is_asked(
    kind, key, request, tmp_path, fresh_namespace
) -> None:
    store = settings_of(kind, request, tmp_path, fresh_namespace)
    with distjob.connect(store) as jobs:
        Host(jobs, "a").start(VM, "web")
    server = request.getfixturevalue(f"{kind}_server")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        store[kind][key] = [f"127.0.0.1:{silent.getsockname()[1]}", f"{server.host}:{server.port}"]
        assert "is on host 'a'" in refusal_after_an_outage(store, tmp_path)


@pytest.mark.parametrize("kind", ["redis", "etcd", "zookeeper"])
@pytest.mark.second_tier
def test_emptied_store_ends_a_pending_start(kind, request, tmp_path, fresh_namespace) -> None:
    store = plain_settings_of(kind, request, tmp_path, fresh_namespace)
    (start := pending.Start(tmp_path, VM)).postpone(pending.AUTOSTART)
    assert "has no identity" in refusal_after_an_outage(store, tmp_path)
    assert start.read() is None
