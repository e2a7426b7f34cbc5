"""`distjob run` advises dropping the inner call only if an ancestor owns the blocking job."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys

import pytest

from distjob._util import clock
from distjob.testing import crash
from support.leases import keep
from support.run_command import DISTJOB, TIMEOUT, RunHarness

ADVICE = "without the inner call of distjob"
CONTAINER = ("unshare", "--user", "--map-root-user", "--pid", "--kill-child", "--mount-proc")
"""Starts process 1 of a PID namespace that has this machine's host name."""
HOLDER = """
import distjob, sys
with distjob.connect(sys.argv[1]) as client, client.begin("vm", "modify"):
    print("held", flush=True)
    sys.stdin.read()
"""


def inner_run(harness: RunHarness, *options: str) -> tuple[str, ...]:
    options = options or ("vm", "--job=modify")
    return (*DISTJOB, "run", *options, "--wait=0", f"--config={harness.config}", "--", "true")


def refusal(*command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=TIMEOUT)
    assert result.returncode == 75, result.stderr
    return result.stderr


def in_shell(*command: str) -> tuple[str, ...]:
    """Return a command that runs ``command`` as a child, with the shell's next pid."""
    return ("sh", "-c", f"{shlex.join(command)}; exit $?")


def hold(harness: RunHarness, *wrapper: str) -> None:
    """Hold the VM in another process, prefixed with the command ``wrapper``."""
    command = (sys.executable, "-c", HOLDER, str(harness.config))
    holder = subprocess.Popen(
        [*wrapper, *command],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    )
    harness.running.append(holder)
    assert holder.stdout.readline() == "held\n"


@pytest.fixture
def container() -> tuple[str, ...]:
    if subprocess.run([*CONTAINER, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user cannot create a PID namespace")
    return CONTAINER


def test_parent_that_owns_the_job_is_named(harness: RunHarness) -> None:
    with harness.client() as client, client.begin("vm", "modify"):
        text = refusal(*inner_run(harness))
    assert f"(pid {os.getpid()}) is a parent" in text
    assert ADVICE in text
    assert "first give it" not in text


@pytest.mark.parametrize("job", ["query", "destroy"])
def test_parent_whose_job_protects_no_change_must_change_its_type(harness, job):
    with harness.client() as client, client.begin("vm", job):
        assert "first give it the type 'modify'" in refusal(*inner_run(harness))


@pytest.mark.parametrize("state", ["reserved", "detached", "orphaned"])
def test_parent_that_has_left_the_job_is_not_named(harness: RunHarness, state: str) -> None:
    with harness.client() as client:
        if state == "reserved":
            client.reserve("vm", "backup", operation="op-1")
        elif state == "detached":
            client.begin_async("vm", "backup").detach()
        else:
            keep(client.begin_async("vm", "backup", on_owner_loss="orphan"))
            crash(client)
        assert "parent" not in refusal(*inner_run(harness))


def test_parent_with_only_a_permit_does_not_replace_the_inner_job(harness: RunHarness) -> None:
    with harness.client() as client, client.acquire("pool"):
        text = refusal(*inner_run(harness, "vm", "--job=modify", "--shared=pool"))
    assert "is a parent" in text
    assert ADVICE not in text


def test_parent_that_reuses_the_pid_of_the_owner_is_not_named(harness, monkeypatch) -> None:
    wall = clock.wall
    monkeypatch.setattr(clock, "wall", lambda: wall() - 7 * 86400)  # before this process began
    with harness.client() as client, client.begin("vm", "modify"):
        assert "parent" not in refusal(*inner_run(harness))


def test_process_1_of_another_container_is_not_named(harness, container) -> None:
    hold(harness, *container)
    assert "parent" not in refusal(*inner_run(harness))


def test_own_process_1_is_not_taken_for_that_of_another_container(harness, container) -> None:
    script = f"echo started; read line; {shlex.join(inner_run(harness))}; exit $?"
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*container, "sh", "-c", script], text=True, **pipes) as inner:
        assert inner.stdout.readline() == "started\n"
        hold(harness, *container)
        _, text = inner.communicate("\n", timeout=TIMEOUT)
    assert (inner.returncode, "parent" in text) == (75, False)


def test_enclosing_run_is_named_as_process_1(harness, container) -> None:
    outer = inner_run(harness)[:-1]
    assert "(pid 1) is a parent" in refusal(*container, *outer, *inner_run(harness))


def test_parent_with_the_pid_of_an_owner_in_a_container_is_not_named(harness, container) -> None:
    # The parent is process 2 of the outer namespace, and the holder that of the inner one.
    holder = in_shell(sys.executable, "-c", HOLDER, str(harness.config))
    parent = """
import subprocess, sys
split = sys.argv.index("then")
with subprocess.Popen(sys.argv[1:split], stdin=-1, stdout=-1) as holder:
    assert holder.stdout.readline() == b"held\\n"
    code = subprocess.call(sys.argv[split + 1 :])
sys.exit(code)
"""
    command = (sys.executable, "-c", parent, *container, *holder, "then", *inner_run(harness))
    text = refusal(*container, *in_shell(*command))
    assert "pid 2)" in text
    assert "parent" not in text
