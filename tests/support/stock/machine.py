"""A stock host in an emulated virtual machine, whose libvirt has unchanged settings.

Its clock counts instructions while it is busy, so slow emulation does not trigger timeouts.
Security policies are loaded only into this machine's own kernel.
"""

from __future__ import annotations

import base64
import os
import shutil
import socket
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from support.stock import images
from support.stock.host import Host, until
from support.stock.network import Network

_QEMU = """qemu-system-x86_64 -accel tcg -icount shift=0,sleep=on -m 2048 -nodefaults -display none
-serial file:console -serial unix:shell,server=on,wait=off
-drive if=none,id=disk,file=disk,format=raw,cache=unsafe -device nvme,serial=1,drive=disk
-netdev user,id=link,ipv6=off -device virtio-net-pci,netdev=link,romfile= -device virtio-rng-pci"""
_KERNEL = "root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet net.ifnames=0 mitigations=off"
_STORE = "10.0.2.2"
"""QEMU forwards this address to the loopback of the `Network`."""
_SELINUX_PACKAGES = "selinux-basics", "selinux-policy-default"
_ENABLE_SELINUX = """
sed -i s/^SELINUX=.*/SELINUX=enforcing/ /etc/selinux/config
setfiles -F -m /etc/selinux/default/contexts/files/file_contexts / /opt
rm -f /.autorelabel
"""


class Machine(Host):
    """A booted host named debian, which enforces Debian's policy of the module ``security``."""

    def __init__(self, network: Network, security: Literal["apparmor", "selinux"]) -> None:
        self._network, self._folder = network, network.new_folder()
        has_selinux = security == "selinux"
        system = images.system(*_SELINUX_PACKAGES * has_selinux)
        self._make_disk(system, _ENABLE_SELINUX * has_selinux)
        self._command = (
            *_QEMU.split(),
            *("-uuid", str(uuid.uuid4())),
            *("-kernel", next(system.glob("boot/vmlinuz-*"))),
            *("-append", f"{_KERNEL} security={security}"),
        )
        self.power_on()
        self.await_boot()
        self.use_store(_STORE)

    def execute(self, script: str) -> tuple[int, str]:
        mark, output = uuid.uuid4().hex, ""
        with self._serial_port() as port, port.makefile(errors="replace") as lines:
            port.sendall(b"%s %s\n" % (mark.encode(), base64.b64encode(script.encode())))
            for line in lines:
                if line.startswith(mark):
                    return int(line.removeprefix(mark)), output.strip()
                output += line
        raise EOFError(f"the machine has ended: {output}")

    def power_on(self) -> None:
        """Boot until scripts can run; see `await_boot`."""
        (console := self._folder / "console").write_text("")
        self._process = self._network.spawn(self._folder, *self._command)

        def is_ready() -> bool:
            assert self._process.poll() is None, "QEMU has ended"
            return b"serial-shell-ready" in console.read_bytes()

        try:
            until(is_ready, 900)
        finally:
            print(console.read_text(errors="replace"))

    def cut_power(self) -> None:
        """Kill the machine. Its files are flushed first, as if they had been written long ago."""
        self.run("sync")
        self._process.kill()
        self._process.wait()

    def shut_down(self) -> None:
        """Power off in order."""
        self.run("systemd-run --on-active=2 --timer-property=AccuracySec=1 systemctl poweroff")
        self._process.wait()

    def _make_disk(self, system: Path, script: str) -> None:
        root = self._folder / "root"
        images.run("cp", "-a", system, root)
        images.run("cp", "-aT", images.product(), root / "opt")
        images.run(*images.in_system(root, root / "opt", script))
        images.run("mke2fs", "-q", "-t", "ext4", "-d", root, self._folder / "disk", "2G")
        shutil.rmtree(root)

    @contextmanager
    def _serial_port(self) -> Iterator[socket.socket]:
        with socket.socket(socket.AF_UNIX) as port:
            folder = os.open(self._folder, os.O_PATH)  # its path can be too long for a socket
            try:
                port.connect(f"/proc/self/fd/{folder}/shell")
            finally:
                os.close(folder)
            yield port
