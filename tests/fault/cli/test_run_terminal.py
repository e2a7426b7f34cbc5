"""Test `distjob run` on a pseudo-terminal: the foreground process group, Ctrl-C and Ctrl-Z."""

from __future__ import annotations

import os
import re
import select
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from distjob._util import clock
from support.run_command import DISTJOB, TIMEOUT, RunHarness
from support.situations import assert_result

# Runs its arguments in a new session, with stdin as the controlling terminal.
ATTACH_TERMINAL = """
import fcntl, os, sys, termios
os.setsid()
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
os.execv(sys.argv[1], sys.argv[1:])
"""


class Terminal:
    """A pseudo-terminal. The test reads and writes its master side."""

    def __init__(self) -> None:
        self.master, self.slave = os.openpty()
        self.output = ""

    def read_until(self, pattern: str) -> None:
        deadline = clock.monotonic() + TIMEOUT
        while not re.search(pattern, self.output):
            remaining = deadline - clock.monotonic()
            assert select.select([self.master], [], [], max(0.0, remaining))[0], self.output
            self.output += os.read(self.master, 4096).decode()

    def close(self) -> None:
        os.close(self.master)
        os.close(self.slave)


@pytest.fixture
def terminal() -> Iterator[Terminal]:
    terminal = Terminal()
    yield terminal
    terminal.close()


def run_on_terminal(
    harness: RunHarness, terminal: Terminal, *command: str
) -> subprocess.Popen[str]:
    wrapper = (sys.executable, "-c", ATTACH_TERMINAL)
    return harness.run(*command, stdin=terminal.slave, wrapper=wrapper)


def test_ctrl_c_reaches_the_command(harness: RunHarness, terminal: Terminal) -> None:
    script = "trap 'echo trapped; exit 5' INT; echo ready; while :; do sleep 0.01; done"
    run = run_on_terminal(harness, terminal, "sh", "-c", script)
    terminal.read_until("ready")
    os.write(terminal.master, b"\x03")
    assert run.wait(TIMEOUT) == 5
    terminal.read_until("trapped")
    with harness.client() as client:
        assert client.list() == []


@pytest.mark.second_tier
@pytest.mark.parametrize(("keys", "is_kept"), [(b"\x03", True), (b"no\n", False)], ids=str)
def test_script_that_fails_keeps_its_vm_only_after_ctrl_c(harness, terminal, keys, is_kept):
    script = "trap 'exit 1' INT; read line; echo ready; read line; exit 1"
    wrapper, options = (sys.executable, "-c", ATTACH_TERMINAL), ("--literal", "--async", "snapshot")
    run = harness.run("sh", "-c", script, stdin=terminal.slave, wrapper=wrapper, options=options)
    os.write(terminal.master, b"yes\n")
    terminal.read_until("ready")
    [watchdog] = children_of(run.pid)
    # Wait until the script's process group, which has the terminal, also has its witness.
    group = os.tcgetpgrp(terminal.master)
    harness.until(lambda: [os.getpgid(int(pid)) for pid in children_of(watchdog)].count(group) == 2)
    os.write(terminal.master, keys)
    assert run.wait(TIMEOUT) == 1
    with harness.client() as client:
        assert_result(client, "vm", is_kept=is_kept)


def children_of(pid):
    return Path(f"/proc/{pid}/task/{pid}/children").read_text().split()


def test_ctrl_c_ends_a_plain_command_with_130(harness: RunHarness, terminal: Terminal) -> None:
    run = run_on_terminal(harness, terminal, "sh", "-c", "echo ready; exec sleep 60")
    terminal.read_until("ready")
    os.write(terminal.master, b"\x03")
    assert run.wait(TIMEOUT) == 130


