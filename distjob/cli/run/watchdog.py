"""The watchdog process: it runs the command of ``distjob run`` and enforces the lease's deadline.

No process of the command outlives the deadline, even if the parent (``distjob run``) is killed or
frozen, or loses its connection to the store. Linux only.

This file runs as an isolated script (``python -I -S watchdog.py``) and imports only the standard
library, so that it starts in milliseconds. It has one thread, prints nothing and never blocks on
another process, so nothing can delay it. It is a subreaper: orphaned descendants become its
children, so "no children" means that the whole command is gone. Deadlines are readings of
CLOCK_BOOTTIME, as in `distjob._util.clock`.

The parent and the watchdog exchange messages of the form ``KIND NUMBER`` over a socket. The parent
sends ``deadline``, ``signal``, ``resume`` and ``abort``. The watchdog reports why the command did
not start (``late``, ``failed``), why it is being stopped (``lease``, ``hold``, ``abort``, or
``left`` for leftover background processes), that background processes remain (``waiting``), and how
it ended (``signalled``, ``overdue``, ``exited``).

A *broadcast* is a signal that was sent to every process, as systemd does to stop a unit. The
command has received it too, so the parent's copy is not forwarded. `Witness` detects broadcasts.

The TTL is the time after its last renewal at which the parent's session in the store expires. The
lease is the parent's right to its job; the deadline is when it ends unless the session is renewed.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import re
import select
import signal
import socket
import sys
import time
from collections.abc import Container, MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, NoReturn

GRACE = 0.2
"""The default time between SIGTERM and SIGKILL, in TTLs. The lease's deadline can shorten it."""
NOTICE = 0.1
"""The time between SIGTERM and SIGKILL when the lease is not renewed, in TTLs."""
MARGIN = 0.1
"""The time from SIGKILL to the local deadline, in TTLs. The session expires 0.1 TTL later."""

_CLOCK_BOOTTIME = 7
_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_PR_SET_CHILD_SUBREAPER = 36
_SURVIVED_SIGNALS = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGTSTP,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGALRM,
    signal.SIGCHLD,
)
"""Signals that must not end or stop the watchdog when sent to a whole cgroup or Unix session."""
_RESET_SIGNALS = (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGTTOU)
"""Signals that Python or the watchdog ignores. The command gets their default action."""
_TERMINATING_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
_RESCAN_INTERVAL = 0.02
"""Seconds between rounds of SIGKILL. One round can miss a process that has just been forked."""
_REPORT_DELAY = 1.0
"""Seconds for which the watchdog waits for background processes before it reports them."""
_FORWARD_DELAY = 0.2
"""Seconds for which a signal from the parent waits for a broadcast to reach the witness."""
_BROADCAST_WINDOW = 1.0
"""Seconds after a broadcast in which the same signal from the parent is taken to be part of it."""
_NEVER = float("inf")


class Policy(NamedTuple):
    """The user's options for stopping the command. The lease's deadline overrides all of them."""

    hold: float = _NEVER
    """Seconds after which the command is stopped."""
    kill_after: float = 0.0
    """Seconds between SIGTERM and SIGKILL. 0 means `GRACE`, and no SIGKILL after an abort."""
    leave_running: bool = False
    """Do not wait for the processes that remain when the command exits by itself."""


def now() -> float:
    """Return the current time on the same clock as `distjob._util.clock.monotonic`."""
    return time.clock_gettime(_CLOCK_BOOTTIME)


def restore_locale(environment: MutableMapping[str, str]) -> None:
    """Undo the ``LC_CTYPE`` that Python sets when it starts in the C locale (PEP 538)."""
    environment.pop("LC_CTYPE", None)
    for entry in Path("/proc/self/environ").read_bytes().split(b"\0"):
        name, _, value = os.fsdecode(entry).partition("=")
        if name == "LC_CTYPE":
            environment[name] = value


def become_subreaper() -> None:
    """From now on, orphaned descendants become children of this process. Raises OSError."""
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)


