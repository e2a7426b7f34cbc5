"""A private libvirt daemon with QEMU and a store, for commands that run under ``libvirt exec``."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from support.servers.libvirt import PORTS, Libvirtd, qemu_driver, require_libvirt, started_libvirtd

GUEST = """<domain type='qemu'><name>{name}</name><memory unit='MiB'>32</memory><vcpu>1</vcpu>
<os><type arch='x86_64' machine='pc'>hvm</type><boot dev='network'/></os><devices>{disk}
<controller type='usb' model='none'/><memballoon model='none'/></devices></domain>"""
DISK = """<disk type='file' device='disk'><driver name='qemu' type='qcow2'/><source file='{}'/>
<target dev='vda' bus='virtio'/></disk>"""


class QemuHost:
    """A daemon, and a connection to it that takes no jobs."""

    def __init__(self, daemon: Libvirtd) -> None:
        self.folder = daemon.folder
        self.socket = daemon.folder / "libvirt-sock"
        self.uri = f"qemu+unix:///session?socket={self.socket}"
        self.conn = require_libvirt().open(self.uri)
        self._numbers = itertools.count(1)

    def define(self, *, disk: bool = False) -> Any:
        """Define a new guest, which idles in its BIOS when it is started."""
        name = f"g{next(self._numbers)}"  # a socket has it in its path, which must be short
        image = self.folder / f"{name}.qcow2"
        if disk:
            subprocess.run(["qemu-img", "create", "-qf", "qcow2", image, "8M"], check=True)
            image.chmod(0o666)
        return self.conn.defineXML(GUEST.format(name=name, disk=DISK.format(image) if disk else ""))

    def qemu_pid(self, guest: Any) -> int:
        return int((self.folder / f"libvirt/qemu/run/{guest.name()}.pid").read_text())


@contextmanager
def started_host(keepalive: tuple[int, int]) -> Iterator[QemuHost]:
    """Run a daemon with these values of ``keepalive_interval`` and ``keepalive_count``."""
    qemu = qemu_driver()
    storage = qemu.with_name("libvirt_driver_storage.so")
    settings = "keepalive_interval = {}\nkeepalive_count = {}\n".format(*keepalive)
    with started_libvirtd(PORTS, qemu, storage, settings=settings) as daemon:
        host = QemuHost(daemon)
        with closing(host.conn):
            yield host


def exec_command(config: Path, keepalive: tuple[int, int] | None = None) -> list[str]:
    """Return the words that precede a command under ``distjob libvirt exec``."""
    option = ["--keepalive", "{},{}".format(*keepalive)] if keepalive else []
    return [sys.executable, "-m", "distjob", "libvirt", "exec", f"--config={config}", *option, "--"]


def write_settings(file: Path, settings: Mapping[str, Any]) -> Path:
    file.write_text(json.dumps(settings))
    return file


def environment(**variables: object) -> dict[str, str]:
    """Return the environment for a libvirt client, which must never start a daemon itself."""
    added = {name: str(value) for name, value in variables.items()}
    return os.environ | {"LIBVIRT_AUTOSTART": "0"} | added


def title_of(guest: Any) -> str:
    """Return the title in the guest's persistent definition."""
    libvirt = require_libvirt()
    return guest.metadata(libvirt.VIR_DOMAIN_METADATA_TITLE, None, libvirt.VIR_DOMAIN_AFFECT_CONFIG)


def set_title(guest: Any, title: str) -> None:
    libvirt = require_libvirt()
    kind, flags = libvirt.VIR_DOMAIN_METADATA_TITLE, libvirt.VIR_DOMAIN_AFFECT_CONFIG
    guest.setMetadata(kind, title, None, None, flags)
