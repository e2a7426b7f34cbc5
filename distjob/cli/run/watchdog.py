"""The warden: stands between ``distjob run`` and its command, and lets no process of it live on
past the job's deadline: not when run is killed or stopped, nor when its store is cut off.

Run by its path, isolated (``python -I -S warden.py``): standard library only and nothing of
distjob, so that it starts in milliseconds. It has one thread, writes nothing and waits for nobody,
so that nothing can hold it up. Deadlines are readings of CLOCK_BOOTTIME, as `distjob.clock` has
them. A subreaper: whatever the command leaves behind becomes the warden's child, so that "no
children" means "nothing is left". Linux only.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import select
import signal
import socket
import sys
import time
from collections.abc import MutableMapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, NoReturn

GRACE = 0.2
"""The default time between SIGTERM and SIGKILL, in TTLs. The lease's deadline can shorten it."""
NOTICE = 0.1
"""Between SIGTERM and SIGKILL while the lease is not renewed, in TTLs."""
MARGIN = 0.1
"""Between SIGKILL and the local deadline, in TTLs; the store's is another 0.1 later."""

_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
_UNDISTURBED = (
    *(signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGTSTP),
    *(signal.SIGUSR1, signal.SIGUSR2, signal.SIGALRM, signal.SIGCHLD),
)
"""What whole cgroups and sessions are sent must not end or stop the one who watches."""
_BORN_IGNORING = (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGTTOU)
_TERMINATING = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
_RESCAN = 0.02
_QUIET = 1.0
"""Seconds for which the warden waits for background processes before it reports them."""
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
    """The clock of `distjob.clock.monotonic`."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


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


def descendants() -> list[int]:
    """Return the ids of all processes that descend from this one."""
    children: dict[int, list[int]] = {}
    for folder in Path("/proc").iterdir():
        if folder.name.isdigit():
            with suppress(OSError):  # it has ended
                # "pid (comm) state ppid ...": comm may hold anything
                parent = int((folder / "stat").read_bytes().rpartition(b")")[2].split()[1])
                children.setdefault(parent, []).append(int(folder.name))
    found = [os.getpid()]
    for pid in found:
        found += children.get(pid, [])
    return found[1:]


def signal_descendants(number: int) -> int:
    """Send a signal to all processes that descend from this one; returns to how many."""
    found = descendants()
    for pid in found:
        with suppress(OSError):  # ended meanwhile, or not ours to signal
            os.kill(pid, number)
    return len(found)


def kill_descendants() -> None:
    """Kill and reap until nothing is left; for whoever has become a subreaper."""
    with suppress(ChildProcessError):
        while True:
            signal_descendants(signal.SIGKILL)
            if os.waitpid(-1, os.WNOHANG) == (0, 0):
                time.sleep(_RESCAN)


def ready(descriptors: list[int], timeout: float) -> set[int]:
    """Which of them can be read, or have ended; waits for one, ``timeout`` seconds at most."""
    poll = select.poll()  # select itself refuses numbers above 1023, which run may be born with
    for descriptor in descriptors:
        poll.register(descriptor, select.POLLIN)
    return {descriptor for descriptor, _ in poll.poll(timeout * 1000)}


class Warden:
    """Watches one command; ``control`` leads to run, whose process group is ``home``."""

    def __init__(self, control: socket.socket, ttl: float, home: int, policy: Policy) -> None:
        self.control = control
        self.policy = policy
        self.grace = policy.kill_after or GRACE * ttl
        self.notice, self.margin, self.pulse = NOTICE * ttl, MARGIN * ttl, ttl / 20
        self.home = home
        self.deadline = 0.0
        self.kill_at = _NEVER
        self.reasons: set[str] = set()
        """Why the command is being stopped; empty while it may run."""
        self.interrupted = False
        """Whether run has passed on a signal that asks for termination."""
        self.child = 0
        self.status: int | None = None
        """The command's wait status, when it has ended."""
        self.report_at = _NEVER
        """When to report that the warden waits for background processes."""
        self.marker = -1
        """A pipe that ends when all of the command's processes have closed their copy of it."""
        self.run_lives = True
        self.has_terminal = False
        self.terminal = -1
        with suppress(OSError):  # there is no controlling terminal
            self.terminal = os.open("/dev/tty", os.O_RDWR | os.O_NONBLOCK)
        self.signals, wakeup = os.pipe()
        os.set_blocking(self.signals, False)
        os.set_blocking(wakeup, False)
        signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
        for number in _UNDISTURBED:
            if signal.getsignal(number) is not signal.SIG_IGN or number == signal.SIGCHLD:
                signal.signal(number, _unmoved)
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # or tcsetpgrp would stop the warden

    @property
    def stop_at(self) -> float:
        """When the command is told to stop unless the lease is renewed."""
        return self.deadline - self.margin - self.notice

    def guard(self, command: list[str]) -> None:
        """Run the command; returns when its processes are gone, or may be left running."""
        self.hear(self.pulse)
        if now() >= self.stop_at or not self.run_lives:
            self.tell("late", 0)
            return
        if self.start(command):
            self.watch()
        if self.status is not None:
            if self.reasons and now() >= self.deadline:
                self.tell("overdue", 0)
            self.tell("exited", self.status)

    def start(self, command: list[str]) -> bool:
        failure, report = os.pipe()
        self.marker, writer = os.pipe()
        inherited = fcntl.fcntl(writer, fcntl.F_DUPFD, 10)  # scripts use the numbers up to 9
        os.close(writer)
        everything = signal.valid_signals()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, everything)  # none is lost around the fork
        # In a pipeline the others may need the terminal: there only when it asks, see `paused`.
        with suppress(OSError):  # another session's terminal
            self.has_terminal = os.isatty(1) and os.tcgetpgrp(0) == self.home
        parent = os.getpid()
        self.child = os.fork()
        if self.child == 0:
            self.become(command, report, mask, parent)
        with suppress(OSError):  # the child does it, too: whoever is first
            os.setpgid(self.child, self.child)
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(report)
        os.close(inherited)
        ready([failure], max(0.0, self.stop_at - now()))
        os.set_blocking(failure, False)
        try:
            reason = os.read(failure, 16)
        except BlockingIOError:  # exec hangs, on a dead file server for example
            reason = b""
        os.close(failure)
        if reason:
            os.waitpid(self.child, 0)
            self.give_back_terminal()
            self.tell("failed", int(reason))
            return False
        return True

    def become(
        self, command: list[str], report: int, mask: set[signal.Signals | int], parent: int
    ) -> NoReturn:
        """In the forked child: turn into the command, or write down why not."""
        try:
            os.setpgid(0, 0)
            _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.getppid() == parent:  # else it was killed before prctl
                signal.set_wakeup_fd(-1)
                if self.has_terminal:
                    self.take_terminal(os.getpid())
                for number in signal.valid_signals():
                    if number in _BORN_IGNORING or signal.getsignal(number) is _unmoved:
                        signal.signal(number, signal.SIG_DFL)
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)
                _execvp(command)
        except OSError as error:
            os.write(report, b"%d" % (error.errno or 0))
        finally:
            os._exit(127)

    def watch(self) -> None:
        hold_until = now() + self.policy.hold
        while self.reap():
            moment = now()
            if not self.run_lives or moment >= self.stop_at:
                self.stop("lease", self.grace)
            elif moment >= hold_until:
                self.stop("hold", self.grace)
            elif self.status is not None and not self.await_background(self.status):
                return
            last = min(self.kill_at, self.deadline - self.margin)
            if moment >= last:
                signal_descendants(signal.SIGKILL)
                self.hear(_RESCAN)
            else:
                due = (last, self.stop_at, hold_until, self.report_at)
                # In short naps: poll's own clock stands still while the host is suspended.
                self.hear(min(self.pulse, *(at - moment for at in due if at > moment)))

    def await_background(self, status: int) -> bool:
        """Handle the processes that remain after the command; return False to leave them running.

        They are part of the command's work, so by default the job is held until they have exited.
        """
        if self.interrupted or (os.WIFSIGNALED(status) and not self.reasons):
            self.stop("left", self.grace)
        elif not self.reasons and (self.policy.leave_running or self.only_daemons_remain()):
            return False
        elif now() >= self.report_at:
            self.report_at = _NEVER
            self.tell("waiting", signal_descendants(0))
        return True

    def only_daemons_remain(self) -> bool:
        """Return whether all remaining processes have closed inherited files and left the session.

        Helpers such as ssh's ControlPersist master do both. They do not keep flock's lock either.
        """
        if not ready([self.marker], 0):
            return False
        try:
            return all(os.getsid(pid) != os.getsid(0) for pid in descendants())
        except OSError:  # a process has ended, and may have left a new child; check again later
            return False

    def stop(self, why: str, grace: float) -> None:
        """Send SIGTERM once, and SIGKILL within ``grace`` seconds. A renewal does not undo this."""
        if why in self.reasons:
            return
        count = signal_descendants(0 if self.reasons else signal.SIGTERM)
        signal_descendants(signal.SIGCONT)
        self.reasons.add(why)
        self.kill_at = min(self.kill_at, now() + grace)
        self.tell(why, count)

    def reap(self) -> bool:
        """Note who has ended or was stopped; False when nobody is left."""
        with suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
                if pid == 0:
                    return True
                if os.WIFSTOPPED(status):
                    self.paused(pid, os.WSTOPSIG(status))
                elif pid == self.child:
                    self.status = status
                    self.report_at = now() + _QUIET
                    self.give_back_terminal()  # Ctrl-C must reach run from now on
        return False

    def paused(self, pid: int, number: int) -> None:
        """Terminal stops: Ctrl-Z is refused, a wish to use the terminal granted if it is run's."""
        if number == signal.SIGTSTP:
            self.signal_group(signal.SIGCONT)
        elif number in (signal.SIGTTIN, signal.SIGTTOU) and pid == self.child:
            self.resume()

    def resume(self) -> None:
        if self.status is None and self.take_terminal(self.child):
            self.signal_group(signal.SIGCONT)

    def signal_group(self, number: int) -> None:
        if self.status is None:  # afterwards, the number may be another group's
            with suppress(OSError):
                os.killpg(self.child, number)

    def take_terminal(self, group: int) -> bool:
        """Put ``group`` into the foreground if that is run's to give."""
        with suppress(OSError):
            if os.tcgetpgrp(self.terminal) in (self.home, group):
                os.tcsetpgrp(self.terminal, group)
                self.has_terminal = True
                return True
        return False

    def give_back_terminal(self) -> None:
        with suppress(OSError):  # a shell may have taken it when run died
            if self.has_terminal and (self.run_lives or os.tcgetpgrp(self.terminal) == self.child):
                os.tcsetpgrp(self.terminal, self.home)
        self.has_terminal = False

    def hear(self, timeout: float) -> None:
        """Wait for a signal or a word of run."""
        sources = [self.signals, *([self.control.fileno()] if self.run_lives else [])]
        told = ready(sources, timeout)
        if self.signals in told:
            os.read(self.signals, 4096)
        if self.control.fileno() not in told:
            return
        try:
            word, _, value = self.control.recv(64).decode().partition(" ")
        except OSError:
            word = value = ""
        match word:
            case "deadline":
                self.deadline = float(value)
            case "abort":
                self.stop("abort", self.policy.kill_after or _NEVER)
            case "signal":
                self.interrupted |= int(value) in _TERMINATING
                self.signal_group(int(value))
                if int(value) in (signal.SIGTERM, signal.SIGHUP):
                    self.signal_group(signal.SIGCONT)  # who was stopped would not see it
            case "resume":
                self.resume()
            case _:
                self.run_lives = False

    def tell(self, word: str, number: int) -> None:
        with suppress(OSError):  # run is dead, or stopped and its inbox full
            self.control.send(b"%s %d" % (word.encode(), number), socket.MSG_DONTWAIT)


