"""`distjob run --async` frees its VMs if, and only if, the command has exited by itself.

The cases are generated. tests/contract/test_leaving_async_jobs.py has those of the library.
"""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
from typing import NamedTuple

import pytest

from distjob.placement.host import Host
from support.cli import invoke
from support.run_command import DISTJOB, RunHarness, wait_for_exit

WORKS = "echo started; exec sleep 60"
HANDLES_SIGTERM = "trap 'exit 143' TERM; sleep 60 & echo started; wait"
OUTLASTS_THE_SCRIPT = f"(while kill -0 $$ 2> /dev/null; do sleep 0.01; done; {WORKS}) &"
OPTIONS = {
    "default": (),
    "orphan": ("--on-owner-loss", "orphan"),
    "release": ("--on-owner-loss", "release"),
}


class Way(NamedTuple):
    script: str
    stop: str | None
    """What happens to the script after its first line of output."""
    keeps: tuple[str, ...]
    """The `OPTIONS` with which the VMs stay locked."""


NEVER, ON_REQUEST, BY_DEFAULT = (), ("orphan",), ("default", "orphan")
WAYS = {
    "succeeds": Way("true", None, NEVER),
    "fails": Way("exit 1", None, ON_REQUEST),
    "exits with 70": Way("exit 70", None, ON_REQUEST),
    "exits with 137": Way("exit 137", None, ON_REQUEST),
    "exits with 255": Way("exit 255", None, ON_REQUEST),
    "handles SIGTERM": Way(HANDLES_SIGTERM, "SIGTERM", ON_REQUEST),
    "handles an abort": Way(HANDLES_SIGTERM, "abort", ON_REQUEST),
    "is killed": Way("kill -KILL $$", None, BY_DEFAULT),
    "dies of SIGTERM": Way(WORKS, "SIGTERM", BY_DEFAULT),
    "dies of an abort": Way(WORKS, "abort", BY_DEFAULT),
    "dies of the time limit": Way("exec sleep 60", "hold", BY_DEFAULT),
    "loses its watchdog": Way("kill -KILL $PPID; sleep 60", None, BY_DEFAULT),
    "loses distjob run": Way(WORKS, "SIGKILL", BY_DEFAULT),
    "has its background work stopped": Way(OUTLASTS_THE_SCRIPT, "abort", BY_DEFAULT),
}
UUID = "11111111-1111-1111-1111-111111111111"


class Subject(NamedTuple):
    arguments: tuple[str, ...]
    """The arguments that follow the name "vm"."""
    jobs: list[str]
    """The VMs that get a job."""
    reported: list[str]
    """The VMs for which a job that stays is reported."""


SUBJECTS = {
    "one VM": Subject(("--literal",), ["vm"], ["vm"]),
    "two VMs": Subject(("vm-2", "--literal"), ["vm", "vm-2"], ["vm", "vm-2"]),
    "guest": Subject((), [UUID, "vm"], [UUID]),
}


def is_in_gate(way: str, option: str, subject: str) -> bool:
    if subject == "guest":  # one way for each path to the end of a job, with every option
        return way in ("succeeds", "fails", "is killed", "loses distjob run")
    if subject == "two VMs":
        return (way, option) == ("is killed", "default")
    return option == "default"


CASES = [
    pytest.param(
        WAYS[way],
        option,
        SUBJECTS[subject],
        id=f"{way}-{option}-{subject}",
        marks=[] if is_in_gate(way, option, subject) else [pytest.mark.third_tier],
    )
    for way in WAYS
    for option in OPTIONS
    for subject in SUBJECTS
]


def stop(harness: RunHarness, process: subprocess.Popen[str], how: str | None) -> None:
    if how in (None, "hold"):
        return
    assert process.stdout.readline() == "started\n"
    if how == "abort":
        with harness.client() as jobs:
            jobs.abort("vm")
    else:
        os.kill(process.pid, getattr(signal, how))


@pytest.mark.parametrize(("way", "option", "subject"), CASES)
def test_vms_stay_locked_only_if_the_command_was_cut_short(harness, way, option, subject):
    with harness.client() as jobs:
        Host(jobs, "host-a").start(UUID, "vm")
    hold = ("--hold", "0.1") if way.stop == "hold" else ()
    options = (*subject.arguments, "--async", "maintenance", *OPTIONS[option], *hold)
    process = harness.run("sh", "-c", way.script, options=options)
    stop(harness, process, way.stop)
    _, _, errors = wait_for_exit(process)

    stays = option in way.keeps
    with harness.client() as jobs:
        harness.until(lambda: not any(job.alive and not job.left for job in holders(jobs)))
        assert sorted(orphan.vm for orphan in jobs.orphans()) == (subject.jobs if stays else [])
        if way.stop == "SIGKILL":
            return
        advice = re.findall(r"you have checked the VM, run distjob (.*)", errors)
        assert [shlex.split(line)[1] for line in advice] == (subject.reported if stays else [])
        for line in advice:
            assert invoke("--config", str(harness.config), *shlex.split(line)).exit_code == 0
        assert [job for job in holders(jobs) if job.left] == []


def holders(jobs):
    return [job for status in jobs.list() for job in status.holders]


@pytest.mark.parametrize("option", OPTIONS)
def test_command_that_cannot_start_leaves_the_vm_free(harness: RunHarness, option):
    process = harness.run("no-such-command", options=("--async", "backup", *OPTIONS[option]))
    assert wait_for_exit(process)[0] == 127
    with harness.client() as jobs:
        assert jobs.list() == []


def test_watchdog_that_cannot_start_leaves_the_vm_free(harness: RunHarness):
    without_python = "import sys; from distjob.cli import main; sys.executable = '/none'; main()"
    arguments = ["run", "vm", "--async", "backup", "--config", str(harness.config), "--", "true"]
    done = subprocess.run([*DISTJOB[:2], without_python, *arguments], check=False)
    assert done.returncode == 71
    with harness.client() as jobs:
        assert jobs.list() == []


@pytest.mark.parametrize(("is_hold", "advises"), [(False, True), (True, False)])
def test_status_and_discard_say_to_check_the_vm(harness: RunHarness, is_hold, advises):
    def errors_of(*arguments):
        command = [*DISTJOB, "--config", str(harness.config), *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=True).stderr

    if is_hold:
        errors_of("hold", "vm", "--reason", "a new disk")
    else:
        wait_for_exit(harness.run("sh", "-c", "kill -KILL $$", options=("--async", "backup")))
    assert ("Check the VM before" in errors_of("status", "vm")) == advises
    assert ("not checked the VM, check it now" in errors_of("discard", "vm")) == advises
