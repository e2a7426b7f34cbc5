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
from importlib.util import find_spec

from distjob.errors import BackendUnavailable

TIMEOUT = 10.0
"""Seconds after which a daemon counts as hanging."""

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
_DOMINFO = re.compile(r"^Name: +(.*)\nUUID: +(\S+)$", re.MULTILINE)


def uuid_of(name: str) -> str | None:
    """Return the UUID of the guest ``name``, or None if libvirt has none or does not run here.

    Raises:
        BackendUnavailable: The daemon hangs or fails, or that of LIBVIRT_DEFAULT_URI is down.
    """
    command, is_chosen = _command(name), bool(os.environ.get("LIBVIRT_DEFAULT_URI"))
    if command is None and is_chosen:
        raise BackendUnavailable("neither virsh nor libvirt-python is installed")
    if command is None or "\0" in name:
        return None
    # Without a URI, libvirt would start a session daemon for any user but root.
    variables = {"LC_ALL": "C"} if is_chosen else {"LC_ALL": "C", "LIBVIRT_AUTOSTART": "0"}
    try:
        done = subprocess.run(  # noqa: S603  no shell reads the name
            [word.encode(errors="surrogateescape") for word in command],
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=TIMEOUT,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise BackendUnavailable(f"it has not answered within {TIMEOUT:g} s") from None
    except OSError as error:
        raise BackendUnavailable(str(error)) from None
    if found := _DOMINFO.search(done.stdout.decode(errors="replace")):
        # virsh takes a number for the id of a running guest, which is not that guest's name.
        return found[2] if found[1] == name.lstrip(" ") else None
    problem = done.stderr.decode(errors="replace").strip()
    if _NO_GUEST in problem:
        return None
    if _NO_DAEMON in problem and not is_chosen:  # many machines have a client, but no daemon
        return None
    raise BackendUnavailable(problem.rpartition("\n")[2].removeprefix("error: ") or "no answer")


def _command(name: str) -> list[str] | None:
    """Return the command that describes the guest, or None if libvirt is not installed."""
    if virsh := shutil.which("virsh"):
        return [virsh, "--readonly", "dominfo", f"--domain={name}"]
    if find_spec("libvirt"):
        return [sys.executable, "-P", "-X", "utf8", "-c", _WITHOUT_VIRSH, name]
    return None
