"""The commands, on every real store: what a newcomer would try first with a settings file."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from distjob import connect
from distjob.config import load, open_backend
from support.fixtures.stores import settings_of
from support.wait import until

SINGLE = ["sqlite", "redis", "etcd", "zookeeper"]
OPERATIONS = Path(__file__).parents[2] / "docs" / "howto" / "operations.md"


def distjob(*words: str | Path) -> subprocess.CompletedProcess[str]:
    script = "from distjob.cli import main; main()"
    return subprocess.run(
        [sys.executable, "-c", script, *words],
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )


def left(config: Path) -> list[str]:
    store = open_backend(load(config))
    try:
        return [vm for vm, _ in store.scan()]
    finally:
        store.close()


@pytest.mark.parametrize("config", SINGLE, indirect=True)
@pytest.mark.second_tier
def test_the_demo(config: Path) -> None:
    done = distjob("demo", "--config", config)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert "FAILED" not in done.stdout
    assert len(re.findall(r"^ok ", done.stdout, re.MULTILINE)) == 13
    assert left(config) == []


def test_the_doctor(config: Path) -> None:
    done = distjob("doctor", "--config", config)
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert re.search(r"^ok +began a job in [\d.]+ ms, ended it in", done.stdout, re.MULTILINE)
    assert re.search(r"^ok +a waiter got the job [\d.]+ ms after that", done.stdout, re.MULTILINE)
    assert left(config) == []


def test_the_check(config: Path) -> None:
    done = distjob("config", "check", str(config), "--connect")
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    promised = load(config).backend
    assert f"reached {promised}" in done.stdout


@pytest.mark.parametrize("kind", SINGLE)
def test_connections_of_an_idle_controller(
    kind: str, request: pytest.FixtureRequest, tmp_path: Path, fresh_namespace: str
) -> None:
    """As many as the page for operators says."""
    said = re.search(rf"^\| {kind} \| (\d)", OPERATIONS.read_text(), re.IGNORECASE | re.MULTILINE)
    assert said
    settings = settings_of(kind, request, tmp_path, fresh_namespace) | {"session": {"ttl": 30}}
    before = connections()
    with connect(settings):
        until(lambda: connections() == before + int(said[1]))


def connections() -> int:
    """The connections of this process that are established."""
    mine = {file.resolve().name for file in Path("/proc/self/fd").iterdir()}
    tables = [Path(f"/proc/self/net/{name}").read_text() for name in ("tcp", "tcp6")]
    rows = [line.split() for table in tables for line in table.splitlines()[1:]]
    return sum(row[3] == "01" and f"socket:[{row[9]}]" in mine for row in rows)
