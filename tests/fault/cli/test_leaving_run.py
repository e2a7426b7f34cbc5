"""Whether `distjob run --async` frees its VMs, after each way in which the command can end.

The cases are generated. tests/support/situations.py has the expected results.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from distjob.placement.host import Host
from support.cli import invoke
from support.run_command import DISTJOB, RunHarness, wait_for_exit
from support.situations import S, Situation, assert_result, keeps_vm

WORKS = "echo started; exec sleep 60"
HANDLES_SIGTERM = "trap 'exit {}' TERM; sleep 60 & echo started; wait"
WAITS_FOR = "trap 'exit {code}' {signal}; echo started; while :; do sleep 0.01; done"
OUTLASTS_THE_SCRIPT = f"(while kill -0 $$ 2> /dev/null; do sleep 0.01; done; {WORKS}) &"
OPTIONS = {
    "default": (),
    "detach": ("--on-owner-loss", "orphan"),
    "release": ("--on-owner-loss", "release"),
}


class Way(NamedTuple):
    situation: Situation
    script: str
    stop: str | None = None
    """What happens to the script after its first line of output."""


WAYS = {
    "succeeds": Way(S.SUCCEEDS, "true"),
    "finishes after SIGTERM": Way(S.SUCCEEDS, WAITS_FOR.format(signal="TERM", code=0), "SIGTERM"),
    "fails": Way(S.FAILS_BEFORE_ITS_WORK, "exit 1"),
    "exits with 70": Way(S.FIRST_CHANGE_IS_REFUSED, "exit 70"),
    "exits with 124": Way(S.FIRST_CHANGE_TIMES_OUT, "timeout 0.01 sleep 60"),
    "exits with 137": Way(S.FAILS_AFTER_A_CHANGE, "exit 137"),
    "exits with 255": Way(S.FAILS_AFTER_A_CHANGE, "exit 255"),
    "fails after SIGUSR1": Way(
        S.FAILS_AFTER_A_CHANGE, WAITS_FOR.format(signal="USR1", code=1), "SIGUSR1"
    ),
    "handles SIGTERM": Way(S.IS_STOPPED, HANDLES_SIGTERM.format(1), "SIGTERM"),
    "handles an abort": Way(S.IS_STOPPED, HANDLES_SIGTERM.format(143), "abort"),
    "dies of SIGTERM": Way(S.IS_STOPPED, WORKS, "SIGTERM"),
    "dies of an abort": Way(S.IS_STOPPED, WORKS, "abort"),
    "has its background work stopped": Way(S.IS_STOPPED, OUTLASTS_THE_SCRIPT, "abort"),
    "handles the time limit": Way(S.REACHES_ITS_TIME_LIMIT, HANDLES_SIGTERM.format(1), "hold"),
    "dies of the time limit": Way(S.REACHES_ITS_TIME_LIMIT, "exec sleep 60", "hold"),
    "loses its session": Way(S.STORE_FAILS, HANDLES_SIGTERM.format(0), "end of the session"),
    "is killed": Way(S.OWNER_DIES, "kill -KILL $$"),
    "loses its watchdog": Way(S.OWNER_DIES, "kill -KILL $PPID; sleep 60"),
    "loses distjob run": Way(S.OWNER_DIES, WORKS, "SIGKILL"),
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
    elif how == "end of the session":
        with harness.client() as jobs:
            jobs._store.close_session(jobs.status("vm").long.session)
    else:
        os.kill(process.pid, getattr(signal, how))


def test_each_situation_has_a_case():
    only_in_a_program = S.CLIENT_IS_CLOSED
    assert {only_in_a_program, *(way.situation for way in WAYS.values())} == set(Situation)


@pytest.mark.parametrize(("way", "option", "subject"), CASES)
def test_vms_stay_locked_only_if_they_may_be_half_changed(harness, way, option, subject):
    with harness.client() as jobs:
        Host(jobs, "host-a").start(UUID, "vm")
    hold = ("--hold", "1") if way.stop == "hold" else ()
    options = (*subject.arguments, "--async", "maintenance", *OPTIONS[option], *hold)
    process = harness.run("sh", "-c", way.script, options=options)
    stop(harness, process, way.stop)
    _, _, errors = wait_for_exit(process)

    stays = keeps_vm(way.situation, option, "run")
    with harness.client() as jobs:
        harness.until(lambda: not any(job.alive and not job.left for job in holders(jobs)))
        assert sorted(orphan.vm for orphan in jobs.orphans()) == (subject.reported if stays else [])
        for vm in subject.jobs:
            assert_result(jobs, vm, is_kept=stays)
        if way.stop == "SIGKILL":
            return
        advice = re.findall(r"you have checked the VM, run distjob (.*)", errors)
        assert [shlex.split(line)[1] for line in advice] == (subject.reported if stays else [])
        for line in advice:
            assert invoke("--config", str(harness.config), *shlex.split(line)).exit_code == 0
        assert [job for job in holders(jobs) if job.left] == []


@pytest.mark.parametrize("way", [WAYS["handles SIGTERM"], WAYS["is killed"]], ids=["stop", "kill"])
def test_backup_ends_if_it_handles_its_stop(harness, way):
    process = harness.run("sh", "-c", way.script, options=("--literal", "--async", "backup"))
    stop(harness, process, way.stop)
    wait_for_exit(process)
    with harness.client() as jobs:
        assert_result(jobs, "vm", is_kept=keeps_vm(way.situation, entry="run of a backup"))


@pytest.mark.parametrize("has_source", [True, False])
def test_kept_migration_delays_a_boot_unless_a_reconciliation_can_end_it(harness, has_source):
    with harness.client() as jobs:
        if has_source:
            Host(jobs, "host-a").start(UUID, "vm")
        options = ("--async", "migration-out", *([] if has_source else ["--literal"]))
        wait_for_exit(harness.run("sh", "-c", "kill -KILL $$", options=options))
        assert_result(jobs, UUID if has_source else "vm", is_kept=True, is_libvirts=has_source)


def test_script_that_systemd_stops_keeps_its_vm_and_says_why(harness):
    script = "trap 'exit 1' TERM; echo $$; while :; do sleep 0.01; done"
    process = harness.run("sh", "-c", script, options=("--literal", "--async", "snapshot"))
    shell = int(process.stdout.readline())
    watchdog = int(Path(f"/proc/{shell}/stat").read_text().split()[3])
    children = Path(f"/proc/{watchdog}/task/{watchdog}/children").read_text().split()
    # The script exits before `run` itself has got the signal.
    for pid in (*set(map(int, children)) - {shell}, shell):
        os.kill(pid, signal.SIGTERM)
    assert wait_for_exit(process)[0] == 1
    with harness.client() as jobs:
        reason = jobs.status("vm").long.interruption.reason
    assert reason == "the command has not succeeded: stopped by a signal, exit code 1"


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


def test_status_shows_why_the_command_and_its_adopter_have_failed(harness: RunHarness):
    def distjob(*arguments):
        command = [*DISTJOB, "--config", str(harness.config), *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    wait_for_exit(harness.run("sh", "-c", "kill -KILL $$", options=("--async", "snapshot")))
    distjob("adopt", "vm", "snapshot", "--", "false")
    first, second = (f"the command has not succeeded: exit code {code}" for code in (137, 1))
    [job] = json.loads(distjob("status", "vm", "--json").stdout)["vms"][0]["holders"]
    assert (job["interruption"]["reason"], job["interruption"]["repair_error"]) == (first, second)
    assert f"was interrupted: {first}" in distjob("status", "vm").stderr
    assert second in distjob("status", "vm", "--columns", "last_error").stdout
