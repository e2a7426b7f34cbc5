"""Build the lock driver, and give it with an agent to the private daemons of `started_hosts`."""

from __future__ import annotations

import shutil
import signal
import socket
import subprocess
import tempfile
import uuid
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from compat.releases import RELEASES, Release
from support.fixtures.hosts import GUEST, ROOT, HookedHost, started_hosts
from support.libvirt_campaign.observer import Observer
from support.plugins.processes import end
from support.servers.node import wait_for
from support.servers.plan import skip_missing_libvirt
from support.wait import until

SOURCE = ROOT / "distjob/hypervisor/data/lock_driver.c"
WARNINGS = ("-std=c11", "-Wall", "-Wextra", "-Wpedantic", "-Wconversion", "-Wshadow", "-Werror")
SETTING = 'lock_manager = "distjob"\n'
PLUGINS = "LIBVIRT_LOCK_MANAGER_PLUGIN_DIR"
PCI_ADDRESS, PCI_DATA, PM_PORTS = 0xCF8, 0xCFC, 0x600
PM_BASE, PM_ENABLE = 0x40, 0x80
"""The PIIX4's registers that map its power management ports. A reset clears them."""


def compile_c(*arguments: object) -> None:
    """Run the C compiler, with warnings as errors."""
    compiler = shutil.which("cc") or skip_missing_libvirt("no cc: install Debian's gcc")
    subprocess.run([compiler, *WARNINGS, *map(str, arguments), "-ldl"], check=True)


def released(version: str) -> Release:
    """Return a release. Skip the test if git does not have it."""
    [release] = (each for each in RELEASES if each.version == version)
    if not release.is_in_clone():
        pytest.skip("needs the git history")
    return release


def finish_reboot(domain: Any) -> None:
    """Power a guest of `Fleet.define` off, as its kernel would after ``domain.reboot()``.

    libvirt then resets the guest and resumes it in the background; see `has_rebooted`.
    """
    _select_power_register(domain, PM_BASE)
    _monitor(domain, f"o /w {PCI_DATA} {PM_PORTS | 1}")
    _select_power_register(domain, PM_ENABLE)
    _monitor(domain, f"o /b {PCI_DATA} 1")
    _monitor(domain, f"o /h {PM_PORTS + 4} {1 << 13}")  # SLP_EN in PM1_CNT, with type 0: soft off


def has_rebooted(domain: Any) -> bool:
    """Return whether the guest has been reset since `finish_reboot`, and runs."""
    _select_power_register(domain, PM_ENABLE)
    was_reset = _monitor(domain, f"i /b {PCI_DATA}").endswith("0x00")
    return was_reset and _monitor(domain, "info status").endswith("running")


def _select_power_register(domain: Any, register: int) -> None:
    _monitor(domain, f"o /w {PCI_ADDRESS} {1 << 31 | 1 << 11 | 3 << 8 | register}")  # 00:01.3


def _monitor(domain: Any, command: str) -> str:
    qemu = import_module("libvirt_qemu")
    flags = qemu.VIR_DOMAIN_QEMU_MONITOR_COMMAND_HMP
    return qemu.qemuMonitorCommand(domain, command, flags).strip()