def _unmoved(_number: int, _frame: object) -> None:
    pass


def _execvp(command: list[str]) -> NoReturn:
    """Execute ``command`` as flock and timeout do. `os.execvp` refuses a script without ``#!``."""
    words = (ctypes.c_char_p * (len(command) + 1))(*map(os.fsencode, command))
    ctypes.CDLL(None, use_errno=True).execvp(words[0], words)
    raise OSError(ctypes.get_errno(), command[0])


def _prctl(option: int, value: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(option, *(ctypes.c_ulong(n) for n in (value, 0, 0, 0))) != 0:
        raise OSError(ctypes.get_errno(), f"prctl({option})")


def main(arguments: list[str]) -> None:
    """``warden.py CONTROL-FD TTL RUN'S-GROUP HOLD KILL-AFTER LEAVE-RUNNING COMMAND...``."""
    descriptor, ttl, home, hold, kill_after, leave_running, *command = arguments
    policy = Policy(float(hold), float(kill_after), leave_running == "True")
    restore_locale(os.environ)
    control = socket.socket(fileno=int(descriptor))
    control.set_inheritable(False)
    become_subreaper()
    _prctl(_PR_SET_PDEATHSIG, signal.SIGCONT)  # a warden that was stopped wakes up when run dies
    Warden(control, float(ttl), int(home), policy).guard(command)


if __name__ == "__main__":
    main(sys.argv[1:])
