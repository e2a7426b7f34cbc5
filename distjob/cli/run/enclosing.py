"""Recognize a request that waits for a process that has started it.

The environment does not show this in all cases: it describes only the innermost ``run``, and
``sudo`` clears it. So the holders are compared with this process's ancestors.

A record has only the owner's host name and pid. Containers can share the host's name, and each
numbers its processes from 1. Wrong advice makes the user change a VM without a job, so there is no
advice in case of doubt.
"""

from __future__ import annotations

import os
import re
import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from distjob._util import clock
from distjob.limits.rules import Permit
from distjob.rules.jobs import Job
from distjob.rules.ticket import AsyncHolder, Holder, Ticket

_PROC = Path("/proc")
_JOBS_FOR_CHANGES = (Job.MODIFY, Job.ASYNC, Job.ASYNC_NESTED)
"""Any other job, such as a query, can be granted during a migration."""


class _Process(NamedTuple):
    parent: str
    """The name of the parent's folder in /proc."""
    pid: int
    """The pid in the process's own PID namespace, which is the one that a client stores."""
    started: float
    """The wall-clock time of the start."""


def enclosing_advice(blockers: Iterable[Holder]) -> str:
    """Return what to do if an ancestor of this process owns one of ``blockers``, or else ""."""
    for holder in blockers:
        if isinstance(holder, AsyncHolder) and holder.owner_gone:
            continue  # A reserved, detached or orphaned job still names its last owner.
        if not _is_of_ancestor(holder.ticket):
            continue
        text = (
            f"the holder (pid {holder.ticket.owner.pid}) is a parent of this process, such as an"
            " enclosing 'distjob run', and may be waiting for it"
        )
        if isinstance(holder, Permit):  # The parent may have no job on the command's VM.
            return text
        if holder.ticket.job not in _JOBS_FOR_CHANGES:
            return (
                f"{text}. Its type may not protect a change, so first give it the type 'modify'."
                " Then run the command without the inner call of distjob"
            )
        return (
            f"{text}. If the enclosing job covers all that the command changes, run the command"
            " without the inner call of distjob"
        )
    return ""


def _is_of_ancestor(ticket: Ticket) -> bool:
    """Return whether an ancestor of this process has made the request ``ticket``."""
    if ticket.owner.host != socket.gethostname():
        return False
    processes = _read_processes()
    ancestors = _ancestors(processes)
    with_pid = {name for name, process in processes.items() if process.pid == ticket.owner.pid}
    if with_pid.isdisjoint(ancestors):
        return False
    if ticket.id in _inherited_tickets():
        return True
    if ticket.owner.pid == 1:  # Every container has one, and does not see those of the others.
        return False
    # A process that is younger than the request has only reused the pid, as after a restart.
    candidates = {name for name in with_pid if processes[name].started <= ticket.asked}
    return bool(candidates) and candidates <= ancestors


def _inherited_tickets() -> list[str]:
    """Return the tickets of the innermost enclosing ``run`` or ``adopt``."""
    return [value for name, value in os.environ.items() if name.startswith("DISTJOB_TICKET")]


def _ancestors(processes: dict[str, _Process]) -> set[str]:
    found: set[str] = set()
    with suppress(OSError, KeyError):  # /proc hides a process, or it has exited
        name = (_PROC / "self").readlink().name
        while (name := processes[name].parent) not in found:
            found.add(name)
    return found


def _read_processes() -> dict[str, _Process]:
    """Return the visible processes of all PID namespaces, by the name of their folder in /proc."""
    booted = clock.wall() - clock.monotonic()
    processes = {}
    for folder in _PROC.glob("[0-9]*"):
        with suppress(OSError):  # the process has exited
            # The format is "pid (comm) state ppid ...", and comm may contain any character.
            fields = (folder / "stat").read_bytes().rpartition(b")")[2].split()
            inner = re.search(rb"(?m)^NSpid:.*\s(\d+)$", (folder / "status").read_bytes())
            processes[folder.name] = _Process(
                parent=fields[1].decode(),
                pid=int(inner[1] if inner else folder.name),
                started=booted + int(fields[19]) / os.sysconf("SC_CLK_TCK"),
            )
    return processes
