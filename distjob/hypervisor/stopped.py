"""Release the claims of ended guests while the system daemon is stopped.

A connection would make systemd start the daemon, which an operator or a power-off has stopped. So
``sync`` asks the kernel instead: without a daemon, a guest that has no process is not starting
either. As in distjob/libvirt/_sync/placement.py, the placements are read first and released only if
they are unchanged, because a daemon can start at any time.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from distjob.errors import RecordError
from distjob.hypervisor import daemons, saves, units
from distjob.hypervisor.processes import Processes
from distjob.placement.host import Host
from distjob.placement.machines import check_one_machine
from distjob.placement.rules import Placement

_PROC = Path("/proc")
_WAIT = 12.0
"""Seconds to wait for guests to exit. Without the daemon, systemd stops them together with sync.

distjob-libvirt-poweroff.service has 15 s, which include the program's start and its last round.
"""
_INTERVAL = 1.0
"""Seconds between two rounds."""


def must_not_connect(uri: str) -> bool:
    """Return whether a connection would start the daemon, although LIBVIRT_AUTOSTART forbids it."""
    if uri != "qemu:///system" or os.environ.get("LIBVIRT_AUTOSTART") != "0" or os.geteuid():
        return False
    try:
        # In a container or under hidepid, a guest that is not in /proc may still be running.
        if (_PROC / "1/comm").read_bytes() != b"systemd\n":
            return False
        states = {units.show(f"{name}.service")["ActiveState"] for name in daemons.PROGRAMS}
        return "deactivating" in states or not any(map(_is_daemon, _processes()))
    except OSError:
        return False


def release_ended(host: Host) -> tuple[list[Placement], list[Placement]]:
    """Release the claims of the guests without a process. Return those, and the ones that stay.

    Raises:
        DistjobError: The store is unreachable.
        OSError: A process or a pid file cannot be read.
    """
    released, kept = [], []
    for _ in _rounds():
        # Each round reads again, because the agent also changes the placement of an ended guest.
        placements = host.placements(()).values()
        if not host.identity.machine:
            check_one_machine(placements, host.name)
        kept = [one for one in placements if host.name in one.hosts and not host.rival(one)]
        # A daemon that ends during one listing may have started a guest that the listing misses.
        if kept and any(map(_is_daemon, _processes())):
            continue
        living = Processes().living()
        for seen in kept.copy():
            if any(process.is_of(seen.vm, seen.name) for process in living):
                continue
            with suppress(RecordError):  # the hook reports it at the next start
                saves.record(host, saves.SYSTEM_FOLDER, seen.vm, seen.name)
            if host.release_if_unchanged(seen):
                released.append(seen)
                kept.remove(seen)
        if not kept:
            break
    return released, kept


def _rounds() -> Iterator[None]:
    """Yield at once, and then after each `_INTERVAL`, until `_WAIT` has passed."""
    deadline = time.monotonic() + _WAIT
    yield
    while (remaining := deadline - time.monotonic()) > 0:
        time.sleep(min(_INTERVAL, remaining))
        yield


def _processes() -> Iterator[tuple[int, list[str]]]:
    """Yield the user and the arguments of each process."""
    for process in _PROC.iterdir():
        if process.name.isdigit():
            with suppress(FileNotFoundError, ProcessLookupError):
                words = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
                yield process.stat().st_uid, words


def _is_daemon(process: tuple[int, list[str]]) -> bool:
    uid, words = process
    return uid == 0 and Path(words[0]).name in daemons.PROGRAMS