class Witness:
    """An idle child of the watchdog that blocks all signals, so that they remain pending.

    The watchdog's own signals do not show a broadcast: ``pkill -f distjob`` reaches the watchdog
    and its parent, but not the command. The witness has a name that such patterns do not match.
    """

    NAME = b"signal-witness"

    def __init__(self) -> None:
        self.pid = 0
        """The id of the process, or 0 if there is none."""

    def start(self, group: int = 0) -> None:
        """Fork the process, and move it to the process group ``group`` if that is given."""
        parent = os.getpid()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        with suppress(OSError):  # at the limit of processes, every signal is forwarded
            self.pid = os.fork()
            if self.pid == 0:
                self._idle(parent)
            if group:
                os.setpgid(self.pid, group)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _idle(self, parent: int) -> NoReturn:
        try:
            _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            name = ctypes.create_string_buffer(self.NAME)
            _prctl(_PR_SET_NAME, ctypes.addressof(name))
            # Overwrite the command line. Its bounds are the fields 48 and 49 of proc_pid_stat(5).
            fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
            start, end = map(int, fields[45:47])
            ctypes.memmove(start, self.NAME.ljust(end - start, b"\0"), end - start)
            for descriptor in Path("/proc/self/fd").iterdir():
                with suppress(OSError):  # the descriptor of the listing itself
                    os.close(int(descriptor.name))
            while os.getppid() == parent:
                signal.pause()
        finally:
            os._exit(0)

    def stop(self) -> None:
        """Kill and reap the process."""
        if self.pid:
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)
            self.pid = 0

    def signals(self) -> list[int]:
        """Return the signals that the process has received."""
        status = Path(f"/proc/{self.pid}/status").read_bytes() if self.pid else b""
        pending = re.search(rb"ShdPnd:\s*(\w+)", status)
        mask = int(pending[1], 16) if pending else 0
        return [int(number) for number in _SURVIVED_SIGNALS if mask >> (number - 1) & 1]

    def take_signals(self) -> list[int]:
        """Return the signals that the process has received since the last call."""
        if numbers := self.signals():  # only a new process has no pending signals
            self.stop()
            self.start()
        return numbers


_witness = Witness()
_terminal_witness = Witness()
"""Joins the command's process group when that has the terminal. No other group sees Ctrl-C then."""


def descendants() -> list[int]:
    """Return the ids of all processes that descend from this one, except for the witnesses."""
    children: dict[int, list[int]] = {}
    for folder in Path("/proc").iterdir():
        if folder.name.isdigit():
            with suppress(OSError):  # the process has exited
                # The format is "pid (comm) state ppid ...", and comm may contain any character.
                parent = int((folder / "stat").read_bytes().rpartition(b")")[2].split()[1])
                children.setdefault(parent, []).append(int(folder.name))
    pids = [os.getpid()]
    for pid in pids:
        pids += children.get(pid, [])
    return [pid for pid in pids[1:] if pid not in (_witness.pid, _terminal_witness.pid)]


def signal_descendants(number: int, skip: Container[int] = ()) -> int:
    """Send a signal to all descendants but those in ``skip``. Return the number of descendants."""
    pids = descendants()
    for pid in pids:
        with suppress(OSError):  # already exited, or permission denied
            os.kill(pid, 0 if pid in skip else number)
    return len(pids)


def kill_descendants() -> None:
    """Kill and reap all descendants until none is left. The caller must be a subreaper."""
    with suppress(ChildProcessError):
        while True:
            signal_descendants(signal.SIGKILL)
            if os.waitpid(-1, os.WNOHANG) == (0, 0):
                time.sleep(_RESCAN_INTERVAL)


def wait_readable(descriptors: list[int], timeout: float) -> set[int]:
    """Wait up to ``timeout`` seconds, and return the descriptors that are readable or at EOF."""
    # select() rejects descriptors above 1023, which occur if many open files are inherited.
    poll = select.poll()
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return {descriptor for descriptor, _ in poll.poll(timeout * 1000)}


