"""Find out whether the installed hook works, by a start of a test guest that the hook refuses.

libvirt kills every running guest at its next restart if it cannot execute the hook. Only the daemon
itself can show that it can, because its mounts and its SELinux or AppArmor policy apply. The test
guest has a missing disk, so QEMU does not start even if the hook is not called.

This is the only module of the package that uses libvirt-python, which it imports late.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from distjob._util.extras import missing_extra
from distjob.errors import ConfigError
from distjob.hypervisor.files import LAUNCHER
from distjob.hypervisor.hook import PROBE_REPLY, PROBE_UUID

URI = "qemu:///system"
ENVIRONMENT = {
    "LC_ALL": "C",
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
}
"""A hook inherits this from a daemon that systemd has started."""
_NAME, _DISK = "distjob-probe", "/nonexistent/distjob-probe"
_XML = f"""<domain type='{{}}'><name>{_NAME}</name><uuid>{PROBE_UUID}</uuid>
<memory unit='MiB'>16</memory><os><type>hvm</type></os><devices>
<disk type='file'><source file='{_DISK}'/><target dev='vda' bus='virtio'/></disk>
</devices></domain>"""


class Inconclusive(Exception):
    """The start has failed for a reason that says nothing about the hook."""


def run_hook(launcher: Path, *, with_store: bool = True) -> None:
    """Execute the launcher as libvirt would. Raise ConfigError if that fails."""
    try:
        result = subprocess.run(  # noqa: S603
            [launcher, _NAME, "prepare" if with_store else "started", "begin", "-"],
            input=_XML.format("qemu"),
            env=ENVIRONMENT,
            cwd="/",
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
        )
    except OSError as error:
        raise cannot_execute(launcher, error.strerror) from error
    if (PROBE_REPLY not in result.stderr) if with_store else result.returncode:
        cause = " ".join(result.stderr.split()) or (
            "it admits the test guest; DISTJOB in distjob.conf must name this version of distjob"
        )
        raise ConfigError(f"the hook {launcher} does not work: {cause}")


def cannot_execute(launcher: Path, cause: object) -> ConfigError:
    """Return the error for a hook that cannot be executed."""
    return ConfigError(
        f"libvirt cannot execute {launcher}: {cause}. With that file in place, a restart of the"
        " daemon kills every guest. Allow the execution in its mount and the security policy"
    )


@contextmanager
def system_daemon() -> Iterator[Any]:
    """Yield a connection to the system daemon, or None if it is unreachable.

    The connection starts a daemon that systemd activates by its socket, and keeps it running.

    Raises:
        ConfigError: libvirt-python is not installed.
    """
    try:
        import libvirt
    except ModuleNotFoundError as error:
        raise ConfigError(missing_extra("a libvirt host", "libvirt")) from error

    libvirt.registerErrorHandler(lambda *_: None, None)  # by default, each error is printed too
    try:
        conn = libvirt.open(URI)
    except libvirt.libvirtError:
        conn = None
    if conn is None:
        yield None
    else:
        with closing(conn):
            yield conn


def is_called_by(conn: Any) -> bool:
    """Return whether the daemon calls the hook.

    Raises:
        ConfigError: The daemon calls the hook, and the hook fails.
        Inconclusive: The daemon cannot start the test guest, or another hook refuses it.
    """
    import libvirt

    try:
        kind = "kvm" if "<domain type='kvm'" in conn.getCapabilities() else "qemu"
        conn.createXML(_XML.format(kind), libvirt.VIR_DOMAIN_START_PAUSED).destroy()
    except libvirt.libvirtError as error:
        text = " ".join(str(error).split())
    else:
        return False
    if PROBE_REPLY in text:
        return True
    if found := re.search(rf"{LAUNCHER} {_NAME} prepare begin -\) (.*)", text):
        if " distjob: " in found[1]:  # the path of the launcher ends with that word, too
            raise ConfigError(f"the hook {LAUNCHER} fails when libvirt runs it: {found[1]}")
        raise cannot_execute(LAUNCHER, found[1])
    if _DISK in text:
        return False
    raise Inconclusive(f"could not verify that libvirt can execute the hook: {text}")


def running_guests(conn: Any) -> dict[str, str]:
    """Return the name of each active guest, by its UUID."""
    import libvirt

    domains = conn.listAllDomains(libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE)
    return {domain.UUIDString(): domain.name() for domain in domains}
