"""The parent's side of the watchdog: start it, send it the lease's deadline, collect its reports.

This module also forwards signals to the command, and kills the remaining processes if the watchdog
itself is killed. It must not depend on stores, settings, or how the job was begun. watchdog.py
describes the messages.

The watchdog is a child process that runs the command and stops it before the lease's deadline: the
time at which the job counts as lost unless the session has been renewed.
"""

from __future__ import annotations

import logging
import os
import selectors
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from types import FrameType
from typing import NamedTuple

from distjob._util import clock
from distjob.cli.run import watchdog
from distjob.errors import LeaseLost
from distjob.rules.messages import owner_name
from distjob.sync.lease import AsyncJobLease, Lease, Leases

log = logging.getLogger("distjob")

FORWARDED_SIGNALS = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGUSR1,
    signal.SIGUSR2,
)
_LEASE_EVENT = 0
"""Written to the wakeup socket in place of a signal number when the lease is lost or aborted."""
RENEWAL_INTERVAL = 0.1
"""The interval between session renewals, as a fraction of the TTL.

The watchdog stops the command 0.7 TTL after the last renewal. That leaves room for an outage of
half a TTL: the outage begins within 0.1 TTL of a renewal, the retry follows within 0.05 TTL of its
end, and the watchdog gets the new deadline within `_DEADLINE_INTERVAL`.
"""
_DEADLINE_INTERVAL = 0.025
"""The interval between deadline messages to the watchdog, as a fraction of the TTL."""


class Outcome(NamedTuple):
    """How the command ended."""

    status: int | None = None
    """The wait status, or None if the command did not run or its exit was not observed."""
    exec_errno: int = 0
    """The errno if exec failed, else 0."""
    not_started: bool = False
    """The command was not started, because the lease was about to expire."""
    lease_lost: bool = False
    """The command was stopped because the lease was lost or could not be renewed."""
    timed_out: bool = False
    """The command was stopped because it reached the limit of ``--hold``."""
    aborted: bool = False
    """The command was stopped because of a request to abort the job."""
    signalled: bool = False
    """A signal, such as SIGTERM or that of Ctrl-C, has asked the command to stop."""
    background_stopped: bool = False
    """The command's background processes were stopped after a signal."""
    unfinished: bool = False
    """A stop came after the command's exit, and reached only its background processes."""
    overdue: bool = False
    """The command could not be stopped before the lease's local deadline."""
    watchdog_killed: bool = False
    """The watchdog was killed, and the command with it."""


def supervise(
    lease: Lease | Leases,
    ttl: float,
    command: Sequence[str],
    environment: Mapping[str, str],
    report: Callable[[str], None],
    *,
    name: str,
    policy: watchdog.Policy,
    descriptors: Sequence[int],
    abortable: Sequence[AsyncJobLease],
) -> Outcome:
    """Run ``command`` for as long as ``lease`` is held, and wait for all of its processes.

    Must be called from the main thread, because it installs signal handlers.

    Args:
        lease: The lease, or the leases on several VMs.
        ttl: The TTL of the lease's session, in seconds.
        command: The program and its arguments.
        environment: The command's environment variables.
        report: Prints a message for the user.
        name: Describes the lease in messages.
        policy: When and how to stop the command.
        descriptors: Open files that the command inherits.
        abortable: The leases whose abort request stops the command.

    Raises:
        OSError: The watchdog process cannot be started.
    """
    control, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with control, _signal_wakeup_sockets() as (wakeup_reader, wakeup_writer):
        control.settimeout(0)
        watchdog.become_subreaper()  # to inherit the command's processes if the watchdog is killed
        supervision = _Supervision(lease, name, control, wakeup_reader, report)
        supervision.send_deadline()  # the command must never run without a deadline
        # These callbacks may run after the socket is closed. That is safe: a closed socket object
        # raises OSError, whereas a raw descriptor number could have been reused.
        lease.on_lost(lambda: _wake(wakeup_writer))
        for async_lease in abortable:
            with suppress(LeaseLost):  # already lost: the deadline stops the command anyway
                async_lease.on_abort(lambda _: _wake(wakeup_writer))
        with child_end:
            process = subprocess.Popen(  # noqa: S603  the user's own command
                [
                    sys.executable,
                    "-I",
                    "-S",
                    watchdog.__file__,
                    str(child_end.fileno()),
                    repr(ttl),
                    str(os.getpgrp()),
                    *map(repr, policy),
                    *command,
                ],
                pass_fds=(child_end.fileno(), *descriptors),
                env=environment,
                process_group=0,  # signals to this process's group must not reach the watchdog
            )
        with process:
            supervision.watch(_DEADLINE_INTERVAL * ttl, abortable)
        outcome = supervision.outcome
        # A watchdog that exits without reporting any result must have been killed.
        if outcome.status is None and not outcome.exec_errno and not outcome.not_started:
            watchdog.kill_descendants()
            return outcome._replace(watchdog_killed=True)
        return outcome