class Watchdog:
    """Runs one command and stops it before the deadline.

    ``control`` is the socket to the parent, and ``parent_group`` is the parent's process group.
    """

    def __init__(
        self, control: socket.socket, ttl: float, parent_group: int, policy: Policy
    ) -> None:
        self.control = control
        self.policy = policy
        self.grace = policy.kill_after or GRACE * ttl
        self.notice, self.margin, self.poll_interval = NOTICE * ttl, MARGIN * ttl, ttl / 20
        self.parent_group = parent_group
        # 0 until the parent sends a deadline, so that the command cannot start without one.
        self.deadline = 0.0
        self.kill_at = _NEVER
        self.reasons: set[str] = set()
        """Why the command is being stopped; empty while it may run."""
        self.exited_first = False
        """The command has exited before any stop, and has left work to background processes."""
        self.interrupted = False
        """Whether the parent has forwarded a signal that requests termination."""
        self.was_signalled = False
        """Whether a signal that requests termination has come before the command's exit."""
        self.to_forward: list[tuple[float, int]] = []
        """The signals from the parent, each with the time at which it is due, oldest first."""
        self.broadcast_at: dict[int, float] = {}
        """When each signal was last broadcast."""
        self.terminated: set[int] = set()
        """The processes that have received a broadcast or forwarded SIGTERM."""
        self.child = 0
        self.status: int | None = None
        """The command's wait status, when it has ended."""
        self.report_at = _NEVER
        """When to report that the watchdog is waiting for background processes."""
        self.marker = -1
        """A pipe that reaches EOF when all of the command's processes have closed the write end."""
        self.parent_alive = True
        self.has_terminal = False
        self.terminal = -1
        with suppress(OSError):  # there is no controlling terminal
            self.terminal = os.open("/dev/tty", os.O_RDWR | os.O_NONBLOCK)
        self.signals, wakeup = os.pipe()
        os.set_blocking(self.signals, False)
        os.set_blocking(wakeup, False)
        signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        for number in _SURVIVED_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN or number == signal.SIGCHLD:
                signal.signal(number, _no_op_handler)
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # or tcsetpgrp would stop the watchdog

    @property
    def stop_at(self) -> float:
        """The time at which the command gets SIGTERM, unless the lease is renewed first."""
        return self.deadline - self.margin - self.notice

    def run(self, command: list[str]) -> None:
        """Run the command, and return when its processes are gone or may be left running."""
        self.receive(self.poll_interval)
        if now() >= self.stop_at or not self.parent_alive:
            self.report("late", 0)
            return
        _witness.start()  # before the command, so that a broadcast reaches the witness first
        if self.start(command):
            _witness.take_signals()  # an earlier broadcast has not reached the command
            self.watch_terminal()
            self.watch()
        _witness.stop()
        if self.status is not None:
            if self.was_signalled:
                self.report("signalled", 0)
            if self.reasons and now() >= self.deadline:
                self.report("overdue", 0)
            self.report("exited", self.status)

    def start(self, command: list[str]) -> bool:
        """Fork and execute the command. If exec fails, report the errno and return False."""
        errno_reader, errno_writer = os.pipe()
        self.marker, writer = os.pipe()
        inherited = fcntl.fcntl(writer, fcntl.F_DUPFD, 10)  # shell scripts use descriptors 0 to 9
        os.close(writer)
        all_signals = signal.valid_signals()
        # Block signals so that none is lost around the fork.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, all_signals)
        # In a pipeline, the other programs may need the terminal. The command then gets it only on
        # demand; see `handle_stopped`.
        with suppress(OSError):  # another session's terminal
            self.has_terminal = os.isatty(1) and os.tcgetpgrp(0) == self.parent_group
        parent = os.getpid()
        self.child = os.fork()
        if self.child == 0:
            self.exec_command(command, errno_writer, mask, parent)
        with suppress(OSError):  # the child does the same, because either process may run first
            os.setpgid(self.child, self.child)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(errno_writer)
        os.close(inherited)
        wait_readable([errno_reader], max(0.0, self.stop_at - now()))
        os.set_blocking(errno_reader, False)
        try:
            exec_errno = os.read(errno_reader, 16)
        except BlockingIOError:  # exec hangs, on a dead file server for example
            exec_errno = b""
        os.close(errno_reader)
        if exec_errno:
            os.waitpid(self.child, 0)
            self.give_back_terminal()
            self.report("failed", int(exec_errno))
            return False
        return True

    def exec_command(
        self, command: list[str], errno_writer: int, mask: set[signal.Signals | int], parent: int
    ) -> NoReturn:
        """Execute the command in the forked child. On failure, write the errno to the pipe."""
        try:
            os.setpgid(0, 0)
            _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.getppid() == parent:  # otherwise the watchdog died before prctl took effect
                signal.set_wakeup_fd(-1)
                if self.has_terminal:
                    self.take_terminal(os.getpid())
                for number in signal.valid_signals():
                    if number in _RESET_SIGNALS or signal.getsignal(number) is _no_op_handler:
                        signal.signal(number, signal.SIG_DFL)
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
                _execvp(command)
        except OSError as error:
            os.write(errno_writer, b"%d" % (error.errno or 0))
        finally:
            os._exit(127)

    def watch(self) -> None:
        """Enforce the deadline and the policy until no process is left to wait for."""
        hold_until = now() + self.policy.hold
        while self.reap():
            current = now()
            self.note_broadcasts(current)  # after `reap`: a broadcast may have ended the command
            forward_at = self.forward_signals(current)
            if not self.parent_alive or current >= self.stop_at:
                self.stop("lease", self.grace)
            elif current >= hold_until:
                self.stop("hold", self.grace)
            elif self.status is not None and not self.await_background(self.status):
                return
            kill_time = min(self.kill_at, self.deadline - self.margin)
            if current >= kill_time:
                signal_descendants(signal.SIGKILL)
                self.receive(_RESCAN_INTERVAL)
            else:
                deadlines = (kill_time, self.stop_at, hold_until, self.report_at, forward_at)
                # Sleep in short intervals, because poll's timeout does not advance while the host
                # is suspended.
                self.receive(
                    min(self.poll_interval, *(at - current for at in deadlines if at > current))
                )

    def note_broadcasts(self, current: float) -> None:
        """Record the broadcasts since the last call."""
        numbers = _witness.take_signals()
        self.broadcast_at |= dict.fromkeys(numbers, current)
        if signal.SIGTERM in numbers:
            self.terminated.update(descendants())

    def forward_signals(self, current: float) -> float:
        """Forward the signals that are due, except broadcasts. Return when the next one is due."""
        while self.to_forward and self.to_forward[0][0] <= current:
            due, number = self.to_forward.pop(0)
            if self.broadcast_at.get(number, -_NEVER) < due - _FORWARD_DELAY - _BROADCAST_WINDOW:
                for pid in descendants() if number == signal.SIGTERM else ():
                    with suppress(OSError):  # the process has exited
                        if self.status is None and os.getpgid(pid) == self.child:
                            self.terminated.add(pid)
                self.signal_group(number)
            if number in (signal.SIGTERM, signal.SIGHUP):
                self.signal_group(signal.SIGCONT)  # a stopped process would not handle the signal
        return self.to_forward[0][0] if self.to_forward else _NEVER

    def await_background(self, status: int) -> bool:
        """Handle the processes that remain after the command; return False to leave them running.

        They are part of the command's work, so by default the job is held until they have exited.
        """
        if self.interrupted or (os.WIFSIGNALED(status) and not self.reasons):
            self.stop("left", self.grace)
            return True
        if not self.reasons:
            if self.policy.leave_running or self.only_daemons_remain():
                return False
            self.exited_first = True
        if now() >= self.report_at:
            self.report_at = _NEVER
            # Signal 0 is not delivered; the call only counts the processes.
            self.report("waiting", signal_descendants(0))
        return True

    def only_daemons_remain(self) -> bool:
        """Return whether all remaining processes have closed the marker and called setsid.

        Helpers such as ssh's ControlPersist master do both. They do not keep the job held,
        just as they would not keep the lock of flock(1).
        """
        if not wait_readable([self.marker], 0):
            return False
        try:
            return all(os.getsid(pid) != os.getsid(0) for pid in descendants())
        except OSError:  # a process has ended, and may have left a new child; check again later
            return False

    def stop(self, reason: str, grace: float) -> None:
        """Send SIGTERM once, and SIGKILL within ``grace`` seconds. A renewal does not undo this."""
        if reason in self.reasons:
            return
        # If SIGTERM was already sent for another reason, signal 0 only counts the processes.
        # Background processes that are already cleaning up after a SIGTERM get no second one.
        skip = self.terminated if reason == "left" else ()
        count = signal_descendants(0 if self.reasons else signal.SIGTERM, skip)
        signal_descendants(signal.SIGCONT)
        self.reasons.add(reason)
        self.kill_at = min(self.kill_at, now() + grace)
        self.report(reason, count)
        if self.exited_first:
            self.report("unfinished", 0)

    def reap(self) -> bool:
        """Handle children that have exited or stopped. Return False when no child is left."""
        with suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
                if pid == 0:
                    if self.status is None or not _witness.pid or descendants():
                        return True
                    _witness.stop()  # unlike the scan, the next waitpid cannot miss a process
                elif os.WIFSTOPPED(status):
                    self.handle_stopped(pid, os.WSTOPSIG(status))
                elif pid == _witness.pid:
                    _witness.pid = 0
                elif pid == _terminal_witness.pid:
                    _terminal_witness.pid = 0
                elif pid == self.child:
                    self.status = status
                    seen = {*self.broadcast_at, *_witness.signals(), *_terminal_witness.signals()}
                    self.was_signalled = self.interrupted or not seen.isdisjoint(
                        _TERMINATING_SIGNALS
                    )
                    _terminal_witness.stop()
                    self.report_at = now() + _REPORT_DELAY
                    self.give_back_terminal()  # from now on, Ctrl-C must reach the parent
        return False

    def handle_stopped(self, pid: int, number: int) -> None:
        """Handle a child that job control has stopped.

        Ctrl-Z is undone, because a stopped command would block the VM. A command that needs the
        terminal gets it if the parent is in the foreground.
        """
        if number == signal.SIGTSTP:
            self.signal_group(signal.SIGCONT)
        elif number in (signal.SIGTTIN, signal.SIGTTOU) and pid == self.child:
            self.resume()

    def resume(self) -> None:
        """Give the command the terminal and continue it, if the parent is in the foreground."""
        if self.status is None and self.take_terminal(self.child):
            self.watch_terminal()
            self.signal_group(signal.SIGCONT)

    def watch_terminal(self) -> None:
        """Start to notice Ctrl-C, if the command has the terminal."""
        if self.has_terminal and not _terminal_witness.pid:
            _terminal_witness.start(self.child)

    def signal_group(self, number: int) -> None:
        """Send a signal to the command's process group while the command is running."""
        if self.status is None:  # after the command's exit, its id may be reused
            with suppress(OSError):
                os.killpg(self.child, number)

    def take_terminal(self, group: int) -> bool:
        """Move ``group`` to the foreground, unless a group other than the parent's is there."""
        with suppress(OSError):
            if os.tcgetpgrp(self.terminal) in (self.parent_group, group):
                os.tcsetpgrp(self.terminal, group)
                self.has_terminal = True
                return True
        return False

    def give_back_terminal(self) -> None:
        """Return the terminal to the parent's process group."""
        with suppress(OSError):  # the shell may have taken the terminal when the parent died
            if self.has_terminal and (
                self.parent_alive or os.tcgetpgrp(self.terminal) == self.child
            ):
                os.tcsetpgrp(self.terminal, self.parent_group)
        self.has_terminal = False

    def receive(self, timeout: float) -> None:
        """Wait up to ``timeout`` seconds for a signal or a message, and handle the message."""
        sources = [self.signals, *([self.control.fileno()] if self.parent_alive else [])]
        readable = wait_readable(sources, timeout)
        if self.signals in readable:
            os.read(self.signals, 4096)
        if self.control.fileno() not in readable:
            return
        try:
            kind, _, value = self.control.recv(64).decode().partition(" ")
        except OSError:
            kind = value = ""
        match kind:
            case "deadline":
                self.deadline = float(value)
            case "abort":
                self.stop("abort", self.policy.kill_after or _NEVER)
            case "signal":
                self.interrupted |= int(value) in _TERMINATING_SIGNALS
                self.to_forward.append((now() + _FORWARD_DELAY, int(value)))
            case "resume":
                self.resume()
            case _:
                # An empty message: the parent's end of the socket is closed.
                self.parent_alive = False

    def report(self, kind: str, number: int) -> None:
        """Send a message to the parent without blocking."""
        with suppress(OSError):  # the parent is dead, or frozen with a full buffer
            self.control.send(b"%s %d" % (kind.encode(), number), socket.MSG_DONTWAIT)


