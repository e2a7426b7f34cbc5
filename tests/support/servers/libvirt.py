"""The fixtures `libvirtd` (libvirt's test driver) and `libvirt_pair` (two hosts with QEMU).

Each daemon has its own folder and loads only the drivers that it needs. When the tests run as root,
the daemon runs as the user nobody, because a root daemon would use the host's libvirt directories.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
import pwd
import shutil
import signal
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from support.servers.machine import TIMEOUT
from support.servers.node import wait_for
from support.servers.plan import skip_missing_libvirt
from support.servers.reaper import name_of_this_run

DRIVERS = "libvirt/connection-driver"
QEMU = "libvirt_driver_qemu.so"
PORTS, MORE_PORTS = range(49152, 49184), range(49184, 49216)
"""Ports for incoming migrations. The two daemons share one host, so each has its own range."""
INSTALL_HINT = (
    """libvirt-python: pip install -e '.[libvirt]', with libvirt-dev, pkg-config and gcc"""
)


def require_libvirt() -> Any:
    """Import and return the libvirt module; skip or fail the test if it is not installed."""
    if importlib.util.find_spec("libvirt") is None:
        skip_missing_libvirt(f"no {INSTALL_HINT}")
    libvirt = importlib.import_module("libvirt")
    libvirt.registerErrorHandler(lambda *_: None, None)  # by default, each error is printed too
    return libvirt


class Libvirtd:
    """A libvirt daemon. The path of its ``folder`` must be short enough for a socket."""

    def __init__(self, folder: Path, ports: range, *drivers: Path) -> None:
        self.folder = folder
        self._log = folder / "log"
        self._ports = ports
        self._drivers = drivers
        self._process: subprocess.Popen[bytes] | None = None

    def uri(self, driver: str) -> str:
        """Return the URI for `libvirt.open`. ``driver`` is ``test`` or ``qemu``."""
        path = {"test": "test+unix:///default", "qemu": "qemu:///session"}[driver]
        return f"{path}?socket={self.folder / 'libvirt-sock'}"

    def start(self) -> None:
        for name in ("cache", "data", "drivers", "config/libvirt"):
            (self.folder / name).mkdir(parents=True)
        for driver in self._drivers:
            (self.folder / "drivers" / driver.name).symlink_to(driver)
        (self.folder / "libvirtd.conf").write_text(
            f'unix_sock_dir = "{self.folder}"\nauth_unix_rw = "none"\n'
            f'log_outputs = "3:stderr"\nhost_uuid = "{uuid.uuid4()}"\n'
        )
        (self.folder / "config/libvirt/qemu.conf").write_text(
            'security_driver = "none"\n'
            f"migration_port_min = {self._ports[0]}\nmigration_port_max = {self._ports[-1]}\n"
        )
        home = str(self.folder)
        xdg = {f"XDG_{name.upper()}_HOME": f"{home}/{name}" for name in ("cache", "data")}
        xdg |= {"XDG_CONFIG_HOME": f"{home}/config", "XDG_RUNTIME_DIR": home, "HOME": home}
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [_daemon(), "-f", f"{home}/libvirtd.conf", "-p", f"{home}/pid"],
                env=os.environ | xdg | {"LIBVIRT_DRIVER_DIR": f"{home}/drivers"},
                cwd=home, stdout=log, stderr=log, **_as_nobody(self.folder),
            )  # fmt: skip
        wait_for(self._is_ready, f"libvirtd answers: {self._log}")

    def _is_ready(self) -> bool:
        if self._process is None or self._process.poll() is not None:
            pytest.fail(f"libvirtd has ended: {self._log.read_text()[-2000:]}")
        libvirt = require_libvirt()
        with suppress(libvirt.libvirtError):
            libvirt.open(self.uri("qemu" if self._drivers else "test")).close()
            return True
        return False

    def stop(self) -> None:
        """Destroy the guests, which would outlive the daemon, and then stop it."""
        if self._process is None:
            return
        libvirt = require_libvirt()
        with suppress(libvirt.libvirtError):
            conn = libvirt.open(self.uri("qemu" if self._drivers else "test"))
            for domain in conn.listAllDomains(libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE):
                domain.destroy()
            conn.close()
        self._process.send_signal(signal.SIGTERM)
        self._process.wait(TIMEOUT)


def _daemon() -> str:
    path = f"{os.environ['PATH']}:/usr/sbin"
    return shutil.which("libvirtd", path=path) or skip_missing_libvirt(
        "no libvirtd: install Debian's libvirt-daemon"
    )


def _as_nobody(folder: Path) -> dict[str, Any]:
    """If running as root, hand ``folder`` to the user nobody and return Popen's options for it."""
    if os.geteuid():
        return {}
    nobody = pwd.getpwnam("nobody")
    for path in (folder, *folder.rglob("*")):
        os.chown(path, nobody.pw_uid, nobody.pw_gid, follow_symlinks=False)
    return {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}


def _qemu() -> Path:
    """Return the path of libvirt's QEMU driver; skip or fail the test if it or QEMU is missing."""
    if shutil.which("qemu-system-x86_64") is None:
        skip_missing_libvirt("no qemu-system-x86_64: install Debian's qemu-system-x86")
    for root in ("/usr/lib/x86_64-linux-gnu", "/usr/lib64", "/usr/lib"):
        if (path := Path(root, DRIVERS, QEMU)).exists():
            return path
    return skip_missing_libvirt("no driver for QEMU: install Debian's libvirt-daemon-driver-qemu")


@contextmanager
def _started(ports: range, *drivers: Path) -> Iterator[Libvirtd]:
    require_libvirt()
    prefix = f"{name_of_this_run()}-libvirt-"  # the reaper finds leftovers by this name
    with tempfile.TemporaryDirectory(prefix=prefix, ignore_cleanup_errors=True) as folder:
        daemon = Libvirtd(Path(folder), ports, *drivers)
        try:
            daemon.start()
            yield daemon
        finally:
            daemon.stop()


@pytest.fixture(scope="module")
def libvirtd() -> Iterator[Libvirtd]:
    """Provide a daemon with the test driver. All connections see the same domain, ``test``."""
    with _started(PORTS) as daemon:
        yield daemon


@pytest.fixture(scope="module")
def libvirt_pair() -> Iterator[tuple[Libvirtd, Libvirtd]]:
    """Provide two daemons with the QEMU driver, between which guests can be migrated."""
    driver = _qemu()
    with ExitStack() as stack:
        first = stack.enter_context(_started(PORTS, driver))
        yield first, stack.enter_context(_started(MORE_PORTS, driver))
