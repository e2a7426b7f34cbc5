"""A stock host in a container with systemd. Its disk survives a power-off."""

from __future__ import annotations

import os
import secrets
import signal
import subprocess
from pathlib import Path

from compat.releases import Release
from support.stock import images
from support.stock.host import Host, until
from support.stock.network import Network

_BOOT = Path(__file__).with_name("boot-container.sh")
_NAMESPACES = "--mount", "--uts", "--ipc", "--cgroup", "--pid"
_CAPABILITIES = (
    "--bounding-set=-all,+chown,+dac_override,+fowner,+fsetid,+kill,+setgid,+setuid,+setpcap"
    ",+sys_chroot,+sys_admin"
)
_ENVIRONMENT = {"PATH": images.PATH, "HOME": "/root", "LIBVIRT_DEFAULT_URI": "qemu:///system"}
_RESCUE = f"""
mkdir -p rescue work/root
mount -o bind,ro "$0" rescue
mount -t proc -o ro proc rescue/proc
mount -t overlay host -o "lowerdir=$0,upperdir=disk/root,workdir=work/root" rescue/mnt
exec env -i PATH={images.PATH} chroot rescue sh -ec "$1"
"""


class Container(Host):
    """A booted host on which `setup` has not run, or a copy of the disk of ``clone_of``.

    ``opt`` replaces the folder /opt, which has distjob by default. The script ``before_boot`` runs
    in a rescue system that has a clone's disk at /mnt.
    """

    def __init__(
        self,
        network: Network,
        name: str = "",
        clone_of: Container | None = None,
        *,
        opt: Path | None = None,
        before_boot: str = "",
    ) -> None:
        self._network, self._first_name = network, name
        self.opt: Path = clone_of.opt if clone_of else opt or images.product()
        self.folder = network.new_folder()
        cgroups = images.run("findmnt", "-fnt", "cgroup2", "-o", "TARGET")
        self._cgroup = Path(cgroups, f"distjob-stock-{secrets.token_hex(4)}")
        if clone_of:
            images.run("cp", "-a", clone_of.folder / "disk", self.folder)
        if before_boot:
            rescue = "unshare", "--mount", "--net", "--pid", "--fork", "sh", "-ec", _RESCUE
            images.run(*rescue, images.system(), before_boot, cwd=self.folder)
        network.cleanup.callback(self._remove_cgroup)
        self.power_on()
        self.await_boot()
        if not clone_of:
            self.use_store("127.0.0.1")

    @property
    def is_on(self) -> bool:
        """Whether the host has power."""
        return self._process.poll() is None

    def execute(self, script: str) -> tuple[int, str]:
        assert self.is_on, "the container is off"
        enter = "nsenter", f"--target={self._init}", "--net", *_NAMESPACES
        result = subprocess.run(
            [*enter, "setpriv", _CAPABILITIES, "sh", "-ec", script],
            env=_ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
            check=False,
        )
        return result.returncode, result.stdout.strip()

    def power_on(self) -> None:
        """Begin to boot; see `await_boot`."""
        self._cgroup.mkdir()
        self._process = self._network.spawn(
            self.folder,
            *("sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', self._cgroup),
            *("env", "-i", f"PATH={images.PATH}", "container=other"),
            *("unshare", *_NAMESPACES, "--kill-child", "sh", _BOOT),
            *(images.system(), self.opt, self._first_name, _CAPABILITIES),
        )
        children = Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children")
        until(lambda: children.read_text() or not self.is_on)
        self._init = int(children.read_text())
        # Until then, a script would see the files of this machine.
        until(lambda: Path(f"/proc/{self._init}/comm").read_text() == "systemd\n")

    def cut_power(self) -> None:
        """Kill all processes at once."""
        self._process.kill()
        self._process.wait()
        self._remove_cgroup()

    def shut_down(self) -> None:
        """Power off as ``systemctl poweroff`` does."""
        os.kill(self._init, signal.SIGRTMIN + 4)
        self._process.wait()
        self._remove_cgroup()

    def reboot(self) -> None:
        """Shut down, and boot again."""
        self.shut_down()
        self.power_on()
        self.await_boot()

    def copy(self, source: Path, target: str) -> None:
        """Copy a folder of this machine to the host."""
        images.run("cp", "-rT", source, f"/proc/{self._init}/root{target}")

    def install(self, release: Release | None = None) -> None:
        """Replace the package in /opt/distjob with a release, or with the working tree."""
        folder = f"/opt/{release.version if release else 'packages'}"
        if release:
            release.check_out(source := self._network.new_folder())
            wheel = images.build_wheel(source, source / "dist")
            self.copy(wheel.parent, folder)
        options = f"--no-index --no-deps --force-reinstall -f {folder}"
        self.run(f"/opt/distjob/bin/pip install distjob-vm {options}")

    def migrate(self, guest: str, target: Container) -> None:
        """Migrate a guest live."""
        with target.listening() as uri:
            self.run(f"virsh migrate --live {guest} {uri} tcp://127.0.0.1")

    def _remove_cgroup(self) -> None:
        if self._cgroup.exists():
            until(lambda: "populated 0" in (self._cgroup / "cgroup.events").read_text())
            images.run("find", self._cgroup, "-depth", "-type", "d", "-delete")
