"""Only a server that is not ready in time causes a rerun."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]
SUITE = """
import pytest

from distjob.errors import BackendUnavailable
from support.servers.node import wait_for, wait_for_server
from support.wait import until

seen = set()

@pytest.fixture
def first_run(request):
    first = request.node.name not in seen
    seen.add(request.node.name)
    return first

@pytest.fixture
def late_at_teardown(first_run):
    yield
    wait_for_server(lambda: not first_run, "a leader", 0)

def test_late_server(first_run):
    wait_for_server(lambda: not first_run, "a leader", 0)

def test_dead_server():
    wait_for_server(lambda: False, "a leader", 0)

def test_unavailable(first_run):
    if first_run:
        raise BackendUnavailable("no leader")

def test_until(first_run):
    until(lambda: not first_run, 0)

def test_wait_for(first_run):
    wait_for(lambda: not first_run, "a notification", 0)

def test_failure_before_late_restart(first_run):
    try:
        assert not first_run
    finally:
        wait_for_server(lambda: not first_run, "a leader", 0)

def test_failure_after_late_server(first_run):
    try:
        wait_for_server(lambda: not first_run, "a leader", 0)
    finally:
        assert not first_run

def test_failure_before_late_teardown(first_run, late_at_teardown):
    assert not first_run
"""


@pytest.mark.third_tier
def test_only_a_late_server_causes_a_rerun(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(SUITE)
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "support.plugins.reruns",
        "-v",
        "--tb=no",
        "-c",
        "/dev/null",
        str(tmp_path),
    ]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, cwd=TESTS)
    outcomes = re.findall(r"::test_(\w+) ([A-Z]+) ", ran.stdout)
    assert outcomes == [
        ("late_server", "RERUN"),
        ("late_server", "PASSED"),
        ("dead_server", "RERUN"),
        ("dead_server", "FAILED"),
        ("unavailable", "FAILED"),
        ("until", "FAILED"),
        ("wait_for", "FAILED"),
        ("failure_before_late_restart", "FAILED"),
        ("failure_after_late_server", "FAILED"),
        ("failure_before_late_teardown", "FAILED"),
        ("failure_before_late_teardown", "ERROR"),
    ], ran.stdout
