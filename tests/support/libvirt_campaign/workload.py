"""The operations of the lock driver's campaign.

Each begins with a running guest, and its owner wants the guest to run afterwards. Each has one
*moment* in its middle, at which the campaign can hold it until a fault has begun.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import StrEnum
from importlib import import_module
from itertools import product
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, TypeVar

from support.fixtures.hosts import HookedHost
from support.libvirt_campaign.migration import (
    COPY,
    MOMENTS,
    PEER_MOMENTS,
    Interruption,
    connected,
    migrate,
)
from support.lock_driver import finish_reboot
from support.servers import require_libvirt

T = TypeVar("T")

CRAWL = '{"execute": "migrate-set-parameters", "arguments": {"max-bandwidth": 10000}}'
"""Holds a migration in its copy. At libvirt's lowest speed, it could end before the fault."""
POST_COPY_SPEED = 4
"""MiB/s. The target runs for a second or two before it has all the memory."""


class Kind(StrEnum):
    PAUSE = "pause and resume"
    REBOOT = "reboot"
    SNAPSHOT = "snapshot"
    DUMP = "dump"
    SAVE = "save and restore"
    RESTART = "stop and start elsewhere"
    SECOND_START = "second start"
    MIGRATION = "migration"
    POST_COPY = "post-copy migration"
    CANCELLED = "cancelled migration"
    INTERRUPTED = "interrupted migration"
    TARGET_DESTROYED = "migration whose target is destroyed"
    BEGINS_PAUSED = "migration of a paused guest"
    ENDS_PAUSED = "migration that ends paused"


class Timing(StrEnum):
    HELD = "held at its moment until the fault"
    RACING = "begun just before the fault"
    DURING = "begun during the fault"
    LATE = "begun as the fault ends"


PAUSED_MIGRATIONS = (Kind.BEGINS_PAUSED, Kind.ENDS_PAUSED)
STARTS = (Kind.SAVE, Kind.RESTART)
MAY_WAIT = (*PAUSED_MIGRATIONS, *STARTS, Kind.INTERRUPTED, Kind.TARGET_DESTROYED)
"""After these, a guest need not run until the outage is over."""
_NEED_THE_DAEMON = (Kind.REBOOT, Kind.SNAPSHOT, Kind.DUMP, Kind.SAVE, Kind.POST_COPY)
"""Plain libvirt can lose the guest, or leave it stuck, if the daemon is killed during these."""
_KINDS = (*Kind, *[Kind.INTERRUPTED] * 4, Kind.POST_COPY, Kind.REBOOT, Kind.MIGRATION)
_TIMINGS = (*Timing, *[Timing.HELD] * 5, Timing.RACING)
_BOTH = (False, True)
_ANY_PHASE = (
    *product(MOMENTS, [False]),
    *product(PEER_MOMENTS, [True]),
    *2 * [*product(("finish call", "finish reply"), _BOTH)],  # the hardest ones
)
_PHASES = {
    **dict.fromkeys((Kind.MIGRATION, Kind.INTERRUPTED, *PAUSED_MIGRATIONS), _ANY_PHASE),
    **dict.fromkeys((Kind.POST_COPY, Kind.CANCELLED), (*product([COPY], _BOTH),)),
    Kind.TARGET_DESTROYED: (*product(("prepare reply", "finish call"), _BOTH),),
}
"""For each kind of migration: its possible moments, and whether it is peer-to-peer."""


class Guest(NamedTuple):
    name: str
    vm: str
    has_disk: bool
    memory_file: Path
    """Where its dumps and external snapshots go."""

    @contextmanager
    def on(self, host: HookedHost) -> Iterator[Any]:
        """Yield the domain, on a connection of its own."""
        with connected(host.uri) as conn:
            yield conn.lookupByUUIDString(self.vm)

    def call(self, host: HookedHost, method: str) -> Any:
        with self.on(host) as domain:
            return getattr(domain, method)()


