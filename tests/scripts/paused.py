"""Run pytest, and stop it and its descendants for 0.6 s after every second.

    python tests/scripts/paused.py tests/unit tests/sim

The arguments go to pytest. A test that fails only here depends on the speed of the machine.
"""

import ctypes
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

RUN, PAUSE = 1.0, 0.6
# Some builds of Python, such as conda-forge's, have no functions for these system calls.
SYS_PIDFD_SEND_SIGNAL, SYS_PIDFD_OPEN = 424, 434
LIBC = ctypes.CDLL(None, use_errno=True)


def syscall(*arguments: int) -> int:
    if (result := LIBC.syscall(*map(ctypes.c_long, arguments))) < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return result


def pidfd_open(pid: int) -> int:
    return syscall(SYS_PIDFD_OPEN, pid, 0)


def send(pidfd: int, number: int) -> None:
    with suppress(ProcessLookupError):
        syscall(SYS_PIDFD_SEND_SIGNAL, pidfd, number, 0, 0)


def stop_tree(pid: int, parent: int, resume: ExitStack) -> None:
    """Stop a child of ``parent`` and its descendants until ``resume`` is closed."""
    with suppress(ProcessLookupError, FileNotFoundError):  # the process has exited
        resume.callback(os.close, pidfd := pidfd_open(pid))
        state, actual_parent, *_ = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        if int(actual_parent) != parent:  # the id now belongs to another process
            return
        if state != "T":  # a process that a test has stopped must stay stopped
            resume.callback(send, pidfd, signal.SIGCONT)
            send(pidfd, signal.SIGSTOP)
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(ProcessLookupError, FileNotFoundError):
                for child in (thread / "children").read_text().split():
                    stop_tree(int(child), pid, resume)


def run(command: list[str]) -> int:
    """Run ``command`` with pauses, and return its exit code."""
    with subprocess.Popen(command) as process:
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        signal.signal(signal.SIGINT, lambda *_: None)  # the terminal sends it to pytest too
        while True:
            with suppress(subprocess.TimeoutExpired):
                return process.wait(RUN)
            with ExitStack() as resume:
                stop_tree(process.pid, os.getpid(), resume)
                time.sleep(PAUSE)


if __name__ == "__main__":
    sys.exit(run([sys.executable, "-m", "pytest", *sys.argv[1:]]))
