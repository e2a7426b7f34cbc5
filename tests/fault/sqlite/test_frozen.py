"""A controller that freezes during a write keeps the file locked, until it resumes or dies."""

import os
import signal
import subprocess
import sys

import pytest

import distjob
from distjob.cli.demo.processes import freeze
from distjob.config import load
from support.production import blocks_of

SLOW_WRITER = """
import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCONT])
import distjob
from distjob._util.sqlitefile.file import SqliteFile

def slow_commit(file, connection):
    SqliteFile._commit = commit
    print("writing", flush=True)
    signal.sigwait([signal.SIGCONT])
    commit(file, connection)

with distjob.connect({"sqlite": {"path": sys.argv[1]}, "session": {"ttl": 600}}) as jobs:
    jobs.begin("first", "modify").end()
    commit, SqliteFile._commit = SqliteFile._commit, slow_commit
    with jobs.begin("second", "modify"):
        sys.stdin.read()
"""


@pytest.fixture
def settings(tmp_path):
    return load({"sqlite": {"path": str(tmp_path / "jobs.db")}, "session": {"ttl": 600}})


@pytest.fixture
def writer(start, settings):
    """Provide a controller that is in a write, and completes it after the next SIGCONT."""
    command = [sys.executable, "-c", SLOW_WRITER, settings.section.path]
    process = start(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert process.stdout.readline() == "writing\n"
    yield process
    process.kill()


def is_stopped(process):
    state = os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    return state.si_code == os.CLD_STOPPED


def can_begin(settings):
    with distjob.connect(settings) as jobs, jobs.begin("vm", "modify") as lease:
        return not lease.lost


def test_manual_finds_the_frozen_writer_and_killing_it_unlocks_the_file(writer, settings):
    writer.send_signal(signal.SIGSTOP)
    impatient = {"sqlite": {"path": settings.section.path, "busy_timeout": 0.1}, "job": {"wait": 1}}
    with pytest.raises(distjob.BackendUnavailable, match="a frozen process; run lslocks"):
        can_begin(impatient)

    [command] = blocks_of("reference/stores/sqlite.md", "A locked file")
    lines = subprocess.check_output(["sh", "-c", command], text=True).splitlines()
    assert {int(line.split()[0]) for line in lines if settings.section.path in line} == {writer.pid}

    writer.kill()
    writer.wait()
    assert can_begin(settings)


def test_demo_freezes_a_controller_after_its_write(writer, settings):
    freeze(writer)
    assert is_stopped(writer)
    assert can_begin(settings)


def test_tutorial_freezes_a_controller_after_its_write(writer, settings):
    command = blocks_of("tutorial/two-controllers.md", "6. Freeze the holder")[0]
    subprocess.run(["sh", "-c", command.replace("$(holder)", str(writer.pid))], check=True)
    assert is_stopped(writer)
    assert can_begin(settings)
