"""The fixtures `libvirtd` (libvirt's test driver) and `libvirt_pair` (two hosts with QEMU).

Each daemon has its own folder and loads only the drivers that it needs. When the tests run as root,
the daemon runs as the user nobody, because a root daemon would use the host's libvirt directories.

DISTJOB_TEST_LIBVIRT_ROOT names a folder with another libvirt to run; see `make libvirt-newest`.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
import pwd
import shlex
import shutil
import signal
import subprocess
import tempfile
import uuid
from collections.abc import Iterator, Mapping, Sequence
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
_WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
# Above Linux's ephemeral ports, which any outgoing connection can take. 47 workers fit there.
_FIRST_PORT = 61000 + 96 * (_WORKER % 47)
PORTS, MORE_PORTS, THIRD_PORTS = (range(_FIRST_PORT + n, _FIRST_PORT + n + 32) for n in (0, 32, 64))
"""Ports for incoming migrations. All daemons of all workers share one host, so each has its own."""
OTHER_ROOT = os.environ.get("DISTJOB_TEST_LIBVIRT_ROOT", "")
_KEEP_PTRACE = ("--inh-caps=+sys_ptrace", "--ambient-caps=+sys_ptrace")
"""A post-copy target needs this for userfaultfd, and sync then to read the daemon's environment."""
_CAPABILITIES: dict[str, bytes] = {}
"""The cached QEMU capabilities of earlier daemons. A new probe takes more than a second."""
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
    """A libvirt daemon. The path of its ``folder`` must be short enough for a socket.

    ``mounts`` maps mount points to the folders that only this daemon and its children see there.
    ``settings`` has further lines for libvirtd.conf.
    """

    def __init__(
        self,
        folder: Path,
        ports: range,
        *drivers: Path,
        mounts: Mapping[Path, Path] | None = None,
        settings: str = "",
    ) -> None:
        self.folder = folder
        self.environment: dict[str, str] = {}
        """Further variables for the daemon, from its next start on."""
        self._mounts = mounts or {}
        self._settings = settings
        self._capabilities = folder / "cache/libvirt/qemu/cache/capabilities"
        self._log = folder / "log"
        self._ports = ports
        self._drivers = drivers
        self._process: subprocess.Popen[bytes] | None = None

    def uri(self, driver: str) -> str:
        """Return the URI for `libvirt.open`. ``driver`` is ``test`` or ``qemu``."""
        path = {"test": "test+unix:///default", "qemu": "qemu:///session"}[driver]
        return f"{path}?socket={self.folder / 'libvirt-sock'}"

    def start(self) -> None:
        for name in (self._capabilities, "data", "drivers", "config/libvirt"):
            (self.folder / name).mkdir(parents=True)
        for name, content in _CAPABILITIES.items():
            (self._capabilities / name).write_bytes(content)
        for driver in self._drivers:
            (self.folder / "drivers" / driver.name).symlink_to(driver)
        (self.folder / "libvirtd.conf").write_text(
            f'unix_sock_dir = "{self.folder}"\nauth_unix_rw = "none"\n'
            f'log_outputs = "3:stderr"\nhost_uuid = "{uuid.uuid4()}"\n{self._settings}'
        )
        (self.folder / "config/libvirt/qemu.conf").write_text(
            'security_driver = "none"\nstdio_handler = "file"\n'
            f"migration_port_min = {self._ports[0]}\nmigration_port_max = {self._ports[-1]}\n"
        )
        _hand_to_nobody(self.folder)
        self._launch()

    def restart(self, how: signal.Signals = signal.SIGKILL) -> None:
        """End the daemon with a signal and start it again. Its guests keep running."""
        assert self._process is not None
        self._process.send_signal(how)
        self._process.wait(TIMEOUT)
        self._launch()

    def send_signal(self, how: signal.Signals) -> None:
        assert self._process is not None
        self._process.send_signal(how)

    def beside(self, command: Sequence[str]) -> list[str]:
        """Return a command that runs ``command`` with the daemon's user, rights and mounts."""
        if not self._mounts:
            return [*_as_nobody(), *command]
        command = [*_as_nobody(*_KEEP_PTRACE), *command]
        binds = [
            shlex.join(("mount", "-o", "bind,ro", str(source), str(point)))
            for point, source in self._mounts.items()
        ]
        script = " && ".join((*binds, f"exec {shlex.join(command)}"))
        return ["unshare", "--mount", "--propagation", "private", "sh", "-c", script]

    def _launch(self) -> None:
        home = str(self.folder)
        xdg = {f"XDG_{name.upper()}_HOME": f"{home}/{name}" for name in ("cache", "data")}
        xdg |= {"XDG_CONFIG_HOME": f"{home}/config", "XDG_RUNTIME_DIR": home, "HOME": home}
        variables = {"LIBVIRT_DRIVER_DIR": f"{home}/drivers"} | self.environment
        if OTHER_ROOT:
            variables["LIBVIRT_STORAGE_FILE_DIR"] = f"{_other_libraries()}/libvirt/storage-file"
        command = self.beside([*_daemon(), "-f", f"{home}/libvirtd.conf", "-p", f"{home}/pid"])
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                command, env=os.environ | xdg | variables, cwd=home, stdout=log, stderr=log
            )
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
        for file in self._capabilities.glob("*.xml"):
            _CAPABILITIES[file.name] = file.read_bytes()


