"""Label new files for SELinux, and find what its policy denies to libvirt's daemon.

distjob has no policy of its own. The probe shows whether the host's policy lets the hook work, but
only while the policy is enforced. The lock driver cannot be tried before the daemon restarts, so
the kernel is asked what the driver may do. Without SELinux, no function has an effect.
"""

from __future__ import annotations

import ctypes
import errno
import os
import socket
from collections.abc import Iterator
from pathlib import Path

from distjob.backend.findings import Finding, danger, warning
from distjob.errors import ConfigError
from distjob.hypervisor import daemons

_KERNEL = Path("/sys/fs/selinux")
_LABEL = "security.selinux"
_PERMISSIVE_DOMAIN = 1
"""A flag in the kernel's reply: it only logs the denials of this domain."""
_RISK = "a daemon that starts and cannot execute the hook kills every guest"


def label(new: Path, path: Path) -> None:
    """Label ``new`` before it is renamed to ``path``, which may be the same. Raises OSError.

    It gets the label of the file that it replaces, or else the one that restorecon would give it.
    """
    if _is_enabled():
        is_replacement = new != path and os.path.lexists(path)
        wanted = _label_of(path) if is_replacement else _default_label(path, new.lstat().st_mode)
        try:
            if wanted:
                os.setxattr(new, _LABEL, wanted + b"\0", follow_symlinks=False)
        except OSError as error:
            if error.errno != errno.ENOTSUP:  # some mounts have one label for all files
                raise


def is_enforcing() -> bool:
    """Return whether SELinux enforces its policy now."""
    return _is_enabled() and (_KERNEL / "enforce").read_text() == "1"


def check_mode() -> Iterator[Finding]:
    """Yield a finding if SELinux is permissive. It is a danger if the next boot ends that."""
    if _is_enabled() and not is_enforcing():
        at_boot = ctypes.c_int()
        _library().selinux_getenforcemode(ctypes.byref(at_boot))
        yield (danger if at_boot.value == 1 else warning)(
            f"SELinux is permissive, so the hook is untested under its policy, and {_RISK}",
            "run setenforce 1 and repeat this command before the host boots with SELinux enforcing",
        )


def unverified(cause: str) -> Finding:
    """Return the finding for a probe that was inconclusive because of ``cause``."""
    if is_enforcing():
        return danger(cause, f"repair that first, because SELinux is enforcing, and {_RISK}")
    return warning(cause)


def check_driver(path: Path, agent: socket.socket) -> None:
    """Raise ConfigError if a daemon may not use ``agent``, a connection to the socket ``path``."""
    if not is_enforcing():
        return
    peer = agent.getsockopt(socket.SOL_SOCKET, socket.SO_PEERSEC, 1024).rstrip(b"\0")
    needs = (
        (peer, "unix_stream_socket", "connectto"),
        (_label_of(path), "sock_file", "write"),
        # The driver's markers are in a subfolder, which inherits this label.
        *((_label_of(path.parent), "dir", one) for one in ("write", "add_name")),
    )
    for pid in daemons.daemons_that_see(path):
        domain = Path(f"/proc/{pid}/attr/current").read_bytes().rstrip(b"\0\n")
        for target, kind, permission in needs:
            if not _allows(domain, target, kind, permission):
                raise ConfigError(
                    f"SELinux denies libvirt's daemon {permission} on a {kind} of {target.decode()}"
                    f" for {path}, so no guest could start. Allow that, or use no lock driver"
                )


def _is_enabled() -> bool:
    return (_KERNEL / "class/file").exists()  # a policy is loaded


def _library() -> ctypes.CDLL:
    return ctypes.CDLL("libselinux.so.1", use_errno=True)


def _label_of(path: Path) -> bytes:
    return os.getxattr(path, _LABEL, follow_symlinks=False).rstrip(b"\0")


def _default_label(path: Path, mode: int) -> bytes | None:
    """Return the policy's label for ``path``, or None if it has none."""
    library, found = _library(), ctypes.c_char_p()
    library.set_matchpathcon_flags(2)  # MATCHPATHCON_NOTRANS: in the kernel's notation
    if library.matchpathcon(bytes(path), mode, ctypes.byref(found)) == 0:
        value = found.value
        library.freecon(found)
        return value
    if (code := ctypes.get_errno()) != errno.ENOENT:
        raise OSError(code, f"cannot find the SELinux label: {os.strerror(code)}", str(path))
    return None


def _allows(domain: bytes, target: bytes, kind: str, permission: str) -> bool:
    """Ask the kernel, as security_compute_av_flags(3) does."""
    folder = _KERNEL / "class" / kind
    bit = 1 << int((folder / "perms" / permission).read_text()) - 1
    with (_KERNEL / "access").open("r+b", buffering=0) as access:
        access.write(b" ".join((domain, target, (folder / "index").read_bytes())))
        allowed, *_, flags = access.read(256).split()
    return bool(int(allowed, 16) & bit or int(flags, 16) & _PERMISSIVE_DOMAIN)