class _Supervision:
    """Exchanges messages with a running watchdog, and records them in `outcome`."""

    def __init__(
        self,
        lease: Lease | Leases,
        name: str,
        control: socket.socket,
        wakeup_reader: socket.socket,
        report: Callable[[str], None],
    ) -> None:
        self.outcome = Outcome()
        self._abort_message = ""
        """The request to abort, as a message for the user; empty if there is none."""
        self._lease = lease
        self._name = name
        self._control = control
        self._wakeup_reader = wakeup_reader
        self._report = report

    def watch(self, interval: float, abortable: Sequence[AsyncJobLease]) -> None:
        """Exchange messages until the watchdog exits, which closes its end of the socket."""
        with selectors.DefaultSelector() as selector:
            selector.register(self._control, selectors.EVENT_READ, self.receive)
            selector.register(self._wakeup_reader, selectors.EVENT_READ, self.forward_signals)
            running = True
            while running:
                self.send_deadline()
                self.forward_abort(abortable)
                for key, _ in selector.select(interval):
                    running = key.data() and running

    def send_deadline(self) -> None:
        """Send the lease's current deadline to the watchdog."""
        # Read the clock first: a pause between the two readings then makes the deadline earlier,
        # never later.
        deadline = clock.monotonic() + self._lease.remaining
        self.send_message(f"deadline {deadline!r}")

    def forward_abort(self, leases: Sequence[AsyncJobLease]) -> None:
        """Send an abort request to the watchdog, on every call until the watchdog confirms it."""
        for lease in leases:
            if (request := lease.abort_requested) and not self.outcome.aborted:
                requester, reason = owner_name(request.by), request.reason or "no reason given"
                self._abort_message = (
                    f"VM {lease.vm!r}: {requester} has asked {lease.job} to abort ({reason})"
                )
                # Every message has a number; 0 is a placeholder.
                self.send_message("abort 0")

    def forward_signals(self) -> bool:
        """Forward the received signals to the watchdog. Always return True (keep running)."""
        for number in self._wakeup_reader.recv(4096):
            if number == signal.SIGCONT:
                self.send_message("resume 0")
            elif number in FORWARDED_SIGNALS:
                self.send_message(f"signal {number}")
        return True

    def receive(self) -> bool:
        """Handle one message from the watchdog. Return False when it has closed the socket."""
        try:
            kind, _, value = self._control.recv(64).decode().partition(" ")
        except ConnectionResetError:
            # The watchdog exited with unread messages. Its own messages can still be read.
            return True
        number = int(value or 0)
        match kind:
            case "":
                return False
            case "exited":
                self.outcome = self.outcome._replace(status=number)
            case "failed":
                self.outcome = self.outcome._replace(exec_errno=number)
            case "late":
                self.outcome = self.outcome._replace(not_started=True)
            case "overdue" | "unfinished" | "signalled":
                self.outcome = self.outcome._replace(**{kind: True})
            case "hold":
                self.outcome = self.outcome._replace(timed_out=True)
                self._report("the command has reached the --hold limit: stopping it")
            case "lease":
                self.outcome = self.outcome._replace(lease_lost=True)
                state = "is lost" if self._lease.lost else "was not renewed in time"
                self._report(f"{self._name} {state}: stopping the command")
            case "abort":
                self.outcome = self.outcome._replace(aborted=True)
                self._report(f"{self._abort_message}: stopping the command")
            case "waiting":
                log.warning(
                    "the command has exited; holding the job until its %s background processes"
                    " exit. To start a daemon, use --leave-running",
                    number,
                )
            case "left":
                self.outcome = self.outcome._replace(background_stopped=True)
                self._report(f"stopping the command's {number} background processes")
        return True

    def send_message(self, text: str) -> None:
        """Send a message to the watchdog without blocking."""
        # Sending fails if the watchdog has exited, or is frozen with a full buffer. That is
        # harmless: the deadline is sent again, and the last one received stays in force.
        with suppress(OSError):
            self._control.send(text.encode())


@contextmanager
def _signal_wakeup_sockets() -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield a (reader, writer) socket pair that receives each signal's number as one byte.

    Signals that were ignored when the process started stay ignored.

    A signal that had its default action keeps a handler that does nothing after the block.
    Otherwise a late SIGUSR1 would kill this process before it has ended the job. Python also prints
    a traceback if a handler is removed while another thread is still receiving its signal.
    """
    wakeup_reader, wakeup_writer = socket.socketpair()
    wakeup_reader.settimeout(0)
    wakeup_writer.settimeout(0)
    previous_handlers: dict[
        signal.Signals, Callable[[int, FrameType | None], object] | int | None
    ] = {}
    with wakeup_reader, wakeup_writer:
        previous_fd = signal.set_wakeup_fd(wakeup_writer.fileno(), warn_on_full_buffer=False)
        try:
            for number in (*FORWARDED_SIGNALS, signal.SIGCONT, signal.SIGTSTP):
                if signal.getsignal(number) is not signal.SIG_IGN:
                    previous_handlers[number] = signal.signal(number, _no_op_handler)
            previous_handlers[signal.SIGTTOU] = signal.signal(signal.SIGTTOU, signal.SIG_IGN)
            yield wakeup_reader, wakeup_writer
        finally:
            for number, handler in previous_handlers.items():
                # SIGTTOU was ignored and had no handler, so it is safe to restore.
                if callable(handler) or number == signal.SIGTTOU:
                    signal.signal(number, handler)
            signal.set_wakeup_fd(previous_fd)


def _no_op_handler(_number: int, _frame: FrameType | None) -> None:
    """Do nothing. `signal.set_wakeup_fd` reports only signals that have a handler."""


def _wake(wakeup_writer: socket.socket) -> None:
    with suppress(OSError):
        wakeup_writer.send(bytes((_LEASE_EVENT,)))
