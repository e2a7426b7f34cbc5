"""Replace each disk sync of a program with a fixed delay.

This uses strace, because a preloaded library does not see the system calls of a Go program.
"""

from __future__ import annotations

import shutil
import sys

from distjob.bench.comparison import MeasurementFailed
from support.servers.machine import output

SYNCS = "fsync,fdatasync"
THREAD_STARTS = "set_robust_list,sigaltstack"
"""Calls that each new thread of glibc or Go makes.

strace stops a thread at every system call, in spite of its filter, until the first traced one.
"""
PROBE = """
import os, sys, timeit
file = os.memfd_create("probe")
print(*timeit.repeat(lambda: os.fdatasync(file), number=1, repeat=int(sys.argv[1])))
"""


def command_prefix(sync: float) -> list[str]:
    """Return the arguments that make each sync of the following command take ``sync`` seconds."""
    if (strace := shutil.which("strace")) is None:
        raise MeasurementFailed("strace is not on the PATH; run: sudo apt-get install strace")
    return [
        strace,
        "--daemonize",  # The command remains our child, and strace exits with it.
        "--follow-forks",
        "--seccomp-bpf",
        "--output=/dev/null",
        f"--trace={SYNCS},{THREAD_STARTS}",
        f"--inject={SYNCS}:retval=0:delay_exit={round(sync * 1e6)}us",
    ]


def time_syncs(sync: float, count: int) -> list[float]:
    """Return the seconds of each of ``count`` syncs in a new process."""
    try:
        text = output([*command_prefix(sync), sys.executable, "-IS", "-c", PROBE, str(count)])
    except RuntimeError as error:
        reason = str(error).splitlines()[-1]
        raise MeasurementFailed(f"strace failed; it needs ptrace and seccomp: {reason}") from error
    return [float(word) for word in text.split()]
