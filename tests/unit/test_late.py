"""What is run once more is what was late, and nothing else."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

TESTS = Path(__file__).parents[1]
SUITE = """
from distjob.errors import BackendUnavailable

tries = []

def once(error):
    tries.append(error)
    if tries.count(error) == 1:
        raise error

LATE, WRONG = BackendUnavailable("no leader"), AssertionError("two hold the VM")
VAIN = AssertionError("it did not come about")
TOLD = AssertionError(f"differs: {LATE!r}")

def test_late():
    once(LATE)

def test_told():
    once(TOLD)

def test_in_vain():
    once(VAIN)

def test_wrong():
    once(WRONG)

def test_always():
    raise BackendUnavailable("it is down")
"""


def test_what_is_run_once_more(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(SUITE)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "late",
        "-rA",
        "-c",
        "/dev/null",
        str(tmp_path),
    ]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, cwd=TESTS)
    assert "2 failed, 3 passed, 4 rerun" in ran.stdout, ran.stdout
    for test, outcome in (
        ("late", "PASSED"),
        ("told", "PASSED"),
        ("in_vain", "PASSED"),
        ("wrong", "FAILED"),
        ("always", "FAILED"),
    ):
        assert re.search(f"^{outcome} .*::test_{test}\\b", ran.stdout, re.MULTILINE), ran.stdout