def test_command_reads_the_terminal_and_the_shell_gets_it_back(
    harness: RunHarness, terminal: Terminal
) -> None:
    # `DISTJOB` is ``python -c CODE``, and CODE must be quoted for the shell.
    inner = " ".join((*DISTJOB[:2], f"'{DISTJOB[2]}'", "run vm --job modify --config"))
    script = (
        f"{inner} {harness.config} -- sh -c 'echo one?; read line; echo got-$line';"
        " echo two?; read line; echo back-$line"
    )
    wrapper = (sys.executable, "-c", ATTACH_TERMINAL)
    shell = subprocess.Popen(
        [*wrapper, "/bin/sh", "-c", script],
        stdin=terminal.slave,
        stdout=terminal.slave,
        stderr=terminal.slave,
        text=True,
    )
    harness.running.append(shell)
    terminal.read_until(r"one\?")
    os.write(terminal.master, b"abc\n")
    terminal.read_until("got-abc")
    terminal.read_until(r"two\?")
    os.write(terminal.master, b"def\n")
    terminal.read_until("back-def")
    assert shell.wait(TIMEOUT) == 0


def test_command_runs_with_a_terminal_of_another_session(
    harness: RunHarness, terminal: Terminal
) -> None:
    run = harness.run("sh", "-c", "echo ran", stdin=terminal.slave)
    assert run.wait(TIMEOUT) == 0
    terminal.read_until("ran")


def test_waiting_run_prints_the_blocking_job(harness: RunHarness, terminal: Terminal) -> None:
    with harness.client() as holder, holder.begin("vm", "modify", api="attach"):
        run = run_on_terminal(harness, terminal, "echo", "ran")
        terminal.read_until(r"distjob: VM 'vm': modify waits for modify of .*, pid \d+\), attach\r")
    terminal.read_until("ran")
    assert run.wait(TIMEOUT) == 0


def test_waiting_run_names_a_parent_only_if_that_owns_the_job(
    harness: RunHarness, terminal: Terminal
) -> None:
    with harness.client() as holder:
        with holder.begin("vm", "modify"):
            run = run_on_terminal(harness, terminal, "true")
            terminal.read_until("is a parent of this process.*without the inner call of distjob")
        assert run.wait(TIMEOUT) == 0
        holder.begin_async("vm", "backup").detach()
        run = run_on_terminal(harness, terminal, "echo", "ran")
        terminal.read_until("waits for async backup")
        holder.discard("vm")
    terminal.read_until("(?s)waits for async backup.*ran")
    assert terminal.output.count("is a parent") == 1
    assert run.wait(TIMEOUT) == 0


def test_ctrl_z_does_not_suspend_the_command(harness: RunHarness, terminal: Terminal) -> None:
    script = "echo ready; read line; echo got-$line"
    run = run_on_terminal(harness, terminal, "sh", "-c", script)
    terminal.read_until("ready")
    os.write(terminal.master, b"\x1a")
    os.write(terminal.master, b"abc\n")
    terminal.read_until("got-abc")
    assert run.wait(TIMEOUT) == 0


def test_command_in_a_pipeline_gets_the_terminal_when_it_reads(
    harness: RunHarness, terminal: Terminal
) -> None:
    inner = " ".join((*DISTJOB[:2], f"'{DISTJOB[2]}'", "run vm --job modify --config"))
    script = f"{inner} {harness.config} -- sh -c 'echo one? >&2; read line; echo got-$line' | cat"
    shell = subprocess.Popen(
        [sys.executable, "-c", ATTACH_TERMINAL, "/bin/sh", "-c", script],
        stdin=terminal.slave,
        stdout=terminal.slave,
        stderr=terminal.slave,
        text=True,
    )
    harness.running.append(shell)
    terminal.read_until(r"one\?")
    os.write(terminal.master, b"abc\n")
    terminal.read_until("got-abc")
    assert shell.wait(TIMEOUT) == 0


def test_command_with_redirected_input_can_prompt_on_the_terminal(
    harness: RunHarness, terminal: Terminal
) -> None:
    wrapper = (
        sys.executable,
        "-c",
        ATTACH_TERMINAL,
        "/bin/sh",
        "-c",
        'exec "$@" < /dev/null',
        "sh",
    )
    script = "echo password?; read line < /dev/tty; echo got-$line"
    run = harness.run("sh", "-c", script, stdin=terminal.slave, wrapper=wrapper)
    terminal.read_until(r"password\?")
    os.write(terminal.master, b"abc\n")
    terminal.read_until("got-abc")
    assert run.wait(TIMEOUT) == 0
