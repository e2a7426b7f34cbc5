"""A host with libvirt's system daemon and the installed wheel, in namespaces of its own.

The host has private overlays of /etc, /usr and /var, an empty /run, and its own processes. The
checkout is hidden. It shares only the network, so that it reaches a store on loopback.
"""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
import sysconfig
import tempfile
import zipfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.servers.libvirt import qemu_driver, require_libvirt
from support.wait import until

ROOT = Path(__file__).parents[2]
_BOOT = """
set -eu
mount -t tmpfs host "$1"
cp -a "$2" "$1/wheel"
mkdir "$1/packages" "$1/drivers"
mount -o bind,ro "$3" "$1/packages"
for name in etc usr var; do
    mkdir "$1/$name" "$1/$name.work"
    mount -t overlay host -o "lowerdir=/$name,upperdir=$1/$name,workdir=$1/$name.work" "/$name"
done
for hidden in /run /sys/fs/cgroup /etc/libvirt /etc/systemd/system "$4"; do
    mkdir -p "$hidden" && mount -t tmpfs -o mode=755 host "$hidden"
done
ln -s "$5" "$1/drivers/"
printf %s "$6" >/usr/local/bin/distjob
chmod 755 /usr/local/bin/distjob
cat >/etc/libvirt/qemu.conf <<END
user = "root"
group = "root"
security_driver = "none"
stdio_handler = "file"
namespaces = []
cgroup_controllers = []
END
echo 'auth_unix_rw = "none"' >/etc/libvirt/libvirtd.conf
for name in libvirt-qemu qemu; do  # the default user must exist, even if qemu.conf names another
    echo "$name:x:64055:64055::/:/bin/false" >>/etc/passwd
    echo "$name:x:64055:" >>/etc/group
done
hostname host-a
echo ready
cat >/dev/null  # while it waits, this shell reaps the orphans of the host
true
"""


class SystemHost:
    """Runs shell commands on the host."""

    def __init__(self, init: int, folder: Path) -> None:
        self._enter = ["nsenter", "--target", str(init), "--mount", "--pid", "--uts", "--wd=/"]
        self._folder = folder

    def run(self, script: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run ``script``. Its stderr is part of the result's stdout."""
        path = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
        result = subprocess.run(
            [*self._enter, "sh", "-ec", script],
            env={"PATH": path, "LC_ALL": "C.UTF-8", "LIBVIRT_DEFAULT_URI": "qemu:///system"},
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, check=False,
        )  # fmt: skip
        assert not (check and result.returncode), result.stdout
        return result

    def restart_daemon(self, mounts: str = "true", until_works: str = "virsh list") -> None:
        """Restart the daemon, after the command ``mounts`` has changed only its own mounts."""
        if pid := self.run("cat /run/libvirtd.pid 2>/dev/null || true").stdout.strip():
            self.run(f"kill -9 {pid}; rm /run/libvirtd.pid /run/libvirt/libvirt-sock")
            until(lambda: not self.run(f"ls /proc/{pid}/fd 2>/dev/null || true").stdout, 60)
        daemon = shlex.quote(f"{mounts} && exec libvirtd")
        self.run(
            f"LIBVIRT_DRIVER_DIR={self._folder}/drivers unshare --mount sh -c {daemon}"
            " >>/run/log 2>&1 &"
        )
        until(lambda: self.run(until_works, check=False).returncode == 0, 120)


@contextmanager
def started_system_host() -> Iterator[SystemHost]:
    """Build the wheel, and run a host that has it. The caller starts the daemon."""
    require_libvirt()
    driver = qemu_driver()
    if os.geteuid() or subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("a private system daemon needs root and CAP_SYS_ADMIN")
    with tempfile.TemporaryDirectory(prefix="distjob-host-") as name:
        build, folder = Path(name, "build"), Path(name, "host")
        folder.mkdir()
        command = [sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", build]
        subprocess.run(command, cwd=ROOT, check=True, capture_output=True)
        with zipfile.ZipFile(next(build.glob("*.whl"))) as wheel:
            wheel.extractall(build / "wheel")
        # The packages are read-only. They have bytecode, unless this run keeps its own elsewhere.
        bytecode = f"{folder}/bytecode" if sys.pycache_prefix else None
        script = (
            f"#!{os.path.realpath(sys.executable)} -S\nimport sys\n"
            f"sys.path[:0] = ['{folder}/wheel', '{folder}/packages']\n"
            f"sys.pycache_prefix = {bytecode!r}\n"
            "from distjob.cli import main\nmain()\n"
        )
        arguments = folder, build / "wheel", sysconfig.get_path("purelib"), ROOT, driver, script
        unshare = "unshare --mount --uts --pid --kill-child --mount-proc sh -c".split()  # noqa: SIM905
        with subprocess.Popen(
            [*unshare, _BOOT, "sh", *arguments],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd="/",
        ) as process:  # fmt: skip
            assert process.stdout.readline() == "ready\n"
            init = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()
            yield SystemHost(int(init), folder)  # closing stdin ends all its processes
