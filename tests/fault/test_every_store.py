"""Test `demo`, `doctor`, `config check` and the number of connections on every real store."""

from __future__ import annotations

import re
import sqlite3
import subprocess
import sys
from contextlib import closing
from hashlib import sha256
from pathlib import Path

import pytest

from distjob import RecordError, connect
from distjob.config import load, open_backend
from distjob.placement.host import Host
from support.fixtures.stores import settings_of
from support.wait import until

SINGLE_NODE_STORES = ["sqlite", "redis", "etcd", "zookeeper"]
MAINTENANCE_PAGE = Path(__file__).parents[2] / "docs" / "reference" / "maintenance.md"
OPERATIONS_PAGE = Path(__file__).parents[2] / "docs" / "howto" / "operations.md"


def distjob(*args: str | Path) -> subprocess.CompletedProcess[str]:
    script = "from distjob.cli import main; main()"
    return subprocess.run(
        [sys.executable, "-c", script, *args],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )


def stored_vms(config: Path) -> list[str]:
    """Return the names of the VMs that have a record in the store."""
    store = open_backend(load(config))
    try:
        return [vm for vm, _ in store.scan()]
    finally:
        store.close()


@pytest.mark.parametrize("config", SINGLE_NODE_STORES, indirect=True)
@pytest.mark.third_tier
def test_demo_passes_and_leaves_no_record(config: Path) -> None:
    result = distjob("demo", "--config", config)
    assert (result.returncode, result.stderr) == (0, ""), result.stdout
    assert "FAILED" not in result.stdout
    assert len(re.findall(r"^ok ", result.stdout, re.MULTILINE)) == 13
    assert stored_vms(config) == []


def test_doctor_passes_and_leaves_no_record(config: Path) -> None:
    result = distjob("doctor", "--config", config)
    assert (result.returncode, result.stderr) == (0, ""), result.stdout
    assert re.search(r"^ok +began a job in [\d.]+ ms, ended it in", result.stdout, re.MULTILINE)
    assert re.search(r"^ok +a waiter got the job [\d.]+ ms after that", result.stdout, re.MULTILINE)
    assert stored_vms(config) == []


def test_config_check_reaches_the_store(config: Path) -> None:
    result = distjob("config", "check", str(config), "--connect")
    assert (result.returncode, result.stderr) == (0, ""), result.stdout
    backend = load(config).backend
    assert f"reached {backend}" in result.stdout


@pytest.mark.parametrize("kind", SINGLE_NODE_STORES)
def test_idle_controller_has_the_documented_number_of_connections(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, fresh_namespace: str
) -> None:
    _, capacity = OPERATIONS_PAGE.read_text().split("### Capacity\n")
    documented = re.search(rf"^\| {kind} \| (\d)", capacity, re.IGNORECASE | re.MULTILINE)
    assert documented
    settings = settings_of(kind, request, tmp_path, fresh_namespace) | {"session": {"ttl": 30}}
    before = count_connections()
    with connect(settings):
        until(lambda: count_connections() == before + int(documented[1]))


@pytest.mark.parametrize("kind", SINGLE_NODE_STORES)
def test_documented_command_deletes_only_the_broken_placement(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, fresh_namespace: str
) -> None:
    [command] = re.findall(
        rf"^{kind}: +(.*placements.*)", MAINTENANCE_PAGE.read_text(), re.MULTILINE
    )
    command = command.replace("default", fresh_namespace)
    settings = load(settings_of(kind, request, tmp_path, fresh_namespace))
    with connect(settings) as client, closing(open_backend(settings)) as store:
        for vm in ("vm-4", "vm-42", "vm-420"):
            Host(client, "a").start(vm, vm)
        version = store.read_range("placements", "vm-42").version
        store.commit_range("placements", "vm-42", version, b"bad", store.open_session(30, "test"))
        with pytest.raises(RecordError):
            client.placement("vm-42")

        if kind == "sqlite":
            with closing(sqlite3.connect(tmp_path / "jobs.db")) as conn, conn:
                conn.execute(command)
        else:
            for letter, name in (("A", b"placements"), ("B", b"vm-42")):
                command = command.replace(f"/{letter}/", f"/{sha256(name).hexdigest()[:2]}/")
            as_at_prompt = ["--quoted-input"] if kind == "redis" else []
            words = command.removeprefix("etcdctl ").split()
            request.getfixturevalue(f"{kind}_server").cli(*as_at_prompt, *words)

        assert [one.vm for one in client.placements()] == ["vm-4", "vm-420"]
        Host(client, "b").start("vm-42", "vm-42")


def count_connections() -> int:
    """Return the number of established TCP connections of this process."""
    open_files = {file.resolve().name for file in Path("/proc/self/fd").iterdir()}
    tables = [Path(f"/proc/self/net/{name}").read_text() for name in ("tcp", "tcp6")]
    rows = [line.split() for table in tables for line in table.splitlines()[1:]]
    # Column 3 is the state ("01" is established), and column 9 the socket's inode.
    return sum(row[3] == "01" and f"socket:[{row[9]}]" in open_files for row in rows)
