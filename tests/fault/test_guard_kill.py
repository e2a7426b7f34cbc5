"""Test a guard that several processes share, also when they are killed.

A guard admits a change to a resource unless its token (the number of its grant) is stale. The
highest admitted token never decreases, and `exclusively` blocks never overlap. A `Fence` takes the
job's slots, then the lowest valid token of the sync, agent and async slot.
"""

from __future__ import annotations

import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from distjob.fencing import Fence, Guard
from distjob.rules.jobs import Slot

TIMEOUT = 30.0
# Admits and prints rising tokens. Each process uses its own: those equal to offset modulo step.
ADMIT_PROGRAM = """
import sys
from distjob.fencing import Fence, Guard
from distjob.rules.jobs import Slot
from distjob.errors import StaleToken
path, step, offset = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
guard = Guard(path, volatile=True)
token = guard.highest("vm", "sync") // step * step + step + offset
while True:
    try:
        guard.admit("vm", Fence((Slot.SYNC,), token, token, token))
    except StaleToken as stale:
        token = stale.highest // step * step + step + offset
        continue
    print(token, flush=True)
    token += step
"""

RACE_PROGRAM = """
import sys, time
from distjob.fencing import Fence, Guard
from distjob.rules.jobs import Slot
from distjob.errors import StaleToken
path, log, offset = sys.argv[1], sys.argv[2], int(sys.argv[3])
guard = Guard(path, volatile=True)
token, done = offset, 0
print(flush=True)
sys.stdin.readline()
until = time.monotonic() + 2.5
with open(log, "a", buffering=1) as file:
    while time.monotonic() < until:
        try:
            with guard.exclusively("vm", Fence((Slot.SYNC,), token, token, token)):
                file.write(f"in {token}\\n")
                time.sleep(0.002)
                file.write(f"out {token}\\n")
            done += 1
        except StaleToken as stale:
            token = stale.highest // 2 * 2 + 2 + offset
        time.sleep(0.001)
guard.close()
print(done)
"""


Run = Callable[..., "subprocess.Popen[str]"]


@pytest.fixture
def run(start: Callable[..., Any]) -> Run:
    """Return a function that starts a Python program in a subprocess."""

    def run(program: str, *arguments: object) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", program, *map(str, arguments)]
        process: subprocess.Popen[str] = start(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        return process

    return run


def test_admitted_token_survives_sigkill(run: Run, tmp_path: Path) -> None:
    path = tmp_path / "guard.db"
    rng = random.Random(7)
    rounds, acknowledged = 0, 0
    deadline = time.monotonic() + 4
    while time.monotonic() < deadline or rounds < 3:
        processes = [run(ADMIT_PROGRAM, path, 3, offset) for offset in range(3)]
        for process in processes:  # wait until each has admitted a token
            assert process.stdout is not None
            assert process.stdout.readline()
        for process in processes:
            time.sleep(rng.uniform(0, 0.1))
            process.send_signal(signal.SIGKILL)
        for process in processes:
            output, _ = process.communicate(timeout=TIMEOUT)
            printed_tokens = output.rpartition("\n")[0].split()
            assert printed_tokens == sorted(printed_tokens, key=int)
            acknowledged = max([acknowledged, *map(int, printed_tokens)])
        with Guard(path, volatile=True) as guard:
            assert guard.highest("vm", Slot.SYNC) >= acknowledged
        rounds += 1
    assert acknowledged > rounds


def test_exclusive_blocks_of_two_processes_never_overlap(run: Run, tmp_path: Path) -> None:
    path, log = tmp_path / "guard.db", tmp_path / "log"
    racers = [run(RACE_PROGRAM, path, log, offset) for offset in (1, 2)]
    for racer in racers:
        assert racer.stdout
        assert racer.stdout.readline()
    for racer in racers:
        assert racer.stdin
        racer.stdin.write("\n")
        racer.stdin.flush()
    block_counts = [int(racer.communicate(timeout=TIMEOUT)[0]) for racer in racers]
    assert all(racer.returncode == 0 for racer in racers)
    assert min(block_counts) > 0, "one process never entered its block, so there was no race"
    lines = [line.split() for line in log.read_text().splitlines()]
    assert len(lines) == 2 * sum(block_counts)
    tokens = []
    for (enter, token), (leave, leave_token) in zip(lines[::2], lines[1::2], strict=True):
        assert (enter, leave, token) == ("in", "out", leave_token)
        tokens.append(int(token))
    assert tokens == sorted(tokens), "a stale holder acted"


def test_kill_inside_an_exclusive_block_releases_the_guard(run: Run, tmp_path: Path) -> None:
    path = tmp_path / "guard.db"
    holder = run(
        "import sys, time\nfrom distjob.fencing import Fence, Guard\n"
        "from distjob.rules.jobs import Slot\n"
        "guard = Guard(sys.argv[1], volatile=True)\n"
        "with guard.exclusively('vm', Fence((Slot.SYNC,), 5, 5, 5)):\n"
        "    print('in', flush=True)\n    time.sleep(60)",
        path,
    )
    assert holder.stdout is not None
    assert holder.stdout.readline() == "in\n"
    holder.kill()
    holder.communicate(timeout=TIMEOUT)
    with Guard(path, wait=2, volatile=True) as guard:
        assert guard.highest("vm", Slot.SYNC) == 5
        guard.admit("vm", Fence((Slot.SYNC,), 6, 6, 6))
