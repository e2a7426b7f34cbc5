"""Run the programs in docs/examples on real stores."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import distjob
from distjob import AsyncJob, Client
from distjob._util.sqlitefile.filesystems import IN_MEMORY, filesystems

EXAMPLES = Path(__file__).parent.parent.parent / "docs" / "examples"
SINGLE_NODE_STORES = ["sqlite", "redis", "etcd", "zookeeper"]


Run = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def run(start: Callable[..., Any]) -> Run:
    """Return a function that starts an example in a subprocess."""

    def run(example: str, *arguments: object, cwd: Path | None = None) -> subprocess.Popen[str]:
        if cwd and filesystems(cwd) & IN_MEMORY:
            pytest.skip(f"a guard needs a disk, but {cwd} is in memory: set TMPDIR to a disk")
        command = [sys.executable, str(EXAMPLES / example), *map(str, arguments)]
        process: subprocess.Popen[str] = start(command, stdout=subprocess.PIPE, text=True, cwd=cwd)
        return process

    return run


def finish(process: subprocess.Popen[str]) -> list[str]:
    """Wait for the process to exit successfully, and return its output lines."""
    output, _ = process.communicate(timeout=60)
    assert process.returncode == 0
    return output.splitlines()


@pytest.mark.parametrize("config", SINGLE_NODE_STORES, indirect=True)
def test_control_plane_example_runs_all_migration_phases(run: Run, config: Path) -> None:
    output = finish(run("control_plane.py", config, cwd=config.parent))
    phases = ["begin", "perform", "confirm"]
    assert output == [*(f"vm-1 to b: {phase}" for phase in phases), "['vda', 'vdb']"]
    with distjob.connect(config) as jobs:
        assert jobs.list() == []


@pytest.mark.parametrize("config", SINGLE_NODE_STORES, indirect=True)
def test_two_control_planes_share_their_vms(run: Run, config: Path) -> None:
    processes = [run("control_plane.py", config, cwd=config.parent) for _ in range(2)]
    for process in processes:
        assert finish(process)[-1] == "['vda', 'vdb']"
    with distjob.connect(config) as jobs:
        assert jobs.list() == []


@pytest.mark.parametrize("config", SINGLE_NODE_STORES, indirect=True)
def test_a_migration_passes_from_source_to_destination(run: Run, config: Path) -> None:
    [message] = finish(run("migration.py", "destination", config, "vm"))
    assert message.startswith("there is nothing to finish")
    *copied, last = finish(run("migration.py", "source", config, "vm"))
    assert last == "handed over"
    with distjob.connect(config) as jobs:
        [orphan] = jobs.orphans()
        # `long` is the VM's async job, and `left` says why it has no owner.
        assert orphan.long is not None
        assert (orphan.long.phase, orphan.long.left) == ("finish", "detached")
    resumed, finished = finish(run("migration.py", "destination", config, "vm"))
    assert finished == "finished"
    tokens = [int(re.findall(r"token (\d+)", line)[0]) for line in [*copied, resumed]]
    assert len(tokens) == 5
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("config", ["redis"], indirect=True)
def test_destination_cleans_up_after_the_source_dies(run: Run, config: Path) -> None:
    with distjob.connect(config) as jobs:
        source: Client = distjob.connect(config)
        job = source.begin_async("vm", AsyncJob.MIGRATION_OUT, on_owner_loss="orphan")
        job.set_phase("perform")
        [output] = finish(run("migration.py", "destination", config, "vm"))
        assert output.startswith("not yet: ")
        source.close()  # orphans the job at once, as a crash would after one TTL
        [output] = finish(run("migration.py", "destination", config, "vm"))
        assert output == "the source died in phase 'perform': cleaned up"
        assert jobs.list() == []


@pytest.mark.parametrize("config", ["sqlite", "redis"], indirect=True)
def test_evacuation_keeps_its_limits_when_a_controller_is_killed(run: Run, config: Path) -> None:
    settings = json.loads(config.read_text()) | {"history": True, "session": {"ttl": 6}}
    config.write_text(json.dumps(settings))
    moved, highest, killed, *history = finish(run("evacuation.py", config))
    assert (moved, highest) == ("moved 20 of 20 VMs", "highest concurrency: 2")
    assert re.fullmatch(r"ctl-3 was killed while it migrated vm-\d+:", killed)
    # Earlier entries would be attempts that gave the job back to wait for a permit.
    orphaned, adopted = history[-2:]
    match = re.search(r"by ctl-3, token \d+: orphaned, then adopted by (ctl-[12])", orphaned)
    assert match
    assert re.search(rf"by {match[1]}, token \d+: ended", adopted)
    with distjob.connect(config) as jobs:
        jobs.sweep()
        assert (jobs.list(), jobs.resources()) == ([], [])
