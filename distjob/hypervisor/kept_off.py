"""Remember refused starts, and find the guests of a boot that are off because of one.

libvirt tries an autostart only once. The hook leaves a *note* with the reason for a refusal, and
the guest's next start removes it. So a guest that has run and was stopped has no note. The launcher
writes the note if Python fails.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from distjob.errors import RecordError
from distjob.hypervisor import pending
from distjob.hypervisor.daemons import SYSTEM
from distjob.hypervisor.incoming import state_folder

if TYPE_CHECKING:
    from distjob.hypervisor.settings import HostSettings
    from distjob.placement.host import Host

_FOLDER = "kept-off"
_INACTIVE, _AUTOSTART = 1 << 1, 1 << 10  # virConnectListAllDomainsFlags


class Guest(NamedTuple):
    """The report on one guest. It is no fault that a guest is off while another host has it."""

    problem: str
    remedy: str
    is_fault: bool


def note(state: Path, name: str, reason: str | None) -> None:
    """Write or remove a guest's note in the hook's folder. A full disk must not prevent a start."""
    file = state / _FOLDER / f"{name}.txt"
    with suppress(OSError):
        if reason is None:
            file.unlink()
        else:
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(reason, "utf-8", "replace")


def has_note(state: Path, name: str) -> bool:
    """Return whether a guest has a note. With the lock driver, a start in progress has one."""
    return os.path.lexists(state / _FOLDER / f"{name}.txt")


def state_of(settings: HostSettings, daemon: str | None) -> Path | None:
    """Return the hook's folder for a daemon of this machine, or None if it is another user's."""
    is_own_daemon = (daemon == SYSTEM) == (os.geteuid() == 0)
    if is_own_daemon or settings.variables.get("DISTJOB_HOOK_STATE"):
        return state_folder(settings.variables)
    return None


def find(settings: HostSettings, host: Host, conn: Any) -> Iterator[Guest]:
    """Yield the inactive guests with a pending start, or with autostart and a note.

    ``conn`` is a daemon of this machine.
    """
    if (state := state_of(settings, host.daemon)) is None:
        return
    # A start in progress has a note too, so the notes are read before libvirt is asked.
    reasons = {}
    for file in (state / _FOLDER).glob("*.txt"):
        with suppress(FileNotFoundError):
            reasons[file.stem] = file.read_text("utf-8", "replace").strip()
    waiting = find_pending(state, conn)
    yield from waiting.values()
    for domain in conn.listAllDomains(_INACTIVE | _AUTOSTART) if reasons else ():
        if (name := domain.name()) in reasons and domain.UUIDString() not in waiting:
            yield _report(host, domain.UUIDString(), name, reasons[name])


def find_pending(state: Path, conn: Any) -> dict[str, Guest]:
    """Return the inactive guests with a pending start, by UUID. It needs no store."""
    vms = {start.vm for start in pending.find(state)}
    return {
        domain.UUIDString(): Guest(
            f"guest {domain.name()!r} was kept off by an outage after the boot",
            "distjob libvirt sync starts it when the outage is over and no job holds the VM",
            is_fault=True,
        )
        for domain in (conn.listAllDomains(_INACTIVE) if vms else ())
        if domain.UUIDString() in vms
    }


def _report(host: Host, vm: str, name: str, reason: str) -> Guest:
    disable = f"virsh autostart --disable {vm}"
    with suppress(RecordError):  # the reason says how to repair the record
        placement = host.identity.renamed(host.client.placement(vm), host.daemon)
        claim = host.rival(placement) or next(iter(placement.others(host.name)), None)
        # A claim of another machine with this name may be from before a reinstallation.
        if claim and not host.identity.foreign_claim(placement):
            return Guest(
                f"autostart guest {name!r} was not started, because it is on host {claim.host!r}",
                f"if it stays there, run {disable}",
                is_fault=False,
            )
    return Guest(
        f"autostart guest {name!r} was kept off ({reason})",
        f"libvirt does not try again, so run virsh start {vm}, or {disable}",
        is_fault=True,
    )