class Operation(NamedTuple):
    kind: Kind
    guest: Guest
    source: HookedHost
    target: HookedHost
    timing: Timing
    moment: str
    """The phase of a migration. It is empty for other kinds."""
    peer_to_peer: bool
    cut: bool
    resumes_all: bool
    """Whether all paused copies are resumed at once when the operation returns."""
    keeps_leftovers: bool
    """Whether the guest's next operation meets the paused copies that this one leaves."""

    def __str__(self) -> str:
        route = f" to {self.target.name}, {self.phase}" if self.moment else ""
        return f"{self.guest.name}: {self.kind} on {self.source.name}{route}, {self.timing}"

    @property
    def phase(self) -> str:
        how = "peer-to-peer" if self.peer_to_peer else "managed"
        return f"{how}, {'cut' if self.cut else 'not cut'} at {self.moment}"

    def perform(self, at_moment: Callable[[], None]) -> None:
        """Make libvirt's calls. Raises libvirtError."""
        with self.guest.on(self.source) as domain:
            if self.moment:
                self._migrate(domain, at_moment)
            else:
                self._begin(domain)
                at_moment()
                self._finish(domain)

    def _begin(self, domain: Any) -> None:
        match self.kind:
            case Kind.PAUSE:
                domain.suspend()
            case Kind.REBOOT:
                domain.reboot(require_libvirt().VIR_DOMAIN_REBOOT_ACPI_POWER_BTN)
            case Kind.SAVE:
                domain.managedSave()
            case Kind.RESTART:
                domain.destroy()
            case Kind.SNAPSHOT | Kind.DUMP:
                self.guest.memory_file.unlink(missing_ok=True)

    def _finish(self, domain: Any) -> None:
        match self.kind:
            case Kind.PAUSE:
                domain.resume()
            case Kind.REBOOT:
                finish_reboot(domain)
            case Kind.SAVE:
                domain.create()
            case Kind.RESTART | Kind.SECOND_START:
                self.guest.call(self.target, "create")
            case Kind.DUMP:
                domain.coreDump(str(self.guest.memory_file))
            case Kind.SNAPSHOT if self.guest.has_disk:
                domain.snapshotCreateXML("<domainsnapshot/>").delete()
            case Kind.SNAPSHOT:
                memory = f"<memory snapshot='external' file='{self.guest.memory_file}'/>"
                flags = require_libvirt().VIR_DOMAIN_SNAPSHOT_CREATE_NO_METADATA
                domain.snapshotCreateXML(f"<domainsnapshot>{memory}</domainsnapshot>", flags)

    def _migrate(self, domain: Any, at_moment: Callable[[], None]) -> None:
        libvirt = require_libvirt()

        def interfere() -> None:
            if self.moment == COPY:
                import_module("libvirt_qemu").qemuMonitorCommand(domain, CRAWL, 0)
            at_moment()
            with suppress(libvirt.libvirtError):  # the migration or the daemon has ended
                if self.kind is Kind.POST_COPY:
                    which = libvirt.VIR_DOMAIN_MIGRATE_MAX_SPEED_POSTCOPY
                    domain.migrateSetMaxSpeed(POST_COPY_SPEED, which)
                    domain.migrateStartPostCopy()
                elif self.kind is Kind.CANCELLED:
                    domain.abortJob()
                elif self.kind is Kind.TARGET_DESTROYED:
                    self.guest.call(self.target, "destroy")

        if self.kind is Kind.BEGINS_PAUSED:
            domain.suspend()
        flags = {
            Kind.POST_COPY: libvirt.VIR_MIGRATE_POSTCOPY,
            Kind.ENDS_PAUSED: libvirt.VIR_MIGRATE_PAUSED,
        }
        options = {"peer_to_peer": self.peer_to_peer, "flags": flags.get(self.kind, 0)}
        interruption = Interruption(self.moment, self.cut, interfere)
        migrate(self.guest.vm, self.source, self.target, interruption, **options)


class Planner:
    """Draws operations without replacement, so that a short campaign has every kind."""

    def __init__(self, hosts: Sequence[HookedHost], rng: Random) -> None:
        self._hosts, self._rng = hosts, rng
        self._kinds = shuffled_for_ever(rng, _KINDS)
        self._timings = {kind: shuffled_for_ever(rng, _TIMINGS) for kind in Kind}
        self._phases = {
            kind: shuffled_for_ever(rng, _PHASES.get(kind, [("", False)])) for kind in Kind
        }

    def plan(self, guest: Guest, source: HookedHost, *, daemon_dies: bool) -> Operation:
        rng = self._rng
        kind = next(each for each in self._kinds if not (daemon_dies and each in _NEED_THE_DAEMON))
        return Operation(
            kind,
            guest,
            source,
            rng.choice([host for host in self._hosts if host is not source]),
            next(self._timings[kind]),
            *next(self._phases[kind]),
            cut=kind is Kind.INTERRUPTED or (kind in PAUSED_MIGRATIONS and rng.random() < 0.4),
            resumes_all=kind in PAUSED_MIGRATIONS or (kind in MAY_WAIT and rng.random() < 0.3),
            keeps_leftovers=rng.random() < 0.25,
        )


def shuffled_for_ever(rng: Random, items: Sequence[T]) -> Iterator[T]:
    """Yield all items in a random order, again and again."""
    while True:
        yield from rng.sample(items, len(items))
