"""How the tests choose their servers. tests/fault/test_servers.py tests the servers themselves.

A server's origin is where it comes from: docker, path or debian. A port's bus port, `CLUSTER_BUS`
higher, is the second port of a Redis Cluster node.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from support.servers import debian, machine
from support.servers.machine import CLUSTER_BUS, free_port
from support.servers.plan import BUILT, KINDS, choose, images, official, skip_missing

ROOT = Path(__file__).parents[3]


@pytest.fixture
def install(tmp_path, monkeypatch):
    """Empty the PATH and the cache, and return a function that adds a shell script to the PATH."""
    for name in [name for name in os.environ if name.startswith("DISTJOB_") or name == "CI"]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def install(name, script=""):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    return install


def test_unknown_origin_is_named_in_the_error(install, monkeypatch):
    monkeypatch.setenv("DISTJOB_TEST_SERVERS", "dockr")
    plan = choose("etcd")
    assert (
        str(plan) == "no etcd server (DISTJOB_TEST_SERVERS=dockr is none of docker, path, debian)"
    )
    assert plan.remedy == "unset DISTJOB_TEST_SERVERS"


def test_server_on_the_path_is_used_only_with_its_client(install):
    install("redis-server", "echo Redis server v=7.2.1")
    assert not choose("redis").origin
    assert "no redis-cli on the PATH" in choose("redis").failures
    install("redis-cli")
    plan = choose("redis")
    assert (plan.origin, plan.version, plan.failures) == ("path", "7.2.1", "no Docker engine")


@pytest.mark.parametrize(
    ("name", "value"),
    [("DISTJOB_TEST_SERVERS", "docker"), ("DISTJOB_IMAGES", "debian"), ("DISTJOB_ETCD_IMAGE", "x")],
)
def test_selected_origin_has_no_fallback(install, monkeypatch, name, value):
    install("etcd", "echo etcd Version: 3.5.30")
    install("etcdctl")
    assert choose("etcd").origin == "path"
    monkeypatch.setenv(name, value)
    assert not choose("etcd").origin


def test_official_image_is_pulled_before_one_is_built(install, tmp_path):
    pulled = tmp_path / "pulled"
    install("docker", f'case $1 in pull) echo "$3" >{pulled} ;; image) [ -e {pulled} ] ;; esac')
    plan = choose("zookeeper")
    assert (plan.origin, plan.target) == ("docker", official("zookeeper"))
    assert pulled.read_text().strip() == plan.target


def test_build_script_checks_an_image_that_it_built_earlier(install, monkeypatch):
    install("docker", f'[ "$1" != image ] || [ "$5" = {BUILT["etcd"]} ]')
    scripts = []
    monkeypatch.setattr(debian, "script", lambda *command, **_: scripts.append(command))
    assert choose("etcd").target == BUILT["etcd"]
    assert scripts == [("build-images.sh", "etcd")]


def test_all_compose_files_pin_the_same_etcd():
    files = [*ROOT.glob("deploy/etcd/**/*compose.yaml"), *ROOT.glob("distjob/**/compose.yaml")]
    text = "".join(file.read_text() for file in files)
    assert set(re.findall(r"DISTJOB_ETCD_IMAGE:-(.+)\}", text)) == {official("etcd")}


@pytest.mark.parametrize("server", KINDS)
def test_environment_selects_the_image(install, monkeypatch, server):
    assert images(server) == [official(server), BUILT[server]]
    monkeypatch.setenv("DISTJOB_IMAGES", "official")
    assert images(server) == [official(server)]
    monkeypatch.setenv("DISTJOB_IMAGES", "debian")
    assert images(server) == [BUILT[server]]
    monkeypatch.setenv(f"DISTJOB_{server.upper()}_IMAGE", "mine:5")
    assert images(server) == ["mine:5"]


@pytest.mark.parametrize("variable", ["CI", "DISTJOB_REQUIRE_SERVERS"])
def test_missing_server_fails_where_servers_are_required(install, monkeypatch, variable):
    with pytest.raises(pytest.skip.Exception):
        skip_missing("no etcd")
    monkeypatch.setenv(variable, "1")
    with pytest.raises(pytest.fail.Exception):
        skip_missing("no etcd")


@pytest.mark.second_tier
def test_last_lines_name_a_missing_store_and_the_remedy(install):
    install("apt-get", "exit 100")
    test = "tests/fault/test_servers.py::test_spawned_etcd_uses_the_given_flags"
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", test]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    missing, closing = done.stdout.splitlines()[-2:]
    assert missing.startswith("NOT TESTED: no etcd server (no Docker engine; no etcd on the PATH;")
    assert missing.endswith("sudo apt-get install etcd-server etcd-client")
    assert "1 skipped" in closing


def test_ports_do_not_repeat_and_their_bus_ports_are_not_ephemeral():
    ports = [free_port() for _ in range(200)]
    assert len(set(ports)) == len(ports)
    assert max(machine._PORTS) + CLUSTER_BUS < 32768  # Linux's first ephemeral port


def test_port_is_skipped_if_its_bus_port_is_taken(monkeypatch):
    monkeypatch.delenv("PYTEST_XDIST_WORKER_COUNT", raising=False)
    with socket.create_server(("127.0.0.1", (taken := free_port()) + CLUSTER_BUS)):
        monkeypatch.setattr(machine, "_PORTS", (taken, free := free_port()))
        assert [free_port(), free_port()] == [free, free]
