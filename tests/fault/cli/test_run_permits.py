"""Tests of `distjob run` with permits in resources, and of the history that it records."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import pytest

from distjob._util import clock
from distjob.cli.demo.processes import freeze
from distjob.placement.host import Host
from support.cli import invoke
from support.run_command import DISTJOB, TIMEOUT, RunHarness, wait_for_exit

UUID = "6695eb01-f6a4-8304-79aa-97f2502e193f"
JOB = ("vm", "--job", "modify")
ORPHANING = ("vm", "--async", "backup", "--on-owner-loss", "orphan")
WAIT_FOR_INPUT = ("sh", "-c", "echo started; read line")


@pytest.fixture(autouse=True)
def settings(harness: RunHarness, monkeypatch: pytest.MonkeyPatch) -> None:
    more = {"limits": {"*/out": 3}, "history": {"keep": 10}}
    harness.config.write_text(json.dumps(json.loads(harness.config.read_text()) | more))
    monkeypatch.setenv("DISTJOB_CONFIG", str(harness.config))


def start(harness: RunHarness, *args: str) -> subprocess.Popen[str]:
    """Start ``distjob ARGS``. Unlike `RunHarness.run`, this adds no VM."""
    pipe = subprocess.PIPE
    process = subprocess.Popen(
        [*DISTJOB, *args], stdin=pipe, stdout=pipe, stderr=pipe, text=True, process_group=0
    )
    harness.running.append(process)
    return process


def await_start(process: subprocess.Popen[str]) -> None:
    assert process.stdout
    assert process.stdout.readline() == "started\n", wait_for_exit(process)


@pytest.mark.parametrize("job", [JOB, ("vm", "--async", "backup"), ()], ids=["sync", "async", "no"])
def test_command_runs_with_all_permits_and_releases_them(
    harness: RunHarness, job: tuple[str, ...]
) -> None:
    permits = ("--limit", "a=b=2", "--limit", "h/out", "--limit", "i/out=9")
    permits += ("--shared", "s", "--exclusive", "x")
    run = start(harness, "run", *job, *permits, "--", *WAIT_FOR_INPUT)
    await_start(run)
    with harness.client() as client:
        assert [(each.name, each.limit, each.exclusive) for each in client.resources()] == [
            ("a=b", 2, False),
            ("h/out", 3, False),
            ("i/out", 3, False),
            ("s", None, False),
            ("x", None, True),
        ]
        assert len(client.list()) == bool(job)
        assert run.communicate("\n", TIMEOUT) == ("", "")
        assert (run.returncode, client.list(), client.resources()) == (0, [], [])


@pytest.mark.parametrize("job", [JOB, ()], ids=["job", "no job"])
def test_full_resource_exits_with_75_and_nothing_stays_held(
    harness: RunHarness, job: tuple[str, ...], tmp_path: Path
) -> None:
    with harness.client() as client, client.acquire("b", limit=1, api="the first"):
        permits = ("--shared", "a", "--limit", "b=1", "--wait", "0")
        run = start(harness, "run", *job, *permits, "--", "touch", str(tmp_path / "ran"))
        code, _, err = wait_for_exit(run)
        assert (client.list(), [each.name for each in client.resources()]) == ([], ["b"])
    assert (code, (tmp_path / "ran").exists()) == (75, False)
    assert err.startswith("distjob: resource 'b': ")
    assert "api the first" in err


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("--limit", "b"), "write --limit b=N"),
        (("--limit", "2"), "write --limit NAME=2"),
        (("--limit", "b=two"), "from 1 to 1000, got 'two'"),
        (("--limit", "b=0"), "from 1 to 1000, got 0"),
        (("--limit", "=2"), "resource name"),
        (("--limit", "a=2,b=3"), "repeat it for each resource"),
        (("--shared", "--leave-running"), "--shared needs the name of a resource"),
        (("--shared", "b=2"), "write --limit b=2"),
        (("--shared", "b", "--exclusive", "b"), "more than once"),
        (("--shared", "b", "--job", "modify"), "need a VM"),
        (("--shared", "b", "vm"), "no job type given"),
        (("--shared", "b", "--wait", "-1"), "wait"),
        ((), "give a VM and a job type, or --limit"),
    ],
)
def test_mistake_is_a_usage_error(args: tuple[str, ...], message: str) -> None:
    result = invoke("run", *args, "--", "true")
    assert result.exit_code == 2
    assert message in result.stderr


def test_name_with_a_comma_gets_a_warning(harness: RunHarness) -> None:
    code, _, err = wait_for_exit(start(harness, "run", "--shared", "a,b", "--", "true"))
    assert (code, err) == (0, "distjob: 'a,b' is one resource. For several, repeat --shared\n")


def test_pattern_in_place_of_a_name_gets_a_warning(harness: RunHarness) -> None:
    code, _, err = wait_for_exit(start(harness, "run", "--limit", "*/out=2", "--", "true"))
    assert (code, err.count("'*/out' looks like a pattern")) == (0, 1)


def test_first_word_of_the_command_is_never_taken_for_a_vm(harness: RunHarness) -> None:
    run = start(harness, "run", "--shared", "b", "--", "no-such-command", "true")
    assert wait_for_exit(run)[0] == 127


def test_run_without_a_vm_describes_its_permit_and_keeps_the_enclosing_job(
    harness: RunHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTJOB_VM", "outer")
    monkeypatch.setenv("DISTJOB_RESOURCE_FENCE", "outer")
    script = 'echo "$DISTJOB_VM,$DISTJOB_RESOURCE,$DISTJOB_RESOURCE_TOKEN,$DISTJOB_RESOURCE_FENCE"'
    shared, exclusive = (
        wait_for_exit(start(harness, "run", option, "b", "--", "sh", "-c", script))[1].split(",", 3)
        for option in ("--shared", "--exclusive")
    )
    assert shared[:2] == exclusive[:2] == ["outer", "b"]
    assert 0 < int(shared[2]) < int(exclusive[2])
    assert (shared[3], f"sync={exclusive[2]}" in exclusive[3]) == ("\n", True)


@pytest.mark.parametrize("job", [JOB, ()], ids=["job", "no job"])
def test_evicted_permit_stops_the_command(harness: RunHarness, job: tuple[str, ...]) -> None:
    run = start(harness, "run", *job, "--limit", "b=2", "--", "sh", "-c", "echo started; sleep 600")
    await_start(run)
    assert invoke("evict", "--resource", "b", "--all", "--yes").exit_code == 0
    code, _, err = wait_for_exit(run)
    assert code == 70
    assert "is lost: stopping the command" in err
    assert "resource 'b'" in err
    with harness.client() as client:
        assert (client.list(), client.resources()) == ([], [])


@pytest.mark.parametrize("fault", ["killed", "frozen"])
def test_command_is_gone_before_its_permit_is_granted_again(
    harness: RunHarness, fault: str
) -> None:
    command = harness.heartbeat_command(TIMEOUT, "ignore-sigterm")
    run = start(harness, "run", "--limit", "b=1", "--", *command)
    harness.until(lambda: len(harness.heartbeats()) > 2)
    if fault == "frozen":
        freeze(run)
    else:
        run.kill()
    with harness.client() as client, client.acquire("b", limit=1):
        granted = clock.monotonic()
    pid, last_beat = harness.heartbeats()[-1]
    assert last_beat < granted
    assert not Path(f"/proc/{pid}").exists()


def test_leave_running_releases_the_permit_when_the_command_exits(harness: RunHarness) -> None:
    script = "exec 3<&0; (read line <&3) & exit 0"
    run = start(harness, "run", "--limit", "b=1", "--leave-running", "--", "sh", "-c", script)
    assert run.wait(TIMEOUT) == 0
    with harness.client() as client:
        assert client.resources() == []


@pytest.mark.parametrize("guest", [False, True], ids=["plain name", "guest's name"])
@pytest.mark.parametrize("end", [("discard", "vm"), ("adopt", "vm", "backup", "--", "true")])
def test_permit_stays_taken_until_the_job_without_an_owner_ends(
    harness: RunHarness, end: tuple[str, ...], guest: bool
) -> None:
    with harness.client() as client:
        if guest:
            Host(client, "host-a").start(UUID, "vm")
        run = start(harness, "run", *ORPHANING, "--limit", "b=1", "--", "false")
        code, _, err = wait_for_exit(run)
        assert (code, "Its permits in 'b' stay taken" in err) == (1, True)
        assert wait_for_exit(start(harness, "adopt", "vm", "backup", "--", "false"))[0] == 1
        assert [permit.left for permit in client.resource("b").holders] == ["detached"]
        orphans = invoke("ls", "--orphans", "--no-header").stdout.splitlines()
        assert [line.split("\t")[0] for line in orphans] == [*[UUID] * guest, "vm"]
        assert wait_for_exit(start(harness, *end))[0] == 0
        assert (client.list(), client.resources()) == ([], [])


@pytest.mark.second_tier
@pytest.mark.parametrize("guest", [False, True], ids=["plain name", "guest's name"])
def test_adopted_command_is_stopped_if_its_permit_is_evicted(
    harness: RunHarness, guest: bool
) -> None:
    with harness.client() as client:
        if guest:
            Host(client, "host-a").start(UUID, "vm")
    wait_for_exit(start(harness, "run", *ORPHANING, "--limit", "b=1", "--", "false"))
    adopt = start(harness, "adopt", "vm", "backup", "--", "sh", "-c", "echo started; sleep 600")
    await_start(adopt)
    assert invoke("evict", "--resource", "b", "--all", "--yes").exit_code == 0
    assert wait_for_exit(adopt)[0] == 70


@pytest.mark.parametrize(
    ("arguments", "summary"),
    [
        (("--", "true"), "ended"),
        (("--", "sh", "-c", "exit 3"), "failed: exit code 3"),
        (("--", "no-such-command"), "failed: not started, exit code 127"),
        (("--hold", "0.1", "--", "sleep", "600"), "failed: stopped by --hold, exit code 70"),
    ],
)
def test_history_shows_how_the_command_ended(
    harness: RunHarness, arguments: tuple[str, ...], summary: str
) -> None:
    wait_for_exit(start(harness, "run", *JOB, *arguments))
    with harness.client() as client:
        assert [entry.summary for entry in client.history("vm").entries] == [summary]
