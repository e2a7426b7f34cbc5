"""Remember refused and failed starts, and find the guests of a boot that are off because of one.

libvirt's autostart and libvirt-guests try a guest only once. The hook leaves a *note* for each of
their starts, and for each refusal. The launcher removes the note when the guest has started. So a
guest that has run and was stopped has no note. The launcher writes the note if Python fails.

A note has the reason why the guest is off. For a guest of the boot, a last line has the cause of
its start (see pending.py), because libvirt does not know which guests libvirt-guests has tried.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any, NamedTuple

from distjob.errors import RecordError
from distjob.hypervisor import pending
from distjob.hypervisor.daemons import SYSTEM
from distjob.hypervisor.incoming import state_folder

if TYPE_CHECKING:
    from distjob.hypervisor.settings import HostSettings
    from distjob.placement.host import Host

_FOLDER = "kept-off"
_CAUSE = "\ncause of the start: "
_INACTIVE = 1 << 1  # virConnectListAllDomainsFlags


class Guest(NamedTuple):
    """The report on one guest. It is no fault that a guest is off while another host has it."""

    problem: str
    remedy: str
    is_fault: bool


def note(state: Path, name: str, reason: str | None, cause: str | None = None) -> None:
    """Write or remove a guest's note in the hook's folder. A full disk must not prevent a start.

    If ``cause`` is None, the note keeps the cause that it has.
    """
    file = _file(state, name)
    with suppress(OSError):
        if reason is None:
            file.unlink()
            return
        if cause is None and file.exists():
            _, cause = _read(file)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"{reason}{_CAUSE}{cause}" if cause else reason, "utf-8", "replace")


def has_note(state: Path, name: str) -> bool:
    """Return whether a guest has a note. With the lock driver, a start in progress has one."""
    return os.path.lexists(_file(state, name))


def notes_in(state: Path) -> Iterator[Path]:
    """Yield the file of each note. Its stem is the guest's name."""
    return (state / _FOLDER).glob("*.txt")


def _file(state: Path, name: str) -> Path:
    return state / _FOLDER / f"{name}.txt"


def _read(file: Path) -> tuple[str, str]:
    """Return a note's reason, and its cause or ""."""
    reason, _, cause = file.read_text("utf-8", "replace").partition(_CAUSE)
    return reason.strip(), cause


def state_of(settings: HostSettings, daemon: str | None) -> Path | None:
    """Return the hook's folder for a daemon of this machine, or None if it is another user's."""
    is_own_daemon = (daemon == SYSTEM) == (os.geteuid() == 0)
    if is_own_daemon or settings.variables.get("DISTJOB_HOOK_STATE"):
        return state_folder(settings.variables)
    return None


def find(settings: HostSettings, host: Host, conn: Any) -> Iterator[Guest]:
    """Yield the guests of the boot that have not started. ``conn`` is a daemon of this machine."""
    if (state := state_of(settings, host.daemon)) is not None:
        yield from find_in(state, host, conn)


def find_in(state: Path, host: Host | None, conn: Any) -> Iterator[Guest]:
    """Do the work of `find`. Without a ``host``, the store is not asked where a guest is."""
    # A start in progress has a note too, so the notes are read before libvirt is asked.
    notes = {}
    for file in notes_in(state):
        with suppress(FileNotFoundError):
            notes[file.stem] = _read(file)
    waiting = {start.vm: start for start in pending.find(state)}
    for domain in conn.listAllDomains(_INACTIVE) if notes or waiting else ():
        vm, name = domain.UUIDString(), domain.name()
        if vm in waiting and waiting[vm].waits_for_job():
            yield Guest(
                f"guest {name!r} was kept off after the boot by a job that may change its disks",
                "distjob libvirt sync starts it when that job has ended",
                is_fault=True,
            )
        elif vm in waiting:
            yield Guest(
                f"guest {name!r} was kept off by an outage after the boot",
                "distjob libvirt sync starts it when the outage is over and no job holds the VM",
                is_fault=True,
            )
        elif name in notes:
            reason, cause = notes[name]
            if domain.autostart():
                dismiss = f"virsh autostart --disable {vm}"
                yield _report(host, vm, f"autostart guest {name!r}", reason, dismiss)
            elif cause and not pending.is_cancelled(domain, cause):
                dismiss = f"rm {quote(str(_file(state, name)))}"
                yield _report(host, vm, f"guest {name!r}", reason, dismiss)


def _report(host: Host | None, vm: str, guest: str, reason: str, dismiss: str) -> Guest:
    """Describe a guest with a note. The command ``dismiss`` ends the report without a start."""
    if host is not None and (other := _other_host(host, vm)):
        return Guest(
            f"{guest} was not started, because it is on host {other!r}",
            f"if it stays there, run {dismiss}",
            is_fault=False,
        )
    return Guest(
        f"{guest} was kept off ({reason})",
        f"libvirt does not try again, so run virsh start {vm}, or {dismiss}",
        is_fault=True,
    )


def _other_host(host: Host, vm: str) -> str:
    """Return the name of another host that has the guest, or ""."""
    with suppress(RecordError):  # the note says how to repair the record
        placement = host.identity.renamed(host.client.placement(vm), host.daemon)
        claim = host.rival(placement) or next(iter(placement.others(host.name)), None)
        # A claim of another machine with this name may be from before a reinstallation.
        if claim and not host.identity.foreign_claim(placement):
            return claim.host
    return ""
