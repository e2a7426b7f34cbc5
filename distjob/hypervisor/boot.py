"""Recognize a host's boot, the starts that belong to it, and its shutdown."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from distjob._util import clock
from distjob.hypervisor import daemons, pending
from distjob.hypervisor.incoming import Caller
from distjob.hypervisor.settings import HostSettings

SECONDS = 300.0
_AUTOSTARTED = Path("/run/libvirt/qemu/autostarted")
"""The system daemon creates this file once in each boot, just before the autostart."""
_GUEST_LIST = Path("/var/lib/libvirt/libvirt-guests")
"""libvirt-guests lists the running guests here at a shutdown. At a boot, it starts them."""
_PROC = Path("/proc")
_SAVES = Path("/var/lib/libvirt/qemu/save")


def may_start_unchecked(settings: HostSettings) -> bool:
    """Return whether a guest may start in an outage now.

    The network is often late in a boot, and a host that was off is the likeliest to have guests
    that now run elsewhere. So ``allow`` does not apply to the system daemon's first minutes.
    """
    is_system = os.geteuid() == 0 and settings.is_installed
    return settings.allow_without_store and not (is_system and _is_recent())


def explain_refusal(settings: HostSettings) -> str:
    """Return why a guest may not start in an outage."""
    if settings.allow_without_store:
        return f"DISTJOB_HOOK_NO_STORE=allow applies from {SECONDS:g} s after the boot"
    return "DISTJOB_HOOK_NO_STORE=refuse"


def cause_of_start(caller: Caller, vm: str, name: str) -> str | None:
    """Return the cause of a start by the autostart or libvirt-guests, and None for any other.

    The time cannot tell: a manager may start guests early, and the autostart can take long.
    """
    if not (caller.is_initializing() or _is_started_by_libvirt_guests(vm)):
        return None
    if os.path.lexists(caller.settings_folder() / f"qemu/autostart/{name}.xml"):
        return pending.AUTOSTART
    return pending.SAVED if os.path.lexists(_SAVES / f"{name}.save") else pending.ONCE


def is_shutting_down() -> bool:
    """Return whether systemd is powering the host off, or rebooting it."""
    from distjob.hypervisor import units  # the hook does not need it

    return units.has_systemd() and units.systemctl("is-system-running").stdout == "stopping\n"


def _is_started_by_libvirt_guests(vm: str) -> bool:
    try:
        if vm.encode() not in _GUEST_LIST.read_bytes().split():
            return False
    except OSError:
        return False
    # The list also exists while the service is stopped or disabled.
    for file in _PROC.glob("[0-9]*/comm"):
        with suppress(OSError):  # the process has ended
            if file.read_bytes().startswith(b"libvirt-guests"):
                return True
    return False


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
