"""The files that install the lock driver: its library, its settings and a line in qemu.conf."""

from __future__ import annotations

import codecs
import os
import re
import shlex
import socket
import subprocess
import tempfile
from collections.abc import Collection
from pathlib import Path

from distjob.errors import ConfigError
from distjob.hypervisor import daemons, selinux, virconf
from distjob.hypervisor.files import AGENT, DATA, LIBVIRT, File, Tree, is_noexec
from distjob.hypervisor.markers import Markers

NAME = "distjob"
QEMU_CONF = LIBVIRT / "qemu.conf"
DRIVER_CONF = LIBVIRT / "qemu-distjob.conf"
SOCKET = "/run/distjob-agent/socket"
STATUS_CHECK = "distjob_knows_status"
"""A function of the library. An outdated one, which keeps no markers, lacks it."""
_SILENCE_SECONDS = 10.0
"""How long the driver waits for a silent agent; see SILENCE_MS in data/lock_driver.c."""
_LIBRARY = Path("lock-driver/distjob.so")
_LINE = f'lock_manager = "{NAME}"\n'.encode()
_SOCKET_LINE = f'socket = "{SOCKET}"'
_DRIVER_LINE = re.compile(
    rb"""[ \t\r]*(?:socket[ \t\r]*=[ \t\r]*(["'])(/(?:(?!\1)[^\0]){0,106})\1[ \t\r]*)?(?:#.*)?"""
)
"""The syntax that read_setting in data/lock_driver.c accepts."""


def lock_managers(tree: Tree, file: Path = QEMU_CONF) -> list[str]:
    """Return all lock managers that qemu.conf names."""
    return [entry.string or "" for entry in _selections(tree.read(file) or b"")]


def lock_manager(tree: Tree, file: Path = QEMU_CONF) -> str:
    """Return the lock manager that qemu.conf selects. libvirt uses the first of several lines."""
    return next(iter(lock_managers(tree, file)), "nop")


def _selections(text: bytes) -> list[virconf.Entry]:
    return [entry for entry in virconf.entries(text) if entry.name == "lock_manager"]


def check_qemu_conf(tree: Tree) -> None:
    """Raise ConfigError if libvirt cannot parse qemu.conf."""
    text = tree.read(QEMU_CONF) or b""
    for entry in virconf.entries(text):
        if not entry.name or (entry.name == "lock_manager" and entry.string is None):
            line = text.count(b"\n", 0, entry.start) + 1
            has_mark = text.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
            advice = "save it as UTF-8 without a byte order mark" if has_mark else "correct it"
            raise ConfigError(
                f"libvirt's daemon would not start, because line {line} of"
                f" {tree.locate(QEMU_CONF)} is invalid; {advice}"
            )


def socket_path(tree: Tree, file: Path = DRIVER_CONF) -> str:
    """Return the socket in the driver's settings, or "" if they name none. The last line counts."""
    paths = [line[2] for line in _driver_lines(tree.read(file) or b"") if line and line[2]]
    return os.fsdecode(paths[-1]) if paths else ""


def _driver_lines(text: bytes) -> list[re.Match[bytes] | None]:
    return [*map(_DRIVER_LINE.fullmatch, text.removeprefix(codecs.BOM_UTF8).split(b"\n"))]


def is_installed(tree: Tree) -> bool:
    """Return whether the host has a part of the driver. An upgrade of libvirt can remove others."""
    return has_library(tree) or bool(tree.read(AGENT)) or lock_manager(tree) == NAME


def has_library(tree: Tree) -> bool:
    """Return whether the driver's library is where libvirt loads it from."""
    return (path := library(tree)) is not None and tree.locate(path).exists()


def markers_of(uri: str) -> Markers | None:
    """Return the markers of a local daemon that uses the driver, or else None. Raises OSError."""
    return Markers(path) if (path := _socket_of(uri)) else None


def lacks_agent(uri: str) -> bool:
    """Return whether a local daemon uses the driver, and its agent is stopped or hangs."""
    try:
        if (path := _socket_of(uri)) is None:
            return False
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as agent:
            agent.settimeout(_SILENCE_SECONDS)
            agent.connect(str(path))
            # The kernel also accepts a connection for an agent that hangs. A live one closes it.
            agent.shutdown(socket.SHUT_WR)
            agent.recv(1)
    except PermissionError:  # the driver may have the right that this process lacks
        return False
    except OSError:
        return True
    return False


def _socket_of(uri: str) -> Path | None:
    tree, folder = Tree(Path("/")), daemons.settings_folder(uri, LIBVIRT)
    if folder is None or not folder.is_absolute():
        return None
    try:
        path = socket_path(tree, folder / DRIVER_CONF.name)
        is_used = path and lock_manager(tree, folder / QEMU_CONF.name) == NAME
    except PermissionError:  # a user who may only connect to the daemon still repairs its claims
        return None
    return Path(path) if is_used else None


