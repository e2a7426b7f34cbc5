"""Fuzz the lock driver under the sanitizers: its settings, status files, markers and replies."""

from __future__ import annotations

import subprocess
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from support.driver_calls import SANITIZERS, WITHOUT_ASLR, scripted_agent, status_text
from support.fixtures.hosts import ROOT
from support.lock_driver import SOURCE, compile_c

PID = "PID".ljust(10)
STATUSES = (
    status_text(PID, "running"),
    status_text(PID, "paused", lockstate=True),
    status_text(PID, "paused", "start"),
    status_text(PID, "paused", "migration out", "perform3", lockstate=True),
    status_text(PID, "paused", "migration out", "perform3_done", lockstate=True),
    status_text(PID, "paused", "migration in", "finish3"),
)


@pytest.mark.parametrize(("rounds", "replies"), [(20_000, False), (3000, True)])
def test_mutated_input_causes_no_fault_and_no_resume_without_a_reason(
    tmp_path, monkeypatch, rounds, replies
) -> None:
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    Path("agent.state").mkdir()
    compile_c(*SANITIZERS, "-I", SOURCE.parent, "-ofuzz", ROOT / "tests/scripts/fuzz_lock_driver.c")
    rng = Random(0)

    def reply() -> list[bytes]:
        return [rng.choice((b"+", b"-", b"")) + rng.randbytes(rng.choice((1, 63, 64, 2047, 5000)))]

    with ExitStack() as stack:
        if replies:
            stack.enter_context(scripted_agent(Path("agent"), iter(reply, None)))
        command = [*WITHOUT_ASLR, "./fuzz", ".", str(rounds), *STATUSES]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert rounds / 20 < int(result.stdout) < rounds * 0.7
