"""Build and cache the files of a host: Debian's system, and the folder /opt with distjob.

``SUITE`` selects another Debian release, and ``MIRROR`` another mirror.
"""

from __future__ import annotations

import fcntl
import functools
import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from compat.releases import ROOT
from support.servers.debian import cache

SUITE = os.environ.get("SUITE") or "trixie"
FILES = Path(__file__).with_name("files")
PATH = "/usr/local/bin:/usr/sbin:/usr/bin"
PACKAGES = (
    *("linux-image-cloud-amd64", "tiny-initramfs", "systemd-sysv", "udev", "dbus", "apparmor"),
    *("ifupdown", "isc-dhcp-client", "iproute2", "procps", "ca-certificates"),
    *("libvirt-daemon-system", "libvirt-clients", "qemu-system-x86", "qemu-utils"),
    *("python3-libvirt", "python3-venv", "gcc", "libc6-dev", "redis-server"),
)
FIRMWARE = "/var/lib/libvirt/images/halt.rom"
"""The firmware of the guests. It only halts, so they use no processor time."""
_CONFIGURE = rf"""
echo debian >/etc/hostname
printf '127.0.0.1 localhost\n127.0.1.1 debian\n' >/etc/hosts
: >/etc/resolv.conf
head -c 65536 /dev/zero | tr '\0' '\364' >{FIRMWARE}
echo SHUTDOWN_TIMEOUT=1 >>/etc/default/libvirt-guests  # such a guest ignores the request
mkdir /etc/distjob
ln -s /opt/distjob/bin/distjob /usr/local/bin
systemd-machine-id-setup
systemctl enable serial-shell
systemctl disable redis-server
systemctl mask apt-daily.timer apt-daily-upgrade.timer
"""
_INSTALL = """
python3 -m venv --system-site-packages /opt/distjob
/opt/distjob/bin/pip install -q --no-index -f /opt/packages 'distjob-vm[cli,libvirt,redis,web]'
"""


def run(*command: str | Path, cwd: Path | None = None) -> str:
    """Run a command on this machine, and return its output."""
    return subprocess.check_output(command, cwd=cwd, text=True).strip()


def in_system(root: Path, opt: Path, script: str) -> list[str | Path]:
    """Return a command that runs ``script`` in the system ``root``, with ``opt`` at /opt."""
    enter = f'mount --bind "$1" "$0/opt"; exec env -i PATH={PATH} chroot "$0" sh -ec "$2"'
    return ["unshare", "--mount", "sh", "-ec", enter, root, opt, script]


def system(*more_packages: str) -> Path:
    """Return the root folder of an installed Debian. Do not change it."""
    packages = ",".join(PACKAGES + more_packages)

    def build(root: Path) -> None:
        run(
            *("unshare", "--mount", "--uts", "mmdebstrap", "--mode=root", "--variant=minbase"),
            "--skip=chroot/mount/sys",  # so that no package loads a policy into this kernel
            "--dpkgopt=force-unsafe-io",
            *(f"--dpkgopt=path-exclude=/usr/share/{name}/*" for name in ("doc", "locale")),
            *(f"--include={packages}", SUITE, root, *os.environ.get("MIRROR", "").split()),
        )
        run("cp", "-r", "--no-preserve=mode", f"{FILES}/.", root)
        run(*in_system(root, root / "opt", _CONFIGURE))

    files = [file.read_text() for file in sorted(FILES.rglob("*")) if file.is_file()]
    return cached("system", repr((packages, _CONFIGURE, files)).encode(), build)


@functools.cache
def product() -> Path:
    """Return a folder for /opt, with the working tree's venv and its packages."""

    def build(opt: Path) -> None:
        version = run("chroot", root, "/usr/bin/python3", "-V").split()[1]
        run(
            *(sys.executable, "-m", "pip", "download", "-q", "--only-binary=:all:"),
            *("--python-version", version, "-d", opt / "packages", f"{wheel}[cli,redis,web]"),
        )
        run(*in_system(root, opt, _INSTALL))

    with tempfile.TemporaryDirectory() as folder:
        root, wheel = system(), build_wheel(ROOT, Path(folder))
        return cached("product", wheel.read_bytes() + _INSTALL.encode(), build)


def build_wheel(source: Path, folder: Path) -> Path:
    """Build the wheel of a source tree in an empty folder. Equal trees give equal bytes."""
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder, cwd=source)
    return next(folder.glob("*.whl"))


def cached(kind: str, inputs: bytes, build: Callable[[Path], None]) -> Path:
    """Return a folder that ``build`` has filled, once for the same ``inputs``."""
    folder = cache() / f"stock-{SUITE}" / f"{kind}-{hashlib.sha256(inputs).hexdigest()[:12]}"
    folder.parent.mkdir(parents=True, exist_ok=True)
    with folder.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            shutil.rmtree(new := folder.with_suffix(".new"), ignore_errors=True)
            new.mkdir()
            build(new)
            new.rename(folder)
    return folder
