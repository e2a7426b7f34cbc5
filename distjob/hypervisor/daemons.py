"""Find and identify the libvirt daemons of this machine, without calling them.

A machine can have the system daemon and any number of session daemons. All of them run the same
hook with the same host name, so a claim also names its daemon: ``system``, or the runtime folder of
a session daemon. The hook and ``sync`` must derive the same name, from the daemon's process.
"""

from __future__ import annotations

import os
import pwd
import socket
import struct
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

SYSTEM = "system"
PROGRAMS = ("libvirtd", "virtqemud")
STATUS_FOLDER = Path("/run/libvirt/qemu")
_CREDENTIALS = struct.Struct("iII")


def environment_of(pid: int | str) -> dict[str, str]:
    """Return the environment of a process. Raises OSError."""
    entries = os.fsdecode(Path(f"/proc/{pid}/environ").read_bytes()).split("\0")
    return dict(entry.partition("=")[::2] for entry in entries)


def name_of_process(pid: int | str, uid: int) -> str:
    """Return the name of the daemon that is the process ``pid``, or "" if it is unreadable."""
    try:
        return _name(uid, environment_of(pid) if uid else {})
    except OSError:
        return ""


def name_of_uri(uri: str) -> str:
    """Return the name of the QEMU daemon at a libvirt URI, or "" if it is not known to be one."""
    parts = urlsplit(uri)
    if parts.scheme.partition("+")[0] != "qemu":
        return ""
    if parts.path == "/system":
        return SYSTEM
    if parts.path != "/session" or parts.hostname:
        return ""
    if not (paths := parse_qs(parts.query).get("socket")):
        return _name(os.geteuid(), os.environ)
    with suppress(OSError):
        return name_of_process(*_listener_of(paths[0]))
    return ""


def settings_folder(uri: str, system: Path) -> Path | None:
    """Return the folder with the qemu.conf of a daemon, or None if that is remote or unknown.

    ``system`` is the folder of the system daemon. Raises OSError.
    """
    parts = urlsplit(uri)
    if parts.scheme not in ("qemu", "qemu+unix") or parts.hostname:
        return None
    if (name := name_of_uri(uri)) in ("", SYSTEM):
        return system if name else None
    uid, environment = os.geteuid(), dict(os.environ)
    if paths := parse_qs(parts.query).get("socket"):
        pid, uid = _listener_of(paths[0])
        environment = environment_of(pid)
    return Path(
        environment.get("XDG_CONFIG_HOME") or f"{_home(uid, environment)}/.config", "libvirt"
    )


def unusual_listener(uri: str) -> int | None:
    """Return the pid behind a URI's socket, unless that is in the system daemon's usual folder.

    Such a socket can lead into a container, or to another machine. Raises OSError.
    """
    paths = parse_qs(urlsplit(uri).query).get("socket")
    if not paths or Path(paths[0]).resolve().parent == STATUS_FOLDER.parent:
        return None
    return _listener_of(paths[0])[0]


def _listener_of(path: str) -> tuple[int, int]:
    """Return the pid and the uid of the process that listens on a socket."""
    with socket.socket(socket.AF_UNIX) as peer:
        peer.connect(path)
        credentials = peer.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return _CREDENTIALS.unpack(credentials)[:2]


def _home(uid: int, environment: Mapping[str, str]) -> str:
    return environment.get("HOME") or pwd.getpwuid(uid).pw_dir


def _name(uid: int, environment: Mapping[str, str]) -> str:
    if uid == 0:
        return SYSTEM
    folder = environment.get("XDG_RUNTIME_DIR") or environment.get("XDG_CACHE_HOME")
    folder = folder or f"{_home(uid, environment)}/.cache"
    return os.fsencode(Path(folder, "libvirt")).decode(errors="replace")


def daemons_that_see(folder: Path) -> dict[int, str]:
    """Return the pid and the program of each running daemon that has ``folder`` at the same path.

    A daemon in a container has a folder of its own.
    """
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has ended, or belongs to another user
            program = (process / "comm").read_text(errors="replace").strip()
            if program in PROGRAMS and folder.samefile(seen_by(int(process.name), folder)):
                found[int(process.name)] = program
    # A daemon's child has the daemon's name until it executes QEMU or a hook.
    return {pid: program for pid, program in found.items() if _parent(pid) not in found}


def seen_by(pid: int, path: Path) -> Path:
    """Return a path to the file that is at ``path`` in the mounts of the process ``pid``."""
    return Path(f"/proc/{pid}/root{path}")


def has_loaded(pid: int, library: Path) -> bool:
    """Return whether the process has loaded ``library``, even if the file was replaced since."""
    with suppress(OSError):
        return os.fsencode(Path(*library.parts[-2:])) in Path(f"/proc/{pid}/maps").read_bytes()
    return False


def has_replaced(pid: int, library: Path) -> bool:
    """Return whether the process has loaded a file that is no longer the one at ``library``."""
    return has_loaded(pid, library.with_name(f"{library.name} (deleted)"))


def is_starting(pid: int) -> bool:
    """Return whether a daemon is still loading its drivers, or reconnecting to its guests."""
    # libvirt names these threads in daemonStateInit and qemuProcessReconnectHelper. The order
    # matters: daemon-init starts a thread init-GUEST for each guest before it ends.
    return "daemon-init" in _thread_names(pid) or bool(reconnecting_guests(pid))


def reconnecting_guests(pid: int) -> list[str]:
    """Return the guests to which a daemon is still reconnecting. A name is cut after ten bytes."""
    return [name.removeprefix("init-") for name in _thread_names(pid) if name.startswith("init-")]


def _thread_names(pid: int) -> list[str]:
    names = []
    with suppress(OSError):  # the process has ended
        for thread in Path(f"/proc/{pid}/task").iterdir():
            with suppress(OSError):  # the thread has ended
                names.append((thread / "comm").read_text(errors="replace").strip())
    return names


def start_time(pid: int) -> float:
    """Return when a process began, in seconds since the boot. Raises OSError."""
    return _stat_field(pid, 22) / os.sysconf("SC_CLK_TCK")


def _parent(pid: int) -> int:
    with suppress(OSError):
        return _stat_field(pid, 4)
    return 0


def _stat_field(pid: int, number: int) -> int:
    """Return a field by its number in proc_pid_stat(5)."""
    return int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[number - 3])
