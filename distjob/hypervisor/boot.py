"""The minutes after a boot, in which a start waits for the store beyond the host's patience.

libvirt tries each autostart once, often before the network or the store works. The wait ends at the
same time for all guests, and for the hook and the agent. No timeout of the daemon applies: it
reports itself ready before the autostart, and does not count as idle during it.
"""

from __future__ import annotations

import os
import subprocess
import syslog
from contextlib import suppress
from functools import cache
from pathlib import Path

from distjob._util import clock
from distjob.errors import DistjobError
from distjob.hypervisor import daemons
from distjob.hypervisor.settings import HostSettings

SECONDS = 300.0
_AUTOSTARTED = Path("/run/libvirt/qemu/autostarted")
"""The system daemon creates this file once in each boot, just before the autostart."""


def keeps_waiting(settings: HostSettings) -> bool:
    """Return whether a start still waits for the store. Only those of the system daemon do.

    Raises:
        DistjobError: The host is shutting down, which the wait would delay.
    """
    if os.geteuid() or not settings.is_installed or not _is_recent():
        return False
    if _is_shutting_down():
        raise DistjobError("the store has not answered yet, and the host is shutting down")
    _log_once()
    return True


def pending_autostarts(definitions: Path) -> list[str]:
    """Return the names of the system daemon's autostart guests that have no process."""
    names = (link.stem for link in definitions.glob("autostart/*.xml"))
    return [name for name in names if not _AUTOSTARTED.with_name(f"{name}.pid").exists()]


@cache
def _log_once() -> None:
    """Say why libvirt does not answer. It shows a hook's stderr only after a failure."""
    syslog.openlog("distjob")
    syslog.syslog(
        syslog.LOG_WARNING,
        f"libvirt waits for the store to start a guest, until {SECONDS:g} s after the boot",
    )


def _is_recent() -> bool:
    # The file's age covers a boot that was slow, and the uptime a clock that has been set since.
    with suppress(FileNotFoundError):
        if 0 <= clock.wall() - _AUTOSTARTED.stat().st_mtime < SECONDS:
            return True
    return _uptime() < SECONDS


def _uptime() -> float:
    """Return the age of init. In a container, /proc/uptime may be that of the whole machine."""
    with suppress(OSError):  # a security policy can hide the process
        return clock.monotonic() - daemons.start_time(1)
    return clock.monotonic()


def _is_shutting_down() -> bool:
    with suppress(OSError, subprocess.TimeoutExpired):  # the host has no systemd, or it is busy
        command = "systemctl", "is-system-running"
        result = subprocess.run(command, capture_output=True, timeout=5, check=False)  # noqa: S603
        return result.stdout.strip() == b"stopping"
    return False
