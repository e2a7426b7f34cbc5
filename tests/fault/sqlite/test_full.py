"""Jobs can still be ended when the disk is full. Connect errors name a full or read-only disk."""

from __future__ import annotations

import os
import sqlite3
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

from distjob import BackendUnavailable, ConfigError, connect
from support.connect_errors import documented
from support.wait import until


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Path]:
    """Mount a file system of 8 MB, and yield its path."""
    folder = tmp_path / "disk"
    folder.mkdir()
    command = ["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(folder)]
    if os.geteuid() or subprocess.run(command, check=False, capture_output=True).returncode:
        pytest.skip("only root can mount a small file system")
    yield folder
    subprocess.run(["umount", str(folder)], check=True)


def fill(disk: Path) -> None:
    """Write to a file until the disk has no free byte."""
    with suppress(OSError), (disk / "filler").open("wb", buffering=0) as file:
        while True:
            file.write(b"x" * 512)


@pytest.mark.parametrize("exists", [False, True], ids=["a new file", "an existing file"])
def test_full_disk_at_connect_is_an_outage(disk: Path, exists: bool) -> None:
    settings = {"sqlite": {"path": str(disk / "jobs.db")}}
    if exists:
        connect(settings).close()
    fill(disk)
    with pytest.raises(BackendUnavailable, match="free space"), documented():
        connect(settings)
    (disk / "filler").unlink()
    connect(settings).close()


def test_read_only_file_system_is_a_config_error(disk: Path) -> None:
    subprocess.run(["mount", "-o", "remount,ro", str(disk)], check=True)
    with pytest.raises(ConfigError, match="is on a read-only file system"), documented():
        connect({"sqlite": {"path": str(disk / "jobs.db")}})


def test_disk_without_free_inodes_is_an_outage(disk: Path) -> None:
    """SQLite reports this like a missing permission."""
    subprocess.run(["mount", "-o", "remount,nr_inodes=16", str(disk)], check=True)
    with suppress(OSError):
        for number in range(16):
            (disk / str(number)).touch()
    with pytest.raises(BackendUnavailable, match="free inodes"), documented():
        connect({"sqlite": {"path": str(disk / "jobs.db")}})


def test_jobs_can_be_ended_on_a_full_disk(disk: Path) -> None:
    database = disk / "jobs.db"
    with connect({"sqlite": {"path": str(database)}}) as jobs:
        held = [jobs.begin(f"vm-{number}", "modify") for number in range(20)]
        with closing(sqlite3.connect(database)) as sql:  # empty the WAL
            # The first column is 0 if the checkpoint was not blocked.
            assert sql.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0] == 0
        for _ in range(5):
            jobs.begin("vm", "modify").end()
        fill(disk)
        for lease in held:
            lease.end()
        assert jobs.list() == []


def test_full_disk_lets_a_client_connect_and_jobs_end_that_leave_a_record(disk: Path) -> None:
    settings = {"sqlite": {"path": str(disk / "jobs.db")}}
    with connect(settings) as jobs, ThreadPoolExecutor(1) as pool:
        backup = jobs.begin_async("vm-1", "backup")
        step = backup.nested()
        readers = [jobs.acquire("template", shared=True) for _ in range(2)]
        first = jobs.begin("vm-2", "modify")
        waiter = pool.submit(lambda: jobs.begin("vm-2", "modify").end())
        until(lambda: jobs.status("vm-2").waiters)
        fill(disk)
        for lease in (step, *readers, first):
            lease.end()
        waiter.result()
        with connect(settings) as operator:
            assert [status.vm for status in operator.list()] == ["vm-1"]


@pytest.mark.parametrize("jobs_held", [20, 2500], ids=["a new file", "one that has grown"])
@pytest.mark.third_tier
def test_jobs_can_be_ended_on_a_full_disk_without_a_prior_checkpoint(
    disk: Path, jobs_held: int
) -> None:
    """The database file has already reserved the space for the pages that are in the WAL."""
    with connect({"session": {"ttl": 60}, "sqlite": {"path": str(disk / "jobs.db")}}) as jobs:
        held = [jobs.begin(f"vm-{number}", "modify") for number in range(jobs_held)]
        fill(disk)
        for lease in held[:20]:
            lease.end()
        assert len(jobs.list()) == jobs_held - 20
        (disk / "filler").unlink()
