"""``distjob libvirt setup``: install the hook, its settings and the units, or remove them.

An installation checks what it can, writes all files, and then tests the hook. If a test fails, it
restores the files. It reloads the daemon and never restarts it: a daemon that starts and cannot
execute the hook kills every guest.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

from distjob._util import clock
from distjob._util.url import split_url
from distjob._virt.keepalive import keepalive_for
from distjob.backend.findings import Finding
from distjob.config import Settings
from distjob.config._local import has_only_local_addresses
from distjob.errors import ConfigError
from distjob.hypervisor import daemons, driver_files, launchers, probe, selinux, units
from distjob.hypervisor.files import (
    AGENT,
    LAUNCHER,
    LIBVIRT,
    LINKS,
    POWEROFF,
    SERVICE,
    TIMER,
    File,
    Tree,
    is_edited,
    is_noexec,
)
from distjob.hypervisor.identity import check_name, fingerprint
from distjob.hypervisor.plan import DEFAULT_CONFIG, Plan
from distjob.hypervisor.settings import SETTINGS_FILE, HostSettings, Source
from distjob.placement.machines import Identity
from distjob.placement.rules import check_host
from distjob.sync.client import connect

PRIVATE_STORE = (
    "the store has a loopback address, so each host may have a store of its own",
    "give all hosts the same store_id; distjob init prints it",
)
"""The warning if `may_be_private`, and its advice."""
_UNITS = TIMER, SERVICE, POWEROFF, AGENT
_RELOAD_SECONDS, _AGENT_SECONDS, _STARTUP_SECONDS = 15.0, 20.0, 60.0


class Setup:
    """One run of the command. It reports each step to ``say``.

    With a ``root``, it changes only the files under that folder, and no process.
    """

    def __init__(self, root: Path | None, say: Callable[[str], None], *, dry_run: bool) -> None:
        self._tree, self._say, self._dry_run = Tree(root or Path("/")), say, dry_run

    def install(self, source: Source, *, lock_driver: bool) -> int:
        """Install or update the host, and return the exit code of ``sync``.

        Args:
            source: The store's settings file or URL. None keeps the store of an installed host.
            lock_driver: Whether to add the lock driver. An installed one is always updated.

        Raises:
            ConfigError: The host or the store is unfit. Nothing was changed.
            BackendUnavailable: The store is unreachable. Nothing was changed.
            OSError: A file cannot be read or written. Nothing was changed.
        """
        tree = self._tree
        plan = Plan(tree, source, lock_driver=lock_driver)
        if plan.unreadable:
            raise plan.unreadable
        try:
            self._report(plan.findings)
            self._report(selinux.check_mode() if tree.is_live else ())
        except ConfigError as error:
            error.add_note("no file was changed")
            raise
        if not plan.settings.placement:
            self._say("warning: the hook keeps no claims; remove DISTJOB_HOOK_PLACEMENT=no")
        store = self._load_store(plan)
        if plan.lock_driver:
            driver_files.plan_library(tree)
        is_active = self._tree.is_live and not self._dry_run
        if self._is_driver_loaded() and not driver_files.keeps_markers(tree, self._daemons()):
            self._say(
                "warning: the daemon's lock driver is outdated, and the new agent refuses it. Until"
                " you restart libvirt's daemon, do not start, pause, reboot or migrate a guest here"
            )
        # This connection starts an idle daemon before the hook exists.
        with probe.system_daemon() if is_active else nullcontext() as conn:
            check_mounts(tree, self._daemons())
            if store is not None and self._tree.is_live:
                self._check_name(plan.settings, store, conn)
            if not self._dry_run:
                self._apply(plan, conn, is_tested=store is not None and uses_store(plan.settings))
            if plan.former_command:
                self._say(f"{plan.command} takes the place of {plan.former_command}")
            self._report_changes()
            code = self._sync(plan.command, conn) if is_active else 0
        if self._tree.is_live and self._dry_run:
            self._say("would reload libvirt's daemon, start the units and run distjob libvirt sync")
        if store is not None:
            self._say(_keepalive_advice(store.session.ttl))
        if plan.lock_driver:
            self._advise_restart()
        return code

    def remove(self) -> bool:
        """Remove what `install` has added, except for the hook's settings and the claims.

        Returns:
            False if the daemon must be restarted first, because it has loaded the lock driver.

        Raises:
            ConfigError: The daemon does not finish reconnecting to its guests. Nothing was changed.
        """
        tree = self._tree
        if not self._dry_run and not self._is_driver_loaded():
            self._await_startup()
        driver_files.plan_selection(tree, selected=False)
        # Without the agent, such a daemon would refuse every start and resume.
        is_possible = not self._is_driver_loaded()
        if is_possible:
            for copy in filter(launchers.is_spare, tree.locate(LAUNCHER).parent.glob("*")):
                # It would take the launcher's place, and no timer would repair its claims.
                disabled = File(copy.read_bytes(), copy.stat().st_mode & 0o666)
                tree.put(LAUNCHER.with_name(copy.name), disabled)
            for path in LAUNCHER, *_UNITS, driver_files.DRIVER_CONF:
                content = tree.read(path)
                if content and _has_edits(path, content):
                    tree.put(SETTINGS_FILE.with_name(f"{path.name}.saved"), File(content, 0o600))
                tree.put(path, None)
            others = *LINKS.values(), driver_files.library(tree)
            for other in filter(None, others):
                tree.put(other, None)
        if not self._dry_run:
            if is_possible:
                driver_files.remove_markers(tree)
            try:
                tree.apply()
            except BaseException:
                tree.undo()
                raise
            self._follow_files(unit for unit in _UNITS if unit in tree.changes)
            if LAUNCHER in tree.changes:
                self._reload()
        self._report_changes()
        if LAUNCHER in tree.changes:
            self._say(
                f"kept {tree.locate(SETTINGS_FILE)} and this host's claims. When its guests have"
                " stopped or left, and if no other machine has its name, run:"
                " distjob placement release --host NAME --all --powered-off"
            )
        return is_possible

    def _is_driver_loaded(self) -> bool:
        return any(map(driver_files.is_loaded, self._daemons()))

    def _await_startup(self) -> None:
        """Wait until no daemon is reconnecting to its guests, or raise ConfigError.

        For each guest, the daemon lists the hooks and then runs them. It kills the guest if a
        listed hook is gone. ``systemctl restart`` returns before these calls.
        """
        deadline = clock.monotonic() + _STARTUP_SECONDS
        for pid, program in self._daemons().items():
            if daemons.is_starting(pid):
                self._say(f"waiting for {program} (pid {pid}) to finish starting")
            while daemons.is_starting(pid) and clock.monotonic() < deadline:
                time.sleep(0.2)
            # Only a reconnect is an error now: the autostart of guests may outlast the deadline.
            if guests := daemons.reconnecting_guests(pid):
                raise ConfigError(
                    f"{program} (pid {pid}) is still reconnecting to a guest whose name begins with"
                    f" {guests[0]!r}, so no file was changed. Retry, or look for a QEMU process or"
                    " a hook that hangs"
                )

    def _advise_restart(self) -> None:
        """Say what the operator must restart, unless the daemon has the installed driver."""
        pids, is_new = self._daemons(), driver_files.library(self._tree) in self._tree.changes
        is_loaded = any(map(driver_files.is_loaded, pids))
        if is_loaded and not is_new and not any(map(driver_files.is_replaced, pids)):
            return
        if not (self._tree.is_live and units.has_systemd()) or self._tree.is_masked(AGENT):
            self._say(
                "warning: start or restart distjob libvirt agent before libvirt's daemon, because"
                " an outdated agent refuses this lock driver"
            )
        self._say(
            f"the {'new ' * is_loaded}lock driver takes effect when you restart libvirtd or"
            " virtqemud. Do that while no migration is in progress; the guests keep running"
        )

    def _report(self, findings: Iterable[Finding]) -> None:
        """Print the warnings, and raise ConfigError at the first danger."""
        for finding in findings:
            text = "; ".join(filter(None, (finding.what, finding.advice)))
            if finding.level == "danger":
                raise ConfigError(text)
            self._say(f"warning: {text}")

    def _load_store(self, plan: Plan) -> Settings | None:
        """Return the store's settings after a check. A package's tree may have no store."""
        tree, settings, variables = self._tree, plan.settings, plan.settings.variables
        source = plan.source or variables["DISTJOB_CONFIG"]
        if not split_url(str(source)) and not self._tree.is_live:
            inside = tree.locate(Path("/", variables["DISTJOB_CONFIG"]))
            # An image's default file may come later, and this machine's does not stand in for it.
            is_default = plan.source is None and source == str(DEFAULT_CONFIG)
            source = inside if is_default or inside.exists() else source
        if variables["DISTJOB_CONFIG"] == str(DEFAULT_CONFIG) and not Path(source).exists():
            if self._tree.is_live:
                raise ConfigError(f"{DEFAULT_CONFIG} does not exist; name the store with --config")
            self._say(f"did not check the store, because {tree.locate(DEFAULT_CONFIG)} is missing")
            return None
        store = settings.store(source)
        self._check_store(store)
        return store

    def _check_name(self, settings: HostSettings, store: Settings, conn: Any) -> None:
        """Refuse a name that is invalid, or that is new here and belongs to another machine."""
        identity = Identity(check_host(settings.host_name()), fingerprint())
        is_new = settings.placement and not self._tree.locate(LAUNCHER).exists()
        with connect(store) as client:
            running = probe.running_guests(conn) if conn else self._guests_with_status()
            check_name(client, identity, is_new=is_new, running=running)

    def _guests_with_status(self) -> list[str]:
        """Return the UUIDs in libvirt's status files, which exist for the active guests."""
        found = []
        for file in self._tree.locate(daemons.STATUS_FOLDER).glob("*.xml"):
            with suppress(OSError):  # the guest has stopped, or this user is not root
                found += re.findall("<uuid>(.+?)</uuid>", file.read_text(errors="replace"))
        return found

    def _check_store(self, store: Settings) -> None:
        if store.disposable:
            raise ConfigError(
                "the store is disposable, so this host would start second copies of guests after a"
                " loss of data; remove 'disposable' from the settings, and run 'distjob init'"
            )
        with connect(store) as client:
            guarantees = client.guarantees
        if guarantees.reach != "network":
            raise ConfigError(
                f"other hosts cannot see the claims in a store of the backend {store.backend}; use"
                " Redis, etcd or ZooKeeper"
            )
        shared = "" if may_be_private(store) else "shared and "
        self._say(f"the store is {shared}reachable: {store.backend}, namespace {store.namespace}")
        if not shared:
            self._say(f"warning: {'; '.join(PRIVATE_STORE)}")
        if not guarantees.durable:
            self._say(
                "warning: this store can lose claims when it restarts, and a guest can then start"
                " twice until the next sync; see distjob doctor"
            )

    def _apply(self, plan: Plan, conn: Any, *, is_tested: bool) -> None:
        """Write the files, test the hook and start the units. Restore the files if that fails."""
        tree, library = self._tree, driver_files.library(self._tree)
        if LAUNCHER in tree.changes:  # the rollback below may delete it
            self._await_startup()
        # A daemon can restart at any time, and an outdated agent can refuse the new driver. So a
        # library is replaced after the agent's restart. A first one must precede qemu.conf.
        last = [path for path in tree.changes if path == library and tree.locate(path).exists()]
        if plan.lock_driver and not driver_files.keeps_markers(tree, self._daemons()):
            driver_files.remove_markers(tree)  # the driver was disabled or downgraded
        try:
            tree.apply(path for path in tree.changes if path not in last)
            # Under another root, the paths in the settings need not be valid yet.
            probe.run_hook(tree.locate(LAUNCHER), with_store=is_tested and self._tree.is_live)
            if self._tree.is_live:
                self._activate(conn if is_tested else None)
                self._start(plan, conn)
            tree.apply(last)
        except BaseException as error:
            tree.undo()
            self._follow_files(plan.units)
            error.add_note("no file was changed")
            raise

    def _activate(self, conn: Any) -> None:
        """Reload the daemons if the hook is new to them, and check that libvirt executes it."""
        try:
            if conn is None or LAUNCHER in self._tree.changes or not probe.is_called_by(conn):
                self._reload()
            if conn is None:
                cause = f"could not verify that {probe.URI} can execute the hook"
                self._report([selinux.unverified(cause)])
                return
            deadline = clock.monotonic() + _RELOAD_SECONDS
            while not probe.is_called_by(conn):  # the daemon reloads in the background
                if clock.monotonic() > deadline:
                    raise ConfigError(
                        f"the daemon of {probe.URI} does not call the hook. It must be libvirt 6.5"
                        f" or later, and use this machine's {LIBVIRT}"
                    )
                time.sleep(0.2)
        except probe.Inconclusive as error:
            self._reload()
            self._report([selinux.unverified(str(error))])
        else:
            self._say("libvirt executes the hook, and the hook reaches the store")

    def _daemons(self) -> dict[int, str]:
        return daemons.daemons_that_see(LIBVIRT) if self._tree.is_live else {}

    def _reload(self) -> None:
        for pid, program in self._daemons().items():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGHUP)
                self._say(f"reloaded {program} (pid {pid})")

    def _start(self, plan: Plan, conn: Any) -> None:
        if not units.has_systemd():
            self._say(
                "warning: systemd is not running, so run distjob libvirt sync every minute"
                + f", and distjob libvirt agent --socket {driver_files.SOCKET}" * plan.lock_driver
            )
            return
        self._systemctl("daemon-reload")
        units.systemctl(
            "reset-failed", *(unit.name for unit in plan.units)
        )  # and their start limits
        if AGENT in plan.units:  # a running one may be outdated
            self._systemctl("restart", AGENT.name)
        if plan.lock_driver:
            self._await_agent()
        if SERVICE in plan.units:
            self._test_service(conn)
        if names := [unit.name for unit in plan.units if unit in LINKS]:
            self._systemctl("start", *names)
            self._report(units.check(plan.units))
            self._say(f"active: {', '.join(names)}")

    def _test_service(self, conn: Any) -> None:
        """Run sync in its unit, which can hide a file that the hook sees."""
        # The unit waits for network-online.target, and the boot may be waiting for this command.
        result = units.systemctl("restart", "--job-mode=ignore-dependencies", SERVICE.name)
        self._report(units.check([SERVICE]))
        status = units.show(SERVICE.name)["ExecMainStatus"]
        about_guests = "3", "65", *["75"] * (conn is None)
        if result.returncode and status not in about_guests:
            raise ConfigError(
                f"{SERVICE.name} fails, so no claim would be repaired; see journalctl -u"
                f" {SERVICE.stem}"
            )

    def _await_agent(self) -> None:
        """Wait for the agent. It can fail where the hook works, because its unit hides files."""
        deadline = clock.monotonic() + _AGENT_SECONDS
        while clock.monotonic() < deadline:
            with suppress(ConfigError):
                driver_files.check_agent(self._tree)
                return
            time.sleep(0.2)
        driver_files.check_agent(self._tree)

    def _follow_files(self, paths: Iterable[Path]) -> None:
        """Make systemd agree with the files of units that were restored or removed."""
        if self._tree.is_live and units.has_systemd():
            units.systemctl(
                "daemon-reload"
            )  # first, so that a removed unit does not run its ExecStop=
            for unit in paths:
                if not self._tree.locate(unit).exists():
                    units.systemctl("stop", unit.name)
                elif unit == AGENT:
                    units.systemctl("try-restart", unit.name)
                units.systemctl("reset-failed", unit.name)

    def _systemctl(self, *arguments: str) -> None:
        if (
            self._tree.is_live
            and units.has_systemd()
            and (result := units.systemctl(*arguments)).returncode
        ):
            raise ConfigError(f"systemctl {arguments[0]} failed: {' '.join(result.stderr.split())}")

    def _sync(self, program: str, conn: Any) -> int:
        if conn is None:
            self._say(f"did not run distjob libvirt sync, because {probe.URI} is unreachable")
            return 0
        self._say("running distjob libvirt sync")
        command = [program, "libvirt", "sync"]
        return subprocess.run(command, env=probe.ENVIRONMENT, check=False).returncode  # noqa: S603

    def _report_changes(self) -> None:
        write, remove = ("would write", "would remove") if self._dry_run else ("wrote", "removed")
        for path, file in self._tree.changes.items():
            self._say(f"{write if file else remove} {self._tree.locate(path)}")
        if not self._tree.changes:
            self._say("no file needs a change")


