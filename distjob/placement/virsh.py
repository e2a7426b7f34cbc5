"""Ask the libvirt daemon that ``virsh`` would use for the UUID of a guest.

The lookup is read-only. It runs in a child process, because a call into libvirt has no timeout, and
a daemon that hangs would block it for ever.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from distjob.errors import BackendUnavailable

TIMEOUT = 10.0
"""Seconds after which a daemon counts as hanging."""
DEFINITIONS = Path("/etc/libvirt/qemu")
"""The folder in which the system's daemon keeps a file for each persistent guest."""
SOCKETS = Path("/run/libvirt")
"""The folder of the sockets of the system's daemons, both of libvirtd and of the modular ones."""

_URI = "LIBVIRT_DEFAULT_URI"
_SYSTEM_URI = re.compile(r"qemu:///system(?:\?socket=(?P<socket>[^&%]+))?")
_NO_GUEST, _NO_DAEMON = "failed to get domain", "failed to connect"
"""The words of virsh's errors, in the C locale."""
_WITHOUT_VIRSH = f"""
import os, sys, libvirt
libvirt.registerErrorHandler(lambda *_: None, None)
try:
    conn = libvirt.openReadOnly(os.environ.get("LIBVIRT_DEFAULT_URI") or None)
except libvirt.libvirtError as error:
    sys.exit(f"{_NO_DAEMON}: {{error}}")
try:
    guest = conn.lookupByName(sys.argv[1])
except libvirt.libvirtError as error:
    sys.exit("{_NO_GUEST}" if error.get_error_code() == libvirt.VIR_ERR_NO_DOMAIN else str(error))
print(f"Name: {{guest.name()}}\\nUUID: {{guest.UUIDString()}}")
"""
"""A program that answers as ``virsh dominfo`` does, for a machine with only libvirt-python."""
_DOMINFO = re.compile(r"^Name: +(.*)\nUUID: +(\S+)$", re.MULTILINE | re.DOTALL)


class Guest(NamedTuple):
    """The guest for which virsh takes an argument."""

    uuid: str
    has_the_name: bool
    """Whether the argument is the guest's name, and not its id or its UUID."""


def chosen_uri() -> str | None:
    """Return the URI that virsh takes from the environment, or None if no variable has one."""
    return os.environ.get("VIRSH_DEFAULT_CONNECT_URI") or os.environ.get(_URI) or None


def has_client() -> bool:
    """Return whether virsh or libvirt-python is installed."""
    return _command("") is not None


def find_guest(name: str) -> Guest | None:
    """Return the guest that ``name`` means, or None if libvirt has none or does not run here.

    Raises:
        BackendUnavailable: The daemon hangs or fails. Or it is down, although a variable has chosen
            it, or this host has a definition of the guest.
    """
    if "\0" in name:
        return None
    is_defined = os.access(f"{DEFINITIONS}/{name}.xml", os.F_OK)
    if uri := chosen_uri():
        return _ask(name, {_URI: uri}, is_required=is_defined or _may_have_daemon(uri))
    # By default, any user but root asks a session daemon, which libvirt would start if necessary.
    is_root = os.geteuid() == 0
    guest = _ask(name, {"LIBVIRT_AUTOSTART": "0"}, is_required=is_defined and is_root)
    if guest is None and not is_root and DEFINITIONS.parent.exists():
        return _ask(name, {_URI: "qemu:///system"}, is_required=is_defined)
    return guest


def guest_named_as_uuid(name: str) -> str | None:
    """Return the UUID of the guest whose name is ``name``, a UUID. A failed daemon has none."""
    # A script in a hook of libvirt, which runs as root and without the variables, gives a UUID so
    # that the daemon is not called while it waits for that script.
    if os.geteuid() != 0 or chosen_uri() or _is_name_of_other_uuid(name):
        with suppress(BackendUnavailable):
            guest = find_guest(name)
            return guest.uuid if guest and guest.has_the_name else None
    return None


def _is_name_of_other_uuid(name: str) -> bool:
    """Return whether the system's daemon has the file of a guest ``name`` with another UUID."""
    for folder in DEFINITIONS, SOCKETS / "qemu":  # the second has those of running guests
        with suppress(OSError):
            return f"<uuid>{name}</uuid>".encode() not in (folder / f"{name}.xml").read_bytes()
    return False


def _may_have_daemon(uri: str) -> bool:
    """Return False if ``uri`` names the system's daemon, and this machine has none.

    Ubuntu's client package exports that URI for every user, also on a machine without a daemon.
    """
    if not (system := _SYSTEM_URI.fullmatch(uri)):
        return True
    # A stopped daemon may have removed its socket, but it leaves the folder.
    if system["socket"]:
        return _may_exist(Path(system["socket"]).parent)
    # A reboot empties /run, and the daemon may have failed to start since.
    return _may_exist(SOCKETS) or _may_exist(DEFINITIONS)


def _may_exist(path: Path) -> bool:
    try:
        path.stat()
    except OSError as error:  # on some systems, only root may enter /etc/libvirt
        return not isinstance(error, FileNotFoundError)
    return True


def _ask(name: str, variables: dict[str, str], *, is_required: bool) -> Guest | None:
    """Look up a guest. A daemon that is unreachable has no guests, unless it ``is_required``."""
    command = _command(name)
    if command is None and is_required:
        raise BackendUnavailable("neither virsh nor libvirt-python is installed")
    if command is None:
        return None
    output, problem = _run(command, variables)
    if found := _DOMINFO.search(output):
        if name.lstrip(" ") == found[1]:
            return Guest(found[2], has_the_name=True)
        # virsh tries the id and the UUID before the name, and cannot be told otherwise.
        names, _ = _run([command[0], "--readonly", "list", "--all", "--name"], variables)
        if name in names.splitlines():
            raise BackendUnavailable(f"that name is also the id of the guest {found[1]!r}")
        return Guest(found[2], has_the_name=False)
    # Many machines have a client, but no daemon.
    if _NO_GUEST in problem or (_NO_DAEMON in problem and not is_required):
        return None
    raise BackendUnavailable(problem.rpartition("\n")[2].removeprefix("error: ") or "no answer")


def _run(command: list[str], variables: dict[str, str]) -> tuple[str, str]:
    """Return the standard output and the standard error of ``command``."""
    try:
        done = subprocess.run(  # noqa: S603  no shell reads the name
            [word.encode(errors="surrogateescape") for word in command],
            env=os.environ | variables | {"LC_ALL": "C"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=TIMEOUT,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise BackendUnavailable(f"it has not answered within {TIMEOUT:g} s") from None
    except OSError as error:
        raise BackendUnavailable(str(error)) from None
    return done.stdout.decode(errors="replace"), done.stderr.decode(errors="replace").strip()


def _command(name: str) -> list[str] | None:
    """Return the command that describes the guest, or None if libvirt is not installed."""
    if virsh := shutil.which("virsh"):
        return [virsh, "--readonly", "dominfo", f"--domain={name}"]
    if find_spec("libvirt"):
        return [sys.executable, "-P", "-X", "utf8", "-c", _WITHOUT_VIRSH, name]
    return None