def listens(path: Path) -> bool:
    """Return whether an agent accepts connections."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as probe:
        return probe.connect_ex(str(path)) == 0


class Agent:
    """The agent of ``host``, with the daemon's user and the hook's settings."""

    def __init__(self, host: HookedHost) -> None:
        self.socket = host.daemon.folder / "agent"
        self.state = host.daemon.folder / "agent.state"
        """The folder with the agent's files and the driver's markers."""
        self.log = host.daemon.folder / "agent.log"
        self._host = host
        self._process: subprocess.Popen[bytes] | None = None

    def launch(self) -> None:
        """Kill the agent if it runs, and start another. Do not wait until it listens."""
        self.close()
        command = [str(self._host.command), "libvirt", "agent", "--socket", str(self.socket)]
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(self._host.daemon.beside(command), stderr=log, cwd="/")

    def wait(self) -> None:
        def is_ready() -> bool:
            assert self._process.poll() is None, self.log.read_text()
            return listens(self.socket)

        wait_for(is_ready, "the agent listens")

    def restart(self) -> None:
        self.launch()
        self.wait()

    def send_signal(self, how: signal.Signals) -> None:
        self._process.send_signal(how)

    def close(self) -> None:
        if self._process is not None:
            end(self._process)


def _build_driver(source: Path, folder: Path) -> None:
    compile_c("-shared", "-fPIC", "-O2", "-o", folder / "distjob.so", source)
    (folder / "distjob.so").chmod(0o755)


class Fleet:
    """Hosts with the hook and an agent. Their daemons load the driver after `use_driver`."""

    def __init__(self, hosts: Sequence[HookedHost], folder: Path) -> None:
        self.hosts = hosts
        self.folder = folder
        self.agents = {host: Agent(host) for host in hosts}
        _build_driver(SOURCE, folder)
        (folder / "firmware").write_bytes(b"\xf4" * (64 << 10))  # HLT: a guest takes no CPU time
        (folder / "firmware").chmod(0o644)
        for host, agent in self.agents.items():
            host.daemon.environment[PLUGINS] = str(folder)
            settings = host.daemon.folder / "config/libvirt/qemu-distjob.conf"
            settings.write_text(f'socket = "{agent.socket}"\n')
            settings.chmod(0o644)

    def use_driver(self, *hosts: HookedHost) -> None:
        """Give exactly ``hosts`` the driver. A daemon restarts if that changes its settings."""
        for host in self.hosts:
            file = host.daemon.folder / "config/libvirt/qemu.conf"
            old = file.read_text()
            if (new := old.replace(SETTING, "") + SETTING * (host in hosts)) != old:
                file.write_text(new)
                host.restart()

    @contextmanager
    def driver_of(self, release: Release, host: HookedHost) -> Iterator[None]:
        """Restart the daemon with the driver of ``release``, and afterwards with the current one.

        `use_driver` still decides whether the daemon loads a driver.
        """
        if not (folder := self.folder / release.version).exists():
            folder.mkdir(0o755)
            command = ["git", "-C", ROOT, "show", f"{release.commit}:{SOURCE.relative_to(ROOT)}"]
            (folder / SOURCE.name).write_bytes(subprocess.check_output(command))
            _build_driver(folder / SOURCE.name, folder)
        host.daemon.environment[PLUGINS] = str(folder)
        try:
            host.restart()
            yield
        finally:
            host.daemon.environment[PLUGINS] = str(self.folder)
            host.restart()

    @contextmanager
    def agent_of(self, release: Release, host: HookedHost) -> Iterator[None]:
        """Run the agent and the hook of ``release`` in the block. Call `use_store` first.

        Enter it after `driver_of`, because an old agent does not serve a new driver.
        """
        try:
            with host.running(release):
                self.agents[host].restart()
                yield
        finally:
            self.agents[host].restart()

    def configure(self, store: Mapping[str, Any], **variables: str) -> None:
        """Configure the hooks, with enough time for a migration on a busy machine."""
        for host in self.hosts:
            host.configure(store, DISTJOB_HOOK_MIGRATION_TIMEOUT="120", **variables)

    def use_store(self, store: Mapping[str, Any]) -> None:
        """Configure the hooks, and restart the agents."""
        self.configure(store)
        for agent in self.agents.values():
            agent.launch()
        for agent in self.agents.values():
            agent.wait()

    @contextmanager
    def observed(self) -> Iterator[Observer]:
        """Yield an observer for the guests of `define`, and remove the guests afterwards."""
        daemons = {host.name: host.daemon.folder for host in self.hosts}
        with ExitStack() as stack:
            socket_file = self.folder / f"qmp-{uuid.uuid4().hex[:8]}"
            observer = stack.enter_context(closing(Observer(socket_file, daemons)))
            for host in self.hosts:
                stack.callback(host.remove_guests)
            yield observer

    @contextmanager
    def powered_off(self, host: HookedHost, observer: Observer) -> Iterator[None]:
        """End the host's agent, daemon and guests. Afterwards it boots with no markers."""
        (agent := self.agents[host]).close()
        host.daemon.send_signal(signal.SIGKILL)
        try:
            copies = [each for each in observer.processes if each.host == host.name]
            for copy in copies:
                copy.must_quit = True
            until(lambda: not any(copy.alive for copy in copies), 120)
            shutil.rmtree(agent.state)
            yield
        finally:
            agent.restart()
            host.restart()

    def define(self, name: str, observer: Observer, *, ballast: int = 0, devices: str = "") -> str:
        """Define a guest with ``ballast`` MiB of data on every host, and return its UUID."""
        values = ["-bios", self.folder / "firmware", *observer.qemu_arguments]
        if ballast:
            file = self.hosts[0].ballast(ballast)
            values += ["-device", f"loader,file={file},addr=0x1000000,force-raw=on"]
        arguments = "".join(f"<qemu:arg value='{value}'/>" for value in values)
        loader = f"<features><acpi/></features><qemu:commandline>{arguments}</qemu:commandline>"
        vm = str(uuid.uuid4())
        xml = GUEST.format(name=name, uuid=vm, memory=16 + ballast, devices=devices, loader=loader)
        for host in self.hosts:
            host.conn.defineXML(xml)
        return vm


@contextmanager
def started_fleet(count: int) -> Iterator[Fleet]:
    """Run ``count`` hosts. Call `Fleet.use_store` and `use_driver` before starting a guest."""
    with ExitStack() as stack:
        hosts = stack.enter_context(started_hosts(count))
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="distjob-")))
        folder.chmod(0o777)  # the daemons create sockets and disks here
        fleet = Fleet(hosts, folder)
        for agent in fleet.agents.values():
            stack.callback(agent.close)
        yield fleet


@contextmanager
def tmpfs(folder: Path, *options: str) -> Iterator[None]:
    """Cover ``folder`` with a tmpfs. An agent or a daemon sees the change at its next start."""
    owner = folder.stat()
    text = ",".join((f"uid={owner.st_uid}", f"gid={owner.st_gid}", "mode=700", *options))
    subprocess.run(["mount", "-t", "tmpfs", "-o", text, "tmpfs", folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


@contextmanager
def frozen(process: Any) -> Iterator[None]:
    """Stop an agent or a daemon in the block."""
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):
            process.send_signal(signal.SIGCONT)
