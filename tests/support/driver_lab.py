"""Two hosts with the lock driver and one guest, and the failures that directed tests cause."""

from __future__ import annotations

import itertools
import json
import subprocess
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

import distjob
from distjob.testing.tcp_proxy import Proxy
from support.cli import invoke
from support.fixtures.hosts import HookedHost
from support.fixtures.stores import create_namespace
from support.libvirt_campaign.migration import FULL_SPEED, Interruption, migrate
from support.lock_driver import Fleet, finish_reboot, has_rebooted, started_fleet
from support.servers import require_libvirt
from support.servers.redis_one import RedisServer
from support.wait import until

LOST_REPLY = Interruption("finish reply")
"""The target has finished the migration, and the source believes that it has failed."""
LOST_CALL = Interruption("finish call")
"""The source has sent all memory and is paused, and the target is never told to run."""
RUNNING, PAUSED, OFF = "running", "paused", "off"
WAIT = 120
BALLAST = 24
"""The MiB of data in a guest for `Lab.copying`, and the seconds for which its block may last."""


class Lab:
    """The hosts ``a`` and ``b``, whose hooks and agents reach the store through ``link``."""

    def __init__(self, fleet: Fleet, link: Proxy, store: Any, client: Any) -> None:
        self.fleet, self.link, self.store, self.client = fleet, link, store, client
        self.a, self.b = fleet.hosts
        self.libvirt = require_libvirt()
        self.observer: Any = None
        self.vm = ""
        self.outdated_runs = 0
        """The number of outdated copies that the test expects to run."""

    @contextmanager
    def new_guest(self) -> Iterator[Lab]:
        """Give both hosts the driver and a stopped guest. Afterwards, check which copies ran."""
        self.fleet.use_driver(self.a, self.b)
        self.outdated_runs = 0
        with self.fleet.observed() as self.observer:
            self.define()
            yield self
        second, outdated = self.observer.second_copies(), self.observer.outdated_runs()
        assert not second, second
        assert len(outdated) == self.outdated_runs, outdated
        assert self.placement() == distjob.Placement(vm=self.vm), self.placement()

    def define(self, ballast: int = 0) -> None:
        """Replace the guest, which must not have been started."""
        for host in self.fleet.hosts:
            host.remove_guests()
        scsi = "<controller type='scsi' model='virtio-scsi'/>"
        self.vm = self.fleet.define("web-1", self.observer, ballast=ballast, devices=scsi)

    def on(self, host: HookedHost) -> Any:
        return host.conn.lookupByUUIDString(self.vm)

    def states(self, *hosts: HookedHost) -> tuple[str, ...]:
        """Return the state of the guest on ``hosts`` (default: a and b), according to QEMU."""
        return tuple(map(self._state, hosts or self.fleet.hosts))

    def _state(self, host: HookedHost) -> str:
        command = import_module("libvirt_qemu").qemuMonitorCommand
        with suppress(self.libvirt.libvirtError):  # there is no process
            reply = json.loads(command(self.on(host), '{"execute": "query-status"}', 0))
            return RUNNING if reply["return"]["running"] else PAUSED
        return OFF

    def placement(self) -> distjob.Placement:
        return self.client.placement(self.vm)

    # -- operations --------------------------------------------------------------------------------

    def migrate(self, source: HookedHost, target: HookedHost, **options: Any) -> None:
        migrate(self.vm, source, target, **options)

    def interrupt(self, interruption: Interruption = LOST_REPLY) -> None:
        """Let a migration from host a to host b fail."""
        with self.refused():
            migrate(self.vm, self.a, self.b, interruption)

    @contextmanager
    def copying(self, **options: Any) -> Iterator[Future[None]]:
        """Yield a migration from host a to host b that sends the guest's `BALLAST` slowly."""
        with ThreadPoolExecutor() as pool:
            migration = pool.submit(self.migrate, self.a, self.b, bandwidth=1, **options)
            try:
                until(lambda: migration.done() or self.on(self.a).jobInfo()[4], WAIT)
                assert not migration.done(), migration.exception()
                yield migration
            finally:
                if not migration.done():
                    self.a.remove_guests()

    def complete(self, migration: Future[None]) -> None:
        self.on(self.a).migrateSetMaxSpeed(FULL_SPEED)
        migration.result(WAIT)

    def cancel(self, migration: Future[None]) -> None:
        self.on(self.a).abortJob()
        with self.refused("canceled by client"):
            migration.result(WAIT)

    def begin_reboot(self) -> None:
        self.on(self.a).reboot(self.libvirt.VIR_DOMAIN_REBOOT_ACPI_POWER_BTN)

    def reboot(self) -> None:
        """Reboot the guest on host a. Raises libvirtError if libvirt kills it."""
        self.begin_reboot()
        finish_reboot(self.on(self.a))
        until(lambda: has_rebooted(self.on(self.a)), WAIT)

    def disk(self, name: str) -> str:
        """Create the file `disk_file`, and return the XML of a disk with it."""
        file = self.disk_file(name)
        subprocess.run(["qemu-img", "create", "-q", "-f", "qcow2", file, "1M"], check=True)
        file.chmod(0o666)
        return (
            f"<disk type='file'><driver type='qcow2'/><source file='{file}'/>"
            f"<target dev='{name}' bus='scsi'/></disk>"
        )

    def disk_file(self, name: str) -> Path:
        return self.fleet.folder / f"{self.vm}-{name}"

    def xml_with_other_disk(self, old: str, new: str) -> str:
        """Return the XML for a migration's target that has a new disk in place of ``old``."""
        self.disk(new)
        xml = self.on(self.a).XMLDesc(self.libvirt.VIR_DOMAIN_XML_MIGRATABLE)
        return xml.replace(str(self.disk_file(old)), str(self.disk_file(new)))

    def cli(self, *arguments: str) -> str:
        (config := self.fleet.folder / "distjob.yaml").write_text(json.dumps(self.store))
        result = invoke(*arguments, "--config", config)
        assert result.exit_code == 0, result.output
        return result.stdout

    def declare_powered_off(self, host: HookedHost) -> None:
        self.cli("placement", "release", "web-1", "--host", host.name, "--powered-off")

    def sync(self, host: HookedHost) -> str:
        """Run ``distjob libvirt sync``, and return all that it prints."""
        result = host.sync()
        assert "Traceback" not in result.stderr, result.stderr
        return result.stdout + result.stderr

    def sync_until_alone_on(self, host: HookedHost) -> None:
        """Do what the hosts' timers do, until the guest runs on ``host`` and has no other claim."""
        other = self.b if host is self.a else self.a
        turns = itertools.cycle((other, host))

        def is_alone() -> bool:
            if self.states(host, other) == (RUNNING, OFF) and self.placement().hosts == (
                host.name,
            ):
                return True
            print(self.sync(next(turns)), end="")
            return False

        until(is_alone, WAIT)

    def refused(self, message: str | None = None) -> Any:
        return pytest.raises(self.libvirt.libvirtError, match=message)

    def check_cannot_resume(self, host: HookedHost) -> str:
        """Check that the agent refuses the copy on ``host`` with a healthy store. Return why."""
        with self.patience(3), self.refused("distjob: ") as caught:
            self.on(host).resume()
        assert "not answer" not in str(caught.value)
        assert self.states(host) == (PAUSED,)
        return str(caught.value)

    # -- failures ----------------------------------------------------------------------------------

    @contextmanager
    def patience(self, seconds: float, no_store: str = "refuse") -> Iterator[None]:
        settings = {"DISTJOB_HOOK_PATIENCE": str(seconds), "DISTJOB_HOOK_NO_STORE": no_store}
        self.fleet.configure(self.store, **settings)
        try:
            yield
        finally:
            self.fleet.configure(self.store)

    @contextmanager
    def without_store(self, no_store: str = "refuse") -> Iterator[None]:
        """Make the store silent. It gets the requests of the block afterwards."""
        with self.patience(1, no_store):
            self.link.stall()
            try:
                yield
            finally:
                self.link.flow()

    @contextmanager
    def without_agents(self) -> Iterator[None]:
        for agent in self.fleet.agents.values():
            agent.close()
        try:
            yield
        finally:
            self.fleet.use_store(self.store)

    @contextmanager
    def without_driver(self) -> Iterator[None]:
        """Run host a without the driver, so that a guest of the block is older than the driver."""
        self.fleet.use_driver(self.b)
        yield
        self.fleet.use_driver(self.a, self.b)

    def powered_off(self, host: HookedHost) -> AbstractContextManager[None]:
        return self.fleet.powered_off(host, self.observer)


@contextmanager
def started_lab(redis: RedisServer) -> Iterator[Lab]:
    """Run the hosts of a lab. Each test enters `Lab.new_guest`."""
    with ExitStack() as stack:
        fleet = stack.enter_context(started_fleet(2))
        link = stack.enter_context(Proxy((redis.host, redis.port)))
        common = {"namespace": f"driver-{link.port}", "session": {"ttl": 120}}
        store = common | {
            "redis": {"url": f"redis://127.0.0.1:{link.port}"},
            "backend": "redis",
        }
        direct = create_namespace(store | {"redis": {"url": f"redis://{redis.address}"}})
        client = stack.enter_context(distjob.connect(direct))
        fleet.use_store(store)
        yield Lab(fleet, link, store, client)


@pytest.fixture(scope="module")
def shared_lab(redis_server: RedisServer) -> Iterator[Lab]:
    with started_lab(redis_server) as lab:
        yield lab


@pytest.fixture
def lab(shared_lab: Lab) -> Iterator[Lab]:
    with shared_lab.new_guest() as lab:
        yield lab
