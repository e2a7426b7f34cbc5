"""Make sure that tests and the processes they start come to an end.

Under `nohup` or in the background of a script, pytest starts with some signals ignored, and child
processes would inherit that. This plugin restores them. It also repeats pytest-timeout's alarm,
which fires only once, so that a teardown that hangs is interrupted too. A test that
outlasts these alarms, as one that replaces the alarm or catches its exception does, ends the run.
"""

from __future__ import annotations

import faulthandler
import os
import signal
import subprocess
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from math import inf
from time import monotonic, sleep
from types import FrameType
from typing import Any

import pytest
import pytest_timeout

ALARM_INTERVAL = 30.0
"""Seconds between repeated timeouts of a test that keeps hanging."""
HANG_TIMEOUT = 100.0
"""Seconds after a test's timeout at which the run ends."""
FINAL_TEARDOWN_TIMEOUT = 600.0
"""Seconds for the teardown of the last test, which removes all shared servers."""
EXIT_TIMEOUT = 60
"""Seconds that the interpreter may wait for threads when it exits."""
KILL_TIMEOUT = 10.0
"""Seconds to wait for a killed process to exit."""

_settings = pytest.StashKey[Any]()


class _Watchdog:
    """Ends the process if a test hangs. It needs neither a signal nor the main thread."""

    test, deadline = "", inf

    def expect_end(self, item: pytest.Item, timeout: float) -> None:
        self.test, self.deadline = item.nodeid, monotonic() + timeout + HANG_TIMEOUT

    def run(self, stderr: int) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # they are for the tests
        while monotonic() < self.deadline or pytest_timeout.is_debugging():
            sleep(1.0)
        faulthandler.dump_traceback(stderr)
        os.write(stderr, f"\n{self.test} hangs after its timeout; ending the run\n".encode())
        os._exit(1)


_watchdog = _Watchdog()


def pytest_configure(config: pytest.Config) -> None:
    """Install handlers for ignored signals, and start the watchdog.

    A child process inherits an ignored signal, but not a handler.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)  # some tests press Ctrl-C here
    for number in (signal.SIGHUP, signal.SIGQUIT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, _ignore)
    stderr = os.dup(2)  # pytest captures the original during a test
    threading.Thread(target=_watchdog.run, args=(stderr,), name="watchdog", daemon=True).start()


@pytest.hookimpl(optionalhook=True, tryfirst=True)
def pytest_handlecrashitem(crashitem: str) -> None:
    """End the run with a worker. xdist would repeat the test in another one."""
    pytest.exit(f"a worker has hung or crashed in {crashitem}", returncode=1)


def _ignore(number: int, frame: FrameType | None) -> None:
    """Keep ignoring the signal in this process."""


@pytest.hookimpl(wrapper=True)
def pytest_timeout_set_timer(item: pytest.Item, settings: Any) -> Generator[None, Any, Any]:
    """Repeat the alarm: after the first one, the test may wait for a thread that hangs."""
    result = yield
    item.stash[_settings] = settings
    _watchdog.expect_end(item, settings.timeout)
    if settings.method == "signal" and signal.getitimer(signal.ITIMER_REAL)[0]:
        signal.setitimer(signal.ITIMER_REAL, settings.timeout, ALARM_INTERVAL)
    return result


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_teardown(
    item: pytest.Item, nextitem: pytest.Item | None
) -> Generator[None, None, None]:
    """Set the alarm again after a failed test, because pytest-timeout cancels it on failure."""
    if settings := item.stash.get(_settings, None):
        if not signal.getitimer(signal.ITIMER_REAL)[0]:
            item.config.hook.pytest_timeout_set_timer(item=item, settings=settings)
        if nextitem is None and settings.method == "signal":
            signal.setitimer(signal.ITIMER_REAL, FINAL_TEARDOWN_TIMEOUT, ALARM_INTERVAL)
            _watchdog.expect_end(item, FINAL_TEARDOWN_TIMEOUT)
    yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol() -> Generator[None, Any, Any]:
    try:
        return (yield)
    finally:
        _watchdog.deadline = inf


def pytest_unconfigure() -> None:
    """Let SIGALRM end the process if a hanging thread blocks the interpreter's exit."""
    if "PYTEST_XDIST_WORKER" not in os.environ:  # a worker lives until all workers have finished
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(EXIT_TIMEOUT)


@pytest.fixture
def start() -> Iterator[Callable[..., subprocess.Popen[Any]]]:
    """Provide a function like `subprocess.Popen` whose processes are killed after the test."""
    with ExitStack() as stack:

        def start(command: Sequence[str], **options: Any) -> subprocess.Popen[Any]:
            return stack.enter_context(started(command, **options))

        yield start


@contextmanager
def started(command: Sequence[str], **options: Any) -> Iterator[subprocess.Popen[Any]]:
    """Start a process with `subprocess.Popen`, and kill it when the block ends."""
    process = subprocess.Popen(command, **options)
    try:
        yield process
    finally:
        end(process)


def end(process: subprocess.Popen[Any]) -> None:
    """Kill ``process`` and close its pipes without reading them."""
    process.kill()
    try:
        process.wait(KILL_TIMEOUT)
    finally:
        for pipe in (process.stdin, process.stdout, process.stderr):
            if pipe:
                with suppress(BrokenPipeError):  # the process did not read all of its input
                    pipe.close()
