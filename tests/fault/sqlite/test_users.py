"""The users of one group share the store's file and the guard's file."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

import distjob
from distjob.fencing import Guard

GROUP = 61000
PROGRAM = f"""
import os, sys
import distjob
from distjob.fencing import Guard

def work(folder):
    with (
        Guard(folder + "/marks.db", volatile=True) as guard,
        distjob.connect("sqlite://" + folder + "/jobs.db") as jobs,
        jobs.begin(uid, "modify") as lease,
    ):
        guard.admit(uid, lease.fence)
        if os.geteuid():
            print("holding", flush=True)
            input()

folder, scratch, uid, umask = sys.argv[1:]
work(scratch)  # imports everything, because the other user may be unable to read this Python
os.umask(int(umask))
os.setgroups([{GROUP}])
os.setgid(int(uid))
os.setuid(int(uid))
try:
    work(folder)
except distjob.DistjobError as error:
    print(type(error).__name__, error)
"""
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change the user")


@pytest.fixture
def folder():
    with tempfile.TemporaryDirectory() as name:  # other users cannot enter tmp_path
        os.chown(name, 0, GROUP)
        Path(name).chmod(0o2770)
        yield Path(name)


@pytest.fixture
def start(folder, tmp_path):
    """Return a function that starts a controller as a user, and returns its first line."""
    processes = []

    def start(uid, umask=0o002):
        command = [sys.executable, "-c", PROGRAM, folder, tmp_path, str(uid), str(umask)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        processes.append(subprocess.Popen(command, text=True, **pipes))
        return processes[-1].stdout.readline().strip()

    yield start
    for process in processes:
        process.communicate("\n", timeout=60)
    assert not any(process.returncode for process in processes)


@pytest.mark.second_tier
@pytest.mark.parametrize(("umask", "mode"), [(0o000, 0o664), (0o007, 0o660), (0o077, 0o600)])
def test_all_files_follow_the_umask(tmp_path, umask, mode):
    before = os.umask(umask)
    try:
        with (
            distjob.connect(f"sqlite://{tmp_path}/jobs.db"),
            Guard(tmp_path / "marks.db", volatile=True),
        ):
            modes = [stat.S_IMODE(path.stat().st_mode) for path in tmp_path.iterdir()]
    finally:
        os.umask(before)
    assert modes == [mode] * 8  # two files with their -wal and -shm, a FIFO, and marks.db-locks


@needs_root
@pytest.mark.second_tier
@pytest.mark.parametrize("setgid", [True, False])
def test_two_users_of_a_group_hold_jobs_at_the_same_time(folder, start, setgid):
    if not setgid:  # Only the two files have the group, and new files get that of their creator.
        for name in ("jobs.db", "marks.db"):
            (folder / name).touch()
            (folder / name).chmod(0o660)
        folder.chmod(0o770)
    assert (start(61001), start(61002)) == ("holding", "holding")
    assert {path.stat().st_gid for path in folder.iterdir()} == {GROUP}


@needs_root
@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("jobs.db", "ConfigError"),
        ("jobs.db-shm", "ConfigError"),
        ("marks.db", "BackendUnavailable"),
        ("marks.db-locks", "BackendUnavailable"),
    ],
)
def test_user_without_permission_is_told_which_file_lacks_it(folder, start, name, error):
    assert start(61001) == "holding"
    (folder / name).chmod(0o644)
    line = start(61002)
    assert line.startswith(error)
    assert f"no permission to write {name} (owner 61001, group {GROUP}, mode 644)" in line