def uses_store(settings: HostSettings) -> bool:
    """Return whether the hook has any check to make."""
    return settings.placement or settings.require_job


def may_be_private(store: Settings) -> bool:
    """Return whether the store has only local addresses, and no identity to show it is shared."""
    return has_only_local_addresses(store.section) and not store.store_id


def check_mounts(tree: Tree, pids: Mapping[int, str]) -> None:
    """Raise ConfigError if a mount forbids this process or a daemon to execute the hook."""
    launcher = tree.locate(LAUNCHER)
    if any(map(is_noexec, (launcher, *(daemons.seen_by(pid, launcher) for pid in pids)))):
        raise probe.cannot_execute(launcher, "its folder is mounted noexec")


def _has_edits(path: Path, content: bytes) -> bool:
    if path == driver_files.DRIVER_CONF:
        return content != f'socket = "{driver_files.SOCKET}"\n'.encode()
    return is_edited(path, content)


def _keepalive_advice(ttl: float) -> str:
    if (values := keepalive_for(ttl)) is None:
        return f"no keep-alive settings of libvirt fit a TTL of {ttl:g} s; raise session.ttl"
    return (
        f"for controllers with a TTL of {ttl:g} s, set {values} in libvirtd.conf or virtqemud.conf,"
        " so that libvirt drops a stalled controller before its jobs expire"
    )
