"""Hanging tests are interrupted, and child processes start with default signal handlers."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[2]
SIGNALS = """
import signal, subprocess, sys
import pytest

def test_children_have_default_signals():
    code = "import signal as s; print([*map(s.getsignal, (s.SIGINT, s.SIGQUIT, s.SIGHUP))])"
    child = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30)
    assert child.stdout.count("SIG_DFL") == 2 and "default_int_handler" in child.stdout, child

def test_sigint_raises():
    with pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)

def test_sighup_stays_ignored():
    signal.raise_signal(signal.SIGHUP)
"""
HANGS = """
import subprocess, sys, threading
from concurrent.futures import ThreadPoolExecutor
import pytest
from support.plugins import processes

processes.ALARM_INTERVAL, processes.FINAL_TEARDOWN_TIMEOUT, processes.EXIT_TIMEOUT = 2.0, 2.0, 2

def test_in_a_pool():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(threading.Event().wait)

@pytest.fixture
def fails_and_hangs():
    yield
    threading.Event().wait()

def test_in_its_tear_down(fails_and_hangs):
    assert False

def test_with_a_child_that_ignores_sigint():
    code = "import signal; signal.signal(signal.SIGINT, signal.SIG_IGN); print(flush=True)"
    with processes.started([sys.executable, "-c", code + "; signal.pause()"], stdout=-1) as child:
        child.stdout.readline()
        child.send_signal(2)
        child.stdout.read()
"""
CRASHES = """
import os, threading, pytest

def test_crashes():
    os._exit(1)

@pytest.mark.timeout(0)
def test_never_ends():
    threading.Event().wait()
"""
IGNORES_THE_ALARM = """
import signal, threading
from support.plugins import processes

processes.HANG_TIMEOUT = 0.0

def test_hangs():
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    threading.Event().wait()

def test_later():
    open("later", "w").close()
"""


@pytest.mark.third_tier
def test_children_do_not_inherit_ignored_signals(tmp_path: Path) -> None:
    result = run(tmp_path, SIGNALS, "trap '' INT QUIT HUP;")
    assert "3 passed" in result.stdout, result.stdout


@pytest.mark.third_tier
def test_hanging_test_or_teardown_is_interrupted(tmp_path: Path) -> None:
    result = run(tmp_path, HANGS)
    assert "3 failed, 1 error" in result.stdout, result.stdout


@pytest.mark.third_tier
@pytest.mark.parametrize("workers", [0, 1])
def test_hang_that_ignores_the_alarm_ends_the_run_with_its_name(tmp_path, workers):
    result = run(tmp_path, IGNORES_THE_ALARM, f"export PYTEST_ADDOPTS=-n{workers};")
    assert result.returncode == 1
    assert "test_inner.py::test_hangs hangs after its timeout" in result.stderr
    assert not (tmp_path / "later").exists()


@pytest.mark.third_tier
def test_crash_of_a_worker_does_not_wait_for_the_others(tmp_path):
    result = run(tmp_path, CRASHES, "export PYTEST_ADDOPTS=-n2;")
    assert result.returncode == 1
    assert "crashed in test_inner.py::test_crashes" in result.stdout


def run(folder: Path, tests: str, setup: str = "") -> subprocess.CompletedProcess[str]:
    """Run pytest on ``tests`` in a clean environment, after the shell commands ``setup``."""
    (folder / "test_inner.py").write_text(tests)
    (folder / "pytest.ini").write_text(f"[pytest]\npythonpath = {TESTS}\ntimeout = 2\n")
    pytest_args = "-m pytest -p support.plugins.processes -p no:cacheprovider -q ."
    return subprocess.run(
        ["sh", "-c", f'{setup} exec "$0" {pytest_args}', sys.executable],
        cwd=folder,
        capture_output=True,
        text=True,
        check=False,
        timeout=100,
        env={"PATH": "/usr/bin:/bin", "PYTHONPATH": str(TESTS), "HOME": str(folder)},
    )
