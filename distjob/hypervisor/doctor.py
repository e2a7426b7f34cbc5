"""The checks of ``distjob doctor --host``: whether the installed files protect this host."""

from __future__ import annotations

import ctypes
import os
import shutil
import time
from collections.abc import Callable, Iterator
from itertools import starmap
from pathlib import Path

from distjob.backend.findings import Finding, danger, ok, warning
from distjob.config import Settings
from distjob.errors import ConfigError
from distjob.hypervisor import daemons, driver_files, kept_off, probe, selinux, units
from distjob.hypervisor.files import (
    LAUNCHER,
    LIBVIRT,
    RUN_SETUP,
    SERVICE,
    TIMER,
    UNITS,
    Tree,
    programs,
)
from distjob.hypervisor.identity import identify
from distjob.hypervisor.plan import Plan
from distjob.hypervisor.processes import Processes
from distjob.hypervisor.settings import SETTINGS_FILE, HostSettings, Source, read_variables
from distjob.hypervisor.setup import (
    PRIVATE_STORE,
    check_mounts,
    may_be_private,
    uses_store,
)
from distjob.placement.conflicts import WHEN_TO_DESTROY
from distjob.placement.host import Host
from distjob.sync.client import connect

_START_SECONDS = 1.0
"""How long a guest that is starting or stopping gets to finish, before it is checked again."""


def host_store(source: Source) -> tuple[HostSettings, Settings]:
    """Return the settings of the host and of its store, as the hook gets them.

    Raises:
        ConfigError: The settings are invalid, or the host has none.
    """
    if not LAUNCHER.exists():
        raise ConfigError(f"this host is not protected, because {LAUNCHER} is missing; {RUN_SETUP}")
    if not os.access(SETTINGS_FILE, os.R_OK) and SETTINGS_FILE.exists():
        raise ConfigError(f"cannot read {SETTINGS_FILE}; run this command as root")
    settings = HostSettings(read_variables(SETTINGS_FILE, probe.ENVIRONMENT))
    return settings, settings.store(source)


def check_installation(settings: HostSettings) -> Iterator[Finding]:
    """Yield the findings about the files, the units and the daemon."""
    tree, pids = Tree(Path("/")), daemons.daemons_that_see(LIBVIRT)
    if not settings.placement:
        level = warning if settings.require_job else danger
        yield level("the hook keeps no claims", "remove DISTJOB_HOOK_PLACEMENT=no")
    if settings.allow_without_store:
        yield warning(
            "guests start unchecked while the store is unreachable",
            "remove DISTJOB_HOOK_NO_STORE=allow, unless you accept two copies of a guest then",
        )
    yield from selinux.check_mode()
    plan = Plan(tree)
    yield from dict.fromkeys((*plan.findings, *_differences(tree, plan)))
    try:
        check_mounts(tree, pids)
        probe.run_hook(LAUNCHER, with_store=uses_store(settings))
        if uses_store(settings):
            yield _check_daemon()
    except ConfigError as error:
        yield danger(str(error))
    yield from _check_units(plan)
    try:
        if plan.unreadable:
            raise plan.unreadable
        if not plan.lock_driver or driver_files.lock_manager(tree) == driver_files.NAME:
            yield _check_driver(tree, pids)
        yield from _check_library(tree, pids)
    except PermissionError as error:
        yield warning(f"cannot read {error.filename}", "run this command as root")


def check_claims(settings: HostSettings, store: Settings) -> Iterator[Finding]:
    """Yield the findings about the store, and about the claims of the running guests."""
    with connect(store) as client, probe.system_daemon() as conn:
        if client.guarantees.reach != "network":
            yield danger("other hosts cannot see this store", "use Redis, etcd or ZooKeeper")
        elif may_be_private(store):
            yield warning(*PRIVATE_STORE)
        if not settings.placement:
            return
        host = Host(client, identify(settings), daemons.SYSTEM)
        if conn is None:
            yield from map(danger, host.namesakes(host.placements(()).values()))
            return
        # A guest that starts or stops between the reads is missing from one of the two lists.
        living = Processes().living()
        before = probe.running_guests(conn)
        named = host.placements(())
        guests = {vm: guest for vm, guest in probe.running_guests(conn).items() if vm in before}
        for off in kept_off.find(settings, host, conn):
            yield danger(off.problem, off.remedy) if off.is_fault else ok(off.problem)
    if unknown := {one for one in living if not any(starmap(one.is_of, before.items()))}:
        time.sleep(_START_SECONDS)
        yield from (danger(one.explain()) for one in Processes().living() if one in unknown)
    yield from map(danger, host.namesakes(named.values()))
    placements = {vm: one for vm, one in named.items() if not host.rival(one)}
    for vm, guest in guests.items():
        if vm not in placements:
            yield danger(f"guest {guest!r} runs without a claim", "run distjob libvirt sync")
        elif placements[vm].duplicated:
            hosts = " and ".join(map(repr, placements[vm].hosts))
            advice = f"run distjob libvirt sync on each. {WHEN_TO_DESTROY}"
            yield danger(f"guest {guest!r} is on the hosts {hosts}", advice)
    claimed = len(guests.keys() & placements.keys())
    yield ok(f"host {host.name!r} has claims on {claimed} of its {len(guests)} running guests")


