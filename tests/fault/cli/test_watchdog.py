"""Test the watchdog's deadline handling, with the test acting as its parent `distjob run`.

The default TTL is so long that no timer expires during a test: only a message moves the lease's
deadline. The command gets SIGTERM 0.2 TTL before that deadline, and SIGKILL 0.1 TTL before it.

The watchdog reports "lease N" or "abort N" when it starts to stop N processes for that reason,
"late 0" if it did not start the command, "overdue 0" if the command ended after the deadline, and
"exited" with the wait status.
"""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

from distjob._util import clock
from distjob.cli.run import supervise, watchdog
from distjob.protocol.state import MARGIN

TTL = 10_000.0
TIMEOUT = 20.0
# A thread waits for the signal. A Python handler could interrupt `print`, which is not reentrant,
# and would not run if the signal arrived just before `input` blocks.
SURVIVES_SIGTERM = r"""
import os, signal, threading

def report_signals():
    while True:
        signal.sigwait([signal.SIGTERM])
        os.write(1, b"SIGTERM\n")

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
threading.Thread(target=report_signals, daemon=True).start()
print("ready", flush=True)
while True:
    print(input(), flush=True)
"""
FAKE_SUSPEND = """
import os, runpy, sys, time
marker, script = sys.argv.pop(1), sys.argv.pop(1)
CLOCK_BOOTTIME = 7  # some builds of Python lack the name
read = time.clock_gettime
time.clock_gettime = lambda c: read(c) + 1e6 * (c == CLOCK_BOOTTIME and os.path.exists(marker))
runpy.run_path(script, run_name="__main__")
"""


class WatchdogProcess:
    """A watchdog process whose command echoes its input and survives SIGTERM."""

    def __init__(self, stack, remaining, ttl, policy, wrapper):
        self.control, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.control.settimeout(TIMEOUT)
        self.renew(remaining)
        watchdog_args = [
            watchdog.__file__,
            str(child_end.fileno()),
            str(ttl),
            "0",  # the parent's process group
            *map(repr, policy),
        ]
        with child_end:
            self.process = subprocess.Popen(
                [
                    sys.executable,
                    "-IS",
                    *wrapper,
                    *watchdog_args,
                    sys.executable,
                    "-ISc",
                    SURVIVES_SIGTERM,
                ],
                pass_fds=[child_end.fileno()],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                bufsize=1,
            )
        stack.enter_context(self.process)
        stack.callback(self.process.kill)
        stack.enter_context(self.control)

    def renew(self, remaining):
        self.control.send(f"deadline {clock.monotonic() + remaining}".encode())

    def next_report(self):
        return self.control.recv(64).decode()

    def next_output_line(self):
        return self.process.stdout.readline().strip()

    def assert_command_lives(self):
        self.process.stdin.write("alive\n")
        assert self.next_output_line() == "alive"


@pytest.fixture
def start_watchdog():
    with ExitStack() as stack:

        def start_watchdog(remaining=0.9 * TTL, ttl=TTL, wrapper=(), starts=True, **policy):
            process = WatchdogProcess(stack, remaining, ttl, watchdog.Policy(**policy), wrapper)
            assert process.next_output_line() == ("ready" if starts else "")
            return process

        yield start_watchdog


KILLED = f"exited {signal.SIGKILL:d}"


@pytest.mark.parametrize("policy", [{}, {"kill_after": TTL}], ids=["default", "kill-after"])
def test_sigkill_precedes_the_deadline_even_if_the_grace_period_is_not_over(start_watchdog, policy):
    process = start_watchdog(**policy)
    process.renew(0.099 * TTL)
    assert [process.next_report(), process.next_report()] == ["lease 1", KILLED]


def test_sigterm_precedes_sigkill_by_a_tenth_of_the_ttl(start_watchdog):
    process = start_watchdog()
    process.renew(0.199 * TTL)
    assert (process.next_report(), process.next_output_line()) == ("lease 1", "SIGTERM")
    process.assert_command_lives()


def test_command_is_not_stopped_while_a_fifth_of_the_ttl_remains(start_watchdog):
    process = start_watchdog(0.21 * TTL)
    process.control.send(b"signal %d" % signal.SIGUSR1)
    assert process.next_report() == f"exited {signal.SIGUSR1:d}"


def test_command_is_not_started_when_it_would_have_to_stop(start_watchdog):
    assert start_watchdog(0.199 * TTL, starts=False).next_report() == "late 0"


def test_kill_after_the_deadline_is_reported_as_overdue(start_watchdog):
    process = start_watchdog()
    process.renew(0)
    assert [process.next_report() for _ in range(3)] == ["lease 1", "overdue 0", KILLED]


def test_renewal_does_not_cancel_the_sigkill(start_watchdog):
    process = start_watchdog(kill_after=0.3)
    process.renew(0.199 * TTL)
    process.renew(0.9 * TTL)
    assert [process.next_report(), process.next_report()] == ["lease 1", KILLED]


def test_command_is_stopped_when_run_dies(start_watchdog):
    process = start_watchdog(kill_after=0.01)
    process.control.close()
    assert process.process.wait(TIMEOUT) == 0


def test_abort_sends_only_sigterm_until_the_deadline_is_near(start_watchdog):
    process = start_watchdog(ttl=0.1)
    process.control.send(b"abort 0")
    assert (process.next_report(), process.next_output_line()) == ("abort 1", "SIGTERM")
    process.control.settimeout(0.3)  # many times the default grace period
    with pytest.raises(TimeoutError):
        process.next_report()
    process.control.settimeout(TIMEOUT)
    process.renew(0)
    assert [process.next_report() for _ in range(3)] == ["lease 1", "overdue 0", KILLED]


def test_abort_does_not_postpone_a_pending_sigkill(start_watchdog):
    process = start_watchdog(ttl=2)
    process.renew(0.3 + 0.1)
    process.renew(TTL)
    process.control.send(b"abort 0")
    assert KILLED in iter(process.next_report, "")


def test_time_in_suspend_counts_towards_the_deadline(start_watchdog, tmp_path: Path):
    marker = tmp_path / "resumed"
    process = start_watchdog(ttl=1, wrapper=("-c", FAKE_SUSPEND, str(marker)))
    process.assert_command_lives()
    time.sleep(0.1)
    marker.touch()
    assert process.next_report() == "lease 1"


def test_pause_while_run_computes_the_deadline_does_not_extend_it(monkeypatch):
    now = [100.0]

    class Lease:
        @property
        def remaining(self):
            now[0] += 50  # the process is frozen right after the lease has answered
            return 7.0

    monkeypatch.setattr(supervise, "clock", SimpleNamespace(monotonic=lambda: now[0]))
    sent = []
    supervision = supervise._Supervision(
        Lease(), "", SimpleNamespace(send=sent.append), None, print
    )
    supervision.send_deadline()
    assert sent == [b"deadline 107.0"]


def test_timeline_has_room_for_an_outage_of_half_a_ttl():
    # All values are fractions of the TTL. The renewal after the outage must reach the watchdog
    # before it sends SIGTERM.
    retry = 1 / 20
    renewed = supervise.RENEWAL_INTERVAL + 0.5 + retry + supervise._DEADLINE_INTERVAL
    assert renewed < 1 - MARGIN - watchdog.MARGIN - watchdog.NOTICE
