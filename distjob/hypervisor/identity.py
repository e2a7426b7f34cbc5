"""This machine's fingerprint and its names; distjob/placement/machines.py has their rules.

A fingerprint alone does not show a rename, because the containers of one machine can share it. So
each name is recorded in `NAMES` before a claim is made under it. A clone has a copy of these
records, and learns from them that its name is another machine's.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from distjob.errors import ConfigError
from distjob.hypervisor.settings import SETTINGS_FILE, HostSettings
from distjob.placement.host import Host
from distjob.placement.machines import Identity, differ
from distjob.placement.rules import check_host

if TYPE_CHECKING:
    from distjob.sync.client import Client

NAMES = SETTINGS_FILE.with_name("distjob.names")
_LOOPBACK = ("localhost", "127.0.0.1", "::1")


class _Record(msgspec.Struct, frozen=True):
    """A file in `NAMES`. A copy of the file has another inode."""

    name: str
    machine: str
    inode: int


def identify(settings: HostSettings, name: str | None = None, root: Path = Path("/")) -> Identity:
    """Return this machine's identity, or only ``name`` if that is the name of another host.

    Raises:
        ConfigError: The host has no name of its own, and has never had one.
        BadRequest: The name is invalid.
    """
    if name is not None:
        with suppress(ConfigError):
            if settings.host_name() == name:
                return identify(settings, root=root)
        return Identity(check_host(name))
    machine, folder = fingerprint(root), root / NAMES.relative_to("/")
    if not (machine and _names_the_machine(settings, root)):
        return Identity(check_host(settings.host_name()), machine)
    own, inherited = _read_names(folder, machine)
    try:
        name = check_host(settings.host_name())
    except ConfigError:  # DHCP may provide the name later in the boot
        if not own:
            raise
        name = own[-1]
    if name not in own:
        # Without the record, a later rename leaves claims under this name, which sync reports.
        with suppress(OSError):
            _write_name(folder, name, machine)
    return Identity(name, machine, frozenset(own) - {name}, name in inherited)


def check_name(
    client: Client, identity: Identity, *, is_new: bool, running: Collection[str] = ()
) -> None:
    """Raise ConfigError if a new installation would take the name of a machine that has claims.

    Claims without a fingerprint are this machine's if one of them is for a ``running`` guest.
    """
    if is_new:
        placements = client.placements(host=identity.name)
        is_inherited = not any(one.vm in running for one in placements)
        host = Host(client, identity._replace(is_name_inherited=is_inherited))
        if errors := host.namesakes(placements):
            raise ConfigError(errors[0])


def is_machine_of(conn: Any, address: str, machine: str, has_guest: bool) -> bool:
    """Return whether a remote daemon appears to be on the machine with a given fingerprint.

    ``has_guest`` says whether one of that machine's guests is active there. A clone can run it too,
    so that counts only for a machine without a board of its own.
    """
    if address in _LOOPBACK and not differ(machine, fingerprint()):
        return True
    if "board:" not in machine or "root:" in machine:  # a container shares its host's board
        return has_guest
    # By default, libvirt takes the host's UUID from the board.
    uuid = conn.getCapabilities().partition("<uuid>")[2].partition("<")[0]
    return _hashed("board", uuid) in machine


def fingerprint(root: Path = Path("/")) -> str:
    """Return this machine's fingerprint. The parts are hashed, as machine-id(5) requires."""
    parts = {_hashed(kind, value) for kind, value in _parts(root) if value.strip("0:-")}
    return ",".join(sorted(parts))


def _hashed(kind: str, value: str) -> str:
    return f"{kind}:{hashlib.sha256(f'distjob {value}'.encode()).hexdigest()[:10]}"


def _parts(root: Path) -> Iterator[tuple[str, str]]:
    file, transient = root / "etc/machine-id", root / "run/machine-id"
    # With a read-only /etc, systemd mounts a new id at each boot.
    if (machine_id := _read(file)) and not (_read(transient) and file.samefile(transient)):
        yield "os", machine_id
        if _read(root / "run/systemd/container"):  # its clone may have the same hardware
            yield "root", f"{os.statvfs(file).f_fsid} {file.stat().st_ino}"
    yield "board", _read(root / "sys/class/dmi/id/product_uuid")
    # Some boards have no UUID, or the same one as all boards of their model.
    for device in root.glob("sys/class/net/*/device"):
        if os.path.lexists(device / "physfn"):  # a virtual function of SR-IOV
            continue
        yield "nic", _read(device.parent / "bonding_slave/perm_hwaddr")
        if _read(device.with_name("addr_assign_type")) == "0":  # the permanent address
            yield "nic", _read(device.with_name("address"))


def _read(file: Path) -> str:
    with suppress(OSError):
        return file.read_text(errors="replace").strip().lower()
    return ""


def _names_the_machine(settings: HostSettings, root: Path) -> bool:
    """Return False if other daemons may use `NAMES` at the same time, under other names."""
    variables = settings.variables
    if not settings.is_installed:
        return False
    if not (name := variables.get("DISTJOB_HOST")):  # containers can mount the same settings
        return not any((root / file).exists() for file in (".dockerenv", "run/.containerenv"))
    constant = rf"""(?m)^(export +)?DISTJOB_HOST=["']?{re.escape(name)}["']?\s*(#.*)?$"""
    return re.search(constant, variables.get("lines", "")) is not None


def _read_names(folder: Path, machine: str) -> tuple[list[str], set[str]]:
    """Return the names of this machine, oldest first, and those of other machines."""
    own, others = [], set()
    for file in folder.glob("*.json"):
        with suppress(OSError, ValueError, msgspec.DecodeError):  # it is being written
            record, status = msgspec.json.decode(file.read_bytes(), type=_Record), file.stat()
            if differ(record.machine, machine):
                others.add(record.name)
            elif record.inode == status.st_ino:
                own.append((status.st_mtime_ns, record.name))
    return [name for _, name in sorted(own)], others


def _write_name(folder: Path, name: str, machine: str) -> None:
    """Write a record in place. Concurrent writers have the same content."""
    file = folder / f"{hashlib.sha256(f'{name} {machine}'.encode()).hexdigest()[:16]}.json"
    with open(os.open(file, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as stream:  # noqa: PTH123
        os.fchmod(stream.fileno(), 0o644)  # session daemons read it, whatever the umask is
        stream.write(msgspec.json.encode(_Record(name, machine, file.stat().st_ino)))
        stream.truncate()
        os.fsync(stream.fileno())
