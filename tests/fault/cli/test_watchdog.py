"""The deadline code of `distjob run`: the real warden, with the test in the place of `run`.

The TTL is so long that no timer can expire during a test. Only a message moves the deadline.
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

from distjob import clock
from distjob.cli.run import supervise, watchdog
from distjob.protocol.state import MARGIN

TTL = 10_000.0
PATIENCE = 20.0
STUBBORN = """
import signal
signal.signal(signal.SIGTERM, lambda *_: print("SIGTERM", flush=True))
print("ready", flush=True)
while True:
    print(input(), flush=True)
"""
SUSPENDABLE = """
import os, runpy, sys, time
marker, script = sys.argv.pop(1), sys.argv.pop(1)
read = time.clock_gettime
time.clock_gettime = lambda c: read(c) + 1e6 * (c == time.CLOCK_BOOTTIME and os.path.exists(marker))
runpy.run_path(script, run_name="__main__")
"""


class Watched:
    """A warden whose command echoes its input and survives SIGTERM."""

    def __init__(self, stack, remaining, ttl, policy, through):
        self.control, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self.control.settimeout(PATIENCE)
        self.renew(remaining)
        own = [watchdog.__file__, str(theirs.fileno()), str(ttl), "0", *map(repr, policy)]
        with theirs:
            self.process = subprocess.Popen(
                [sys.executable, "-IS", *through, *own, sys.executable, "-ISc", STUBBORN],
                pass_fds=[theirs.fileno()],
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

    def reports(self):
        return self.control.recv(64).decode()

    def prints(self):
        return self.process.stdout.readline().strip()

    def assert_command_lives(self):
        self.process.stdin.write("alive\n")
        assert self.prints() == "alive"


@pytest.fixture
def watch():
    with ExitStack() as stack:

        def watch(remaining=0.9 * TTL, ttl=TTL, through=(), starts=True, **policy):
            watched = Watched(stack, remaining, ttl, watchdog.Policy(**policy), through)
            assert watched.prints() == ("ready" if starts else "")
            return watched

        yield watch


KILLED = f"exited {signal.SIGKILL:d}"


@pytest.mark.parametrize("policy", [{}, {"kill_after": TTL}], ids=["default", "kill-after"])
def test_sigkill_precedes_the_deadline_even_if_the_grace_period_is_not_over(watch, policy):
    watched = watch(**policy)
    watched.renew(0.099 * TTL)
    assert [watched.reports(), watched.reports()] == ["lease 1", KILLED]


def test_sigterm_precedes_sigkill_by_a_tenth_of_the_ttl(watch):
    watched = watch()
    watched.renew(0.199 * TTL)
    assert (watched.reports(), watched.prints()) == ("lease 1", "SIGTERM")
    watched.assert_command_lives()


def test_command_is_not_stopped_while_a_fifth_of_the_ttl_remains(watch):
    watched = watch(0.21 * TTL)
    watched.control.send(b"signal %d" % signal.SIGUSR1)
    assert watched.reports() == f"exited {signal.SIGUSR1:d}"


def test_command_is_not_started_when_it_would_have_to_stop(watch):
    assert watch(0.199 * TTL, starts=False).reports() == "late 0"


def test_kill_after_the_deadline_is_reported_as_overdue(watch):
    watched = watch()
    watched.renew(0)
    assert [watched.reports() for _ in range(3)] == ["lease 1", "overdue 0", KILLED]


def test_renewal_does_not_cancel_the_sigkill(watch):
    watched = watch(kill_after=0.3)
    watched.renew(0.199 * TTL)
    watched.renew(0.9 * TTL)
    assert [watched.reports(), watched.reports()] == ["lease 1", KILLED]


def test_command_is_stopped_when_run_dies(watch):
    watched = watch(kill_after=0.01)
    watched.control.close()
    assert watched.process.wait(PATIENCE) == 0


def test_abort_sends_only_sigterm_until_the_deadline_is_near(watch):
    watched = watch(ttl=0.1)
    watched.control.send(b"abort 0")
    assert (watched.reports(), watched.prints()) == ("abort 1", "SIGTERM")
    watched.control.settimeout(0.3)  # many times the default grace period
    with pytest.raises(TimeoutError):
        watched.reports()
    watched.control.settimeout(PATIENCE)
    watched.renew(0)
    assert [watched.reports() for _ in range(3)] == ["lease 1", "overdue 0", KILLED]


def test_abort_does_not_postpone_a_pending_sigkill(watch):
    watched = watch(ttl=2)
    watched.renew(0.3 + 0.1)
    watched.renew(TTL)
    watched.control.send(b"abort 0")
    assert KILLED in iter(watched.reports, "")


def test_time_in_suspend_counts_towards_the_deadline(watch, tmp_path: Path):
    marker = tmp_path / "resumed"
    watched = watch(ttl=1, through=("-c", SUSPENDABLE, str(marker)))
    watched.assert_command_lives()
    time.sleep(0.1)
    marker.touch()
    assert watched.reports() == "lease 1"


def test_pause_while_run_computes_the_deadline_does_not_extend_it(monkeypatch):
    now = [100.0]

    class Lease:
        @property
        def remaining(self):
            now[0] += 50  # the process is frozen right after the lease has answered
            return 7.0

    monkeypatch.setattr(supervise, "clock", SimpleNamespace(monotonic=lambda: now[0]))
    sent = []
    supervise._Supervision(Lease(), "", SimpleNamespace(send=sent.append), None, print).renew()
    assert sent == [b"deadline 107.0"]


def test_timeline_has_room_for_an_outage_of_half_a_ttl():
    retry = 1 / 20
    renewed = supervise.RENEWAL + 0.5 + retry + supervise._UPDATE
    assert renewed < 1 - MARGIN - watchdog.MARGIN - watchdog.NOTICE
