"""Recognize a request that waits for a process that has started it.

The environment does not show this in all cases: it describes only the innermost ``run``, and
``sudo`` clears it. So the holders are compared with this process's ancestors.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from distjob.rules.ticket import Owner


def enclosing_advice(blockers: Iterable[Owner]) -> str:
    """Return what to do if one of ``blockers`` is an ancestor of this process, or else ""."""
    local = {owner.pid for owner in blockers if owner.host == socket.gethostname()}
    for pid in _ancestors():
        if pid in local:
            return (
                f"the holder (pid {pid}) is a parent of this process, such as an enclosing"
                " 'distjob run', and may be waiting for it. Run the command under the enclosing"
                " job, without the inner call of distjob"
            )
    return ""


def _ancestors() -> Iterator[int]:
    pid = os.getppid()
    with suppress(OSError):  # the process has exited, or /proc hides it
        while pid:
            yield pid
            # The format is "pid (comm) state ppid ...", and comm may contain any character.
            pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