def _no_op_handler(_number: int, _frame: object) -> None:
    """Do nothing. Unlike SIG_IGN, a handler wakes `poll` and is not inherited through exec."""


def _execvp(command: list[str]) -> NoReturn:
    """Execute ``command`` as flock and timeout do. `os.execvp` refuses a script without ``#!``."""
    argv = (ctypes.c_char_p * (len(command) + 1))(*map(os.fsencode, command))
    ctypes.CDLL(None, use_errno=True).execvp(argv[0], argv)
    raise OSError(ctypes.get_errno(), command[0])


def _prctl(option: int, value: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(option, *(ctypes.c_ulong(n) for n in (value, 0, 0, 0))) != 0:
        raise OSError(ctypes.get_errno(), f"prctl({option})")


def main(arguments: list[str]) -> None:
    """Run ``watchdog.py CONTROL-FD TTL PARENT-GROUP HOLD KILL-AFTER LEAVE-RUNNING COMMAND...``."""
    descriptor, ttl, parent_group, hold, kill_after, leave_running, *command = arguments
    policy = Policy(float(hold), float(kill_after), leave_running == "True")
    restore_locale(os.environ)
    control = socket.socket(fileno=int(descriptor))
    control.set_inheritable(False)
    become_subreaper()
    _prctl(_PR_SET_PDEATHSIG, signal.SIGCONT)  # wake a frozen watchdog when the parent dies
    Watchdog(control, float(ttl), int(parent_group), policy).run(command)


if __name__ == "__main__":
    main(sys.argv[1:])