def check_agent(tree: Tree) -> None:
    """Raise ConfigError unless an agent listens on the socket in the driver's settings."""
    path = socket_path(tree)
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as agent:
            agent.connect(path)
            selinux.check_driver(Path(path), agent)
    except OSError as error:
        raise ConfigError(
            f"the lock driver cannot reach its agent at {path!r} ({error.strerror}), so no guest"
            f" could start. Check {DRIVER_CONF} and journalctl -u {AGENT.stem}"
        ) from error


def library(tree: Tree) -> Path | None:
    """Return the path from which libvirt loads the driver, or None if libvirt is not installed."""
    for root in tree.root, Path("/"):  # a package's tree has no libvirt
        for pattern in "usr/lib*/libvirt", "usr/lib/*/libvirt", "usr/local/lib*/libvirt":
            for found in sorted(root.glob(f"{pattern}/connection-driver")):
                return "/" / found.parent.relative_to(root) / _LIBRARY
    return None


def is_loaded(pid: int) -> bool:
    """Return whether the daemon with this pid has loaded the driver."""
    return daemons.has_loaded(pid, _LIBRARY)


def is_replaced(pid: int) -> bool:
    """Return whether the daemon with this pid still uses a driver that was replaced since."""
    return daemons.has_replaced(pid, _LIBRARY)


def keeps_markers(tree: Tree, pids: Collection[int]) -> bool:
    """Return whether a driver may be keeping the markers current. ``pids`` are the daemons."""
    if any(map(is_replaced, pids)):
        return True
    path = library(tree)
    has_markers = STATUS_CHECK.encode() in ((tree.read(path) if path else None) or b"")
    return has_markers and (lock_manager(tree) == NAME or any(map(is_loaded, pids)))


def remove_markers(tree: Tree) -> None:
    """Delete the markers, which are wrong after a time without the driver. Raises OSError."""
    markers = Markers(tree.locate(Path("/", socket_path(tree) or SOCKET)))
    for key in markers.keys():  # noqa: SIM118  not a mapping
        markers.remove(key)


def plan_settings(tree: Tree) -> None:
    """Plan the driver's settings. Raise ConfigError if libvirt would not load the driver."""
    if (current := lock_manager(tree)) not in ("nop", NAME):
        keep = "leave out --lock-driver"
        if is_installed(tree):
            keep = "run distjob libvirt setup with --remove and then without it"
        raise ConfigError(
            f"{tree.locate(QEMU_CONF)} selects the lock manager {current!r}, and libvirt loads only"
            f" one. Remove that line to use distjob's lock driver, or else {keep}"
        )
    if (path := library(tree)) is None:
        raise ConfigError("libvirt's folder for drivers was not found; install its daemon first")
    if is_noexec(tree.locate(path)):
        raise ConfigError(f"libvirt could not load {path}, because its folder is mounted noexec")
    if (text := tree.read(DRIVER_CONF)) is None:
        tree.put(DRIVER_CONF, File(f"{_SOCKET_LINE}\n".encode()))
    elif None in (lines := _driver_lines(text)) or not socket_path(tree):
        fault = f"an invalid line {lines.index(None) + 1}" if None in lines else "no socket"
        raise ConfigError(
            f"libvirt's daemon would not start, because {tree.locate(DRIVER_CONF)} has {fault}."
            f" Its only setting has the form {_SOCKET_LINE}; correct or delete that file"
        )


def plan_library(tree: Tree) -> None:
    """Compile the driver, and plan to write it first. Raise ConfigError if it does not compile."""
    others, tree.changes = tree.changes, {}
    if path := library(tree):
        tree.put(path, File(_compile()))
    tree.changes |= others


def plan_selection(tree: Tree, *, selected: bool) -> None:
    """Plan to add the driver's line to qemu.conf, or to remove it. Other lines stay as they are."""
    text = old = tree.read(QEMU_CONF) or b""
    entries = _selections(old)
    if not selected:
        for _, manager, start, end in reversed(entries):
            if manager == NAME:
                text = text[:start] + text[end:]
    elif not entries:
        text += b"\n" * bool(text.rpartition(b"\n")[2]) + _LINE
    elif entries[0].string != NAME:
        text = text[: entries[0].start] + _LINE + text[entries[0].start :]
    if text != old:
        tree.edit(QEMU_CONF, b"" if text.isspace() else text, 0o600)


def _compile() -> bytes:
    compiler = shlex.split(os.environ.get("CC", "")) or ["cc"]
    advice = "The lock driver needs a C compiler and the headers of libc; CC selects the compiler"
    with tempfile.TemporaryDirectory(prefix="distjob-") as folder:
        output = Path(folder, _LIBRARY.name)
        options = "-shared", "-fPIC", "-O2", "-o", str(output), "lock_driver.c", "-ldl"
        try:
            subprocess.run(  # noqa: S603
                [*compiler, *options], cwd=DATA, capture_output=True, check=True
            )
            return output.read_bytes()
        except OSError as error:
            raise ConfigError(f"cannot run {compiler[0]}: {error.strerror}. {advice}") from error
        except subprocess.CalledProcessError as error:
            cause = " ".join(os.fsdecode(error.stderr).split())[:500]
            raise ConfigError(f"{compiler[0]} failed: {cause}. {advice}") from error