def _daemon() -> list[str]:
    if OTHER_ROOT:  # with its own dynamic linker, so that hooks and QEMU keep the host's libraries
        libraries = _other_libraries()
        linker = (str(next(libraries.glob("ld-linux*"))), "--library-path", str(libraries))
        return [*linker, f"{OTHER_ROOT}/usr/sbin/libvirtd"]
    found = shutil.which("libvirtd", path=f"{os.environ['PATH']}:/usr/sbin")
    return [found or skip_missing_libvirt("no libvirtd: install Debian's libvirt-daemon")]


def _other_libraries() -> Path:
    return next(Path(OTHER_ROOT, "usr/lib").glob("*/libvirt.so.0")).parent


def _hand_to_nobody(folder: Path) -> None:
    """If running as root, make the user nobody the owner of ``folder`` and its contents."""
    if os.geteuid() == 0:
        nobody = pwd.getpwnam("nobody")
        for path in (folder, *folder.rglob("*")):
            os.chown(path, nobody.pw_uid, nobody.pw_gid, follow_symlinks=False)


def _as_nobody(*options: str) -> list[str]:
    """If running as root, return the prefix that runs a command as the user nobody."""
    if os.geteuid():
        return []
    nobody = pwd.getpwnam("nobody")
    user = (f"--reuid={nobody.pw_uid}", f"--regid={nobody.pw_gid}", "--clear-groups")
    return ["setpriv", *user, *options]


def qemu_driver() -> Path:
    """Return the path of libvirt's QEMU driver; skip or fail the test if it or QEMU is missing."""
    if shutil.which("qemu-system-x86_64") is None:
        skip_missing_libvirt("no qemu-system-x86_64: install Debian's qemu-system-x86")
    if OTHER_ROOT:
        return _other_libraries() / DRIVERS / QEMU
    for root in ("/usr/lib/x86_64-linux-gnu", "/usr/lib64", "/usr/lib"):
        if (path := Path(root, DRIVERS, QEMU)).exists():
            return path
    return skip_missing_libvirt("no driver for QEMU: install Debian's libvirt-daemon-driver-qemu")


@contextmanager
def started_libvirtd(ports: range, *drivers: Path, **options: Any) -> Iterator[Libvirtd]:
    """Run a daemon in a temporary folder. The arguments are those of `Libvirtd`."""
    require_libvirt()
    prefix = f"{name_of_this_run()}-libvirt-"  # the reaper finds leftovers by this name
    with tempfile.TemporaryDirectory(prefix=prefix, ignore_cleanup_errors=True) as folder:
        daemon = Libvirtd(Path(folder), ports, *drivers, **options)
        try:
            daemon.start()
            yield daemon
        finally:
            daemon.stop()


@pytest.fixture(scope="module")
def libvirtd() -> Iterator[Libvirtd]:
    """Provide a daemon with the test driver. All connections see the same domain, ``test``."""
    with started_libvirtd(PORTS) as daemon:
        yield daemon


@pytest.fixture(scope="module")
def libvirt_pair() -> Iterator[tuple[Libvirtd, Libvirtd]]:
    """Provide two daemons with the QEMU driver, between which guests can be migrated."""
    driver = qemu_driver()
    with ExitStack() as stack:
        first = stack.enter_context(started_libvirtd(PORTS, driver))
        yield first, stack.enter_context(started_libvirtd(MORE_PORTS, driver))