def _check_daemon() -> Finding:
    with probe.system_daemon() as conn:
        if conn is None:
            level = danger if selinux.is_enforcing() else warning  # as for setup
            return level(f"{probe.URI} is unreachable", "start the daemon, and run this as root")
        try:
            if probe.is_called_by(conn):
                return ok("libvirt executes the hook, and the hook reaches the store")
        except probe.Inconclusive as error:
            return selinux.unverified(str(error))
    return danger("libvirt does not call the hook", f"{RUN_SETUP}, which reloads the daemon")


def _differences(tree: Tree, plan: Plan) -> Iterator[Finding]:
    """Yield a finding for each change that setup would make."""
    if plan.former_command:
        yield warning(f"this host uses {plan.former_command}, not {plan.command}", RUN_SETUP)
    for path, file in tree.changes.items():
        located = tree.locate(path)
        if located == tree.locate(driver_files.QEMU_CONF).resolve():
            yield danger(
                "the lock driver is installed, but qemu.conf does not select it", RUN_SETUP
            )
        elif not located.exists():
            is_unused = path.is_relative_to(UNITS) and not units.has_systemd()
            yield (warning if is_unused else danger)(f"{path} is missing", RUN_SETUP)
        elif lost := [one for one in programs(located.read_bytes()) if not shutil.which(one)]:
            yield danger(f"{path} names {lost[0]}, which is missing", RUN_SETUP)
        elif file and file.content == located.read_bytes():
            yield warning(f"{path} should have the mode {file.mode:o}", RUN_SETUP)
        else:
            yield warning(f"{path} is outdated or from another installation", RUN_SETUP)


def _check_units(plan: Plan) -> Iterator[Finding]:
    if not units.has_systemd():
        yield warning("systemd is not running", "run distjob libvirt sync every minute")
    elif TIMER not in plan.units:
        yield danger("no timer repairs the claims", f"unmask {TIMER.name}, and {RUN_SETUP}")
    elif findings := [*units.check([unit for unit in plan.units if unit.exists()])]:
        yield from findings
    elif units.systemctl("is-failed", SERVICE.name).returncode == 0:
        yield danger("the last sync has failed", f"see journalctl -u {SERVICE.name}")
    elif TIMER.exists():
        yield ok(f"{TIMER.name} is active")


def _check_driver(tree: Tree, pids: dict[int, str]) -> Finding:
    manager, is_loaded = driver_files.lock_manager(tree), any(map(driver_files.is_loaded, pids))
    is_selected = manager == driver_files.NAME
    if not is_selected and not is_loaded:
        if manager != "nop":
            return ok(f"libvirt's lock manager is {manager}")
        return ok("no lock driver: starts are checked, resumes are not (see setup --lock-driver)")
    if is_selected and not driver_files.has_library(tree):
        return danger("the lock driver's library is missing, so the daemon cannot start", RUN_SETUP)
    try:
        driver_files.check_agent(tree)
    except ConfigError as error:
        return danger(str(error))
    if is_selected != is_loaded:
        state = "is not loaded yet" if is_selected else "is loaded, but no longer in qemu.conf"
        return warning(f"the lock driver {state}", "restart libvirtd or virtqemud")
    return ok("the lock driver is loaded, and its agent is listening")


def _check_library(tree: Tree, pids: dict[int, str]) -> Iterator[Finding]:
    path = driver_files.library(tree)
    if driver_files.lock_manager(tree) != driver_files.NAME or not (path and tree.read(path)):
        return
    if any(map(driver_files.is_replaced, pids)):
        yield warning(
            "the daemon still uses a lock driver that has been replaced",
            "restart libvirtd or virtqemud while no migration is in progress",
        )
    try:
        knows = ctypes.CDLL(str(tree.locate(path)))[driver_files.STATUS_CHECK]
    except OSError as error:
        yield danger(f"the lock driver's library cannot be loaded: {error}", RUN_SETUP)
    except AttributeError:
        yield danger(
            "the lock driver is outdated, so no guest can start, resume, reboot or migrate",
            f"{RUN_SETUP}, and then restart libvirtd or virtqemud",
        )
    else:
        knows.argtypes = ctypes.c_char_p, ctypes.c_char_p
        yield from _check_status_files(tree.locate(daemons.STATUS_FOLDER), knows)


def _check_status_files(folder: Path, knows: Callable[[bytes, bytes], int]) -> Iterator[Finding]:
    with probe.system_daemon() as conn:
        names = [] if conn is None else sorted(probe.running_guests(conn).values())
        if suspects := [name for name in names if _status_problem(folder, name, knows)]:
            time.sleep(_START_SECONDS)
            names = [*probe.running_guests(conn).values()]
    for name in suspects:
        if name in names and (problem := _status_problem(folder, name, knows)):
            yield warning(
                f"the lock driver cannot read the status of guest {name!r}: {problem}. Guests older"
                " than the driver and sources of cancelled migrations then need the store to resume"
                " or reboot, and DISTJOB_HOOK_NO_STORE=allow admits no start",
                f"check the free space in {folder}; after an upgrade of libvirt, upgrade distjob",
            )


def _status_problem(folder: Path, name: str, knows: Callable[[bytes, bytes], int]) -> str:
    """Return why the driver cannot use a guest's status file, or "". Raises PermissionError."""
    file = folder / f"{name}.xml"
    try:
        file.open("rb").close()
        pid = (folder / f"{name}.pid").read_bytes().strip()
    except FileNotFoundError as error:
        return f"{error.filename} is missing"
    return "" if knows(bytes(file), pid) else f"{file} has an unknown form"
