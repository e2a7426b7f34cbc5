"""``distjob libvirt setup``: install the hook, its settings and the units, or remove them.

An installation checks what it can, writes all files, and then tests the hook. If a test fails, it
restores the files. It reloads the daemon and never restarts it: a daemon that starts and cannot
execute the hook kills every guest.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from distjob._util import clock
from distjob._util.libvirt_keepalive import keepalive_for
from distjob.backend.transport import stays_here
from distjob.client import connect
from distjob.config import Settings
from distjob.errors import ConfigError
from distjob.hypervisor import daemons, driver_files, probe
from distjob.hypervisor.files import (
    AGENT,
    FOLDER,
    LAUNCHER,
    LIBVIRT,
    LINKS,
    SERVICE,
    TIMER,
    File,
    Tree,
    is_edited,
    is_noexec,
    render,
)
from distjob.hypervisor.identity import NAMES
from distjob.hypervisor.settings import SETTINGS_FILE, HostSettings, Source, read_variables
from distjob.placement.rules import check_host

DEFAULT_CONFIG = Path("/etc/distjob/distjob.yaml")
_NEW_SETTINGS = b"""\
# The settings of distjob's hook for libvirt. A shell reads this file at each call.
# After a change, run: distjob doctor --host

# yes: a guest starts only while a distjob job is held for it.
DISTJOB_HOOK_REQUIRE_JOB=no
# allow: guests start unchecked while the store is unreachable.
#DISTJOB_HOOK_NO_STORE=refuse
# This host's name in claims, by default its host name. It must be unique.
#DISTJOB_HOST=

"""
PRIVATE_STORE = (
    "the store has a loopback address, so each host may have a store of its own",
    "give all hosts the same store_id; distjob init prints it",
)
"""The warning if `may_be_private`, and its advice."""
_RELOAD_SECONDS, _AGENT_SECONDS = 15.0, 20.0


class Setup:
    """One run of the command. It reports each step to ``say``.

    With a ``root``, it changes only the files under that folder, and no process.
    """

    def __init__(self, root: Path | None, say: Callable[[str], None], *, dry_run: bool) -> None:
        self._tree, self._say, self._dry_run = Tree(root or Path("/")), say, dry_run
        self._is_live = self._tree.root == Path("/")
        self._command = ""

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
        lock_driver |= driver_files.lock_manager(tree) == driver_files.NAME
        settings, store = self._plan_settings(source)
        if lock_driver:
            if not settings.placement:
                raise ConfigError(
                    "the lock driver needs DISTJOB_HOOK_PLACEMENT=yes in distjob.conf"
                )
            driver_files.plan_library(tree)
        if not tree.locate(NAMES).is_dir():
            tree.put(NAMES, FOLDER)
        units = [SERVICE, TIMER, *[AGENT] * lock_driver]
        for path in LAUNCHER, *units:
            self._plan_file(path)
        if lock_driver:
            driver_files.plan_selection(tree, selected=True)
        is_active = self._is_live and not self._dry_run
        # This connection starts an idle daemon before the hook exists.
        with probe.system_daemon() if is_active else nullcontext() as conn:
            check_mounts(tree, self._daemons())
            if not self._dry_run:
                self._apply(conn, is_tested=store is not None and uses_store(settings), units=units)
            self._report_changes()
            code = self._sync(conn) if is_active else 0
        if self._is_live and self._dry_run:
            self._say("would reload libvirt's daemon, start the units and run distjob libvirt sync")
        if store is not None:
            self._say(_keepalive_advice(store.session.ttl))
        if lock_driver:
            self._advise_restart()
        return code

    def remove(self) -> bool:
        """Remove what `install` has added, except for the hook's settings and the claims.

        Returns:
            False if the daemon must be restarted first, because it has loaded the lock driver.
        """
        tree = self._tree
        driver_files.plan_selection(tree, selected=False)
        # Without the agent, such a daemon would refuse every start and resume.
        is_possible = not any(map(driver_files.is_loaded, self._daemons()))
        if is_possible:
            for path in LAUNCHER, SERVICE, TIMER, AGENT:
                content = tree.read(path)
                if content and is_edited(path, content):
                    tree.put(SETTINGS_FILE.with_name(f"{path.name}.saved"), File(content, 0o600))
                tree.put(path, None)
            others = *LINKS.values(), driver_files.DRIVER_CONF, driver_files.library(tree)
            for other in filter(None, others):
                tree.put(other, None)
        if not self._dry_run:
            removed = [path.name for path in (TIMER, SERVICE, AGENT) if path in tree.changes]
            if removed:
                self._systemctl("stop", *removed)
            if is_possible:
                driver_files.remove_markers(tree)
            try:
                tree.apply()
            except BaseException:
                tree.undo()
                raise
            if removed:
                self._systemctl("daemon-reload")
            if LAUNCHER in tree.changes:
                self._reload()
        self._report_changes()
        if LAUNCHER in tree.changes:
            self._say(
                f"kept {tree.locate(SETTINGS_FILE)} and this host's claims. When its guests have"
                " stopped or left, run: distjob placement release --host NAME --all --powered-off"
            )
        return is_possible

    def _advise_restart(self) -> None:
        """Say what the operator must restart, unless the daemon has the installed driver."""
        pids, is_new = self._daemons(), driver_files.library(self._tree) in self._tree.changes
        is_loaded = any(map(driver_files.is_loaded, pids))
        if is_loaded and not is_new and not any(map(driver_files.is_replaced, pids)):
            return
        if not (self._is_live and has_systemd()) or self._is_masked(AGENT):
            self._say(
                "warning: start or restart distjob libvirt agent before libvirt's daemon, because"
                " an agent of an earlier release refuses this lock driver"
            )
        self._say(
            f"the {'new ' * is_loaded}lock driver takes effect when you restart libvirtd or"
            " virtqemud. Do that while no migration is in progress; the guests keep running"
        )

    def _plan_settings(self, source: Source) -> tuple[HostSettings, Settings | None]:
        """Plan distjob.conf, and check it and its store. A package's tree may have no store."""
        tree = self._tree
        old = tree.read(SETTINGS_FILE)
        current = read_variables(tree.locate(SETTINGS_FILE), probe.ENVIRONMENT)
        wanted = {}
        if source is None and not current.get("DISTJOB_CONFIG"):
            source = os.environ.get("DISTJOB_CONFIG") or tree.locate(DEFAULT_CONFIG)
        if source is not None:
            wanted["DISTJOB_CONFIG"] = self._as_seen_on_host(source)
        if not current.get("DISTJOB"):
            wanted["DISTJOB"] = self._as_seen_on_host(_own_command())
        text = old or _NEW_SETTINGS
        for name, value in wanted.items():
            if current.get(name) != value:
                text = _with_variable(text, name, value)
        has_login = re.search("://.*(@|password)", wanted.get("DISTJOB_CONFIG", ""))
        if has_login and text != old:
            tree.put(SETTINGS_FILE, File(text, 0o600))
        elif text != old:
            tree.edit(SETTINGS_FILE, text, 0o644)
        settings = HostSettings(variables := _variables_of(text))
        command = variables["DISTJOB"]
        self._command = shutil.which(command, path=variables["PATH"]) or command
        if self._is_live:
            check_host(settings.host_name())
        source = source or variables["DISTJOB_CONFIG"]
        if "://" not in str(source) and not self._is_live:
            inside = tree.locate(Path("/", variables["DISTJOB_CONFIG"]))
            source = inside if inside.exists() else source
        if variables["DISTJOB_CONFIG"] == str(DEFAULT_CONFIG) and not Path(source).exists():
            if self._is_live:
                raise ConfigError(f"{DEFAULT_CONFIG} does not exist; name the store with --config")
            self._say(f"did not check the store, because {tree.locate(DEFAULT_CONFIG)} is missing")
            return settings, None
        store = settings.store(source)
        self._check_store(store)
        return settings, store

    def _as_seen_on_host(self, source: str | os.PathLike[str]) -> str:
        """Return a URL as it is, and a path as an absolute one without the root."""
        if isinstance(source, str) and "://" in source:
            return source
        path = Path(os.path.abspath(source))  # noqa: PTH100  a link may be redirected later
        for each in path, path.parent.resolve() / path.name:
            if each.is_relative_to(self._tree.root):
                return str("/" / each.relative_to(self._tree.root))
        return str(path)

    def _check_store(self, store: Settings) -> None:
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

    def _plan_file(self, path: Path) -> None:
        """Plan the launcher or a unit, unless the operator has edited it."""
        tree, mode = self._tree, 0o755 if path == LAUNCHER else 0o644
        old = tree.read(path)
        if old is None or not is_edited(path, old):
            tree.put(path, File(render(path, self._command), mode))
        else:
            self._say(f"kept {tree.locate(path)}, which was edited; delete it to get the new one")
            if path == LAUNCHER and not os.access(tree.locate(path), os.X_OK):
                tree.put(path, File(old, mode))
        if path in LINKS and not self._is_masked(path):
            tree.put(LINKS[path], File(path))

    def _is_masked(self, unit: Path) -> bool:
        return self._tree.locate(unit).resolve() == Path(os.devnull)

    def _apply(self, conn: Any, *, is_tested: bool, units: list[Path]) -> None:
        """Write the files, test the hook and start the units. Restore the files if that fails."""
        tree, library = self._tree, driver_files.library(self._tree)
        # A daemon can restart at any time, and an earlier agent would refuse the new driver. So a
        # library is replaced after the agent's restart. A first one must precede qemu.conf.
        last = [path for path in tree.changes if path == library and tree.locate(path).exists()]
        if AGENT in units and not driver_files.keeps_markers(tree, self._daemons()):
            driver_files.remove_markers(tree)  # the driver was disabled or downgraded
        try:
            tree.apply(path for path in tree.changes if path not in last)
            # Under another root, the paths in the settings need not be valid yet.
            probe.run_hook(tree.locate(LAUNCHER), with_store=is_tested and self._is_live)
            if self._is_live:
                self._activate(conn if is_tested else None)
                self._start([unit for unit in units if unit in LINKS and not self._is_masked(unit)])
            tree.apply(last)
        except BaseException as error:
            tree.undo()
            self._restore_units(units)
            error.add_note("no file was changed")
            raise

    def _activate(self, conn: Any) -> None:
        """Reload the daemons if the hook is new to them, and check that libvirt executes it."""
        try:
            if conn is None or LAUNCHER in self._tree.changes or not probe.is_called_by(conn):
                self._reload()
            if conn is None:
                self._say(f"warning: could not verify that {probe.URI} can execute the hook")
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
            self._say(f"warning: {error}")
        else:
            self._say("libvirt executes the hook, and the hook reaches the store")

    def _daemons(self) -> dict[int, str]:
        return daemons.daemons_that_see(LIBVIRT) if self._is_live else {}

    def _reload(self) -> None:
        for pid, program in self._daemons().items():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGHUP)
                self._say(f"reloaded {program} (pid {pid})")

    def _start(self, units: list[Path]) -> None:
        names = [unit.name for unit in units]
        if not has_systemd():
            self._say(
                "warning: systemd is not running, so run distjob libvirt sync every minute"
                + f", and distjob libvirt agent --socket {driver_files.SOCKET}" * (AGENT in units)
            )
        elif names:
            self._systemctl("daemon-reload")
            if AGENT in units:  # a running one may have an earlier release or store
                self._systemctl("restart", AGENT.name)
                self._await_agent()
            self._systemctl("start", *names)
            self._say(f"active: {', '.join(names)}")

    def _await_agent(self) -> None:
        """Wait for the agent. It can fail where the hook works, because its unit hides files."""
        deadline = clock.monotonic() + _AGENT_SECONDS
        while clock.monotonic() < deadline:
            with suppress(ConfigError):
                driver_files.check_agent(self._tree)
                return
            time.sleep(0.2)
        driver_files.check_agent(self._tree)

    def _restore_units(self, units: list[Path]) -> None:
        """Make systemd agree with the files after they were restored."""
        if self._is_live and has_systemd():
            for unit in units:
                if not unit.exists():
                    systemctl("stop", unit.name)
            systemctl("daemon-reload")

    def _systemctl(self, *arguments: str) -> None:
        if self._is_live and has_systemd() and (result := systemctl(*arguments)).returncode:
            raise ConfigError(f"systemctl {arguments[0]} failed: {' '.join(result.stderr.split())}")

    def _sync(self, conn: Any) -> int:
        if conn is None:
            self._say(f"did not run distjob libvirt sync, because {probe.URI} is unreachable")
            return 0
        self._say("running distjob libvirt sync")
        command = [self._command, "libvirt", "sync"]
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
    section = store.section
    for name in "sentinel", "cluster":
        section = getattr(section, name, None) or section
    found = [getattr(section, name, ()) for name in ("url", "endpoints", "hosts")]
    addresses = [one for each in found for one in (each.split(",") if type(each) is str else each)]
    urls = [urlsplit(one if "://" in one else f"//{one.strip()}") for one in addresses]
    is_local = all(url.scheme == "unix" or stays_here(url.hostname or "") for url in urls)
    return bool(urls) and is_local and not store.store_id


def check_mounts(tree: Tree, pids: Mapping[int, str]) -> None:
    """Raise ConfigError if a mount forbids this process or a daemon to execute the hook."""
    launcher = tree.locate(LAUNCHER)
    if any(map(is_noexec, (launcher, *(daemons.seen_by(pid, launcher) for pid in pids)))):
        raise probe.cannot_execute(launcher, "its folder is mounted noexec")


def has_systemd() -> bool:
    """Return whether systemd runs this machine, by the test of sd_booted(3)."""
    return Path("/run/systemd/system").is_dir()


def systemctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run systemctl and return its result."""
    command = ["systemctl", *arguments]
    return subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603


def _own_command() -> Path:
    """Return the script ``distjob`` of this installation."""
    scripts = sysconfig.get_path("scripts"), Path(sys.executable).parent
    for path in Path(sys.argv[0]), *(Path(folder, "distjob") for folder in scripts):
        if path.name == "distjob" and path.is_file() and os.access(path, os.X_OK):
            return path
    raise ConfigError(f"the command distjob was not found; set DISTJOB in {SETTINGS_FILE}")


def _with_variable(text: bytes, name: str, value: str) -> bytes:
    """Return ``text`` with a last line that sets ``name``. Earlier ones become comments."""
    text = re.sub(rb"(?m)^(?=(export +)?%s *=[^;\n\\]*$)" % name.encode(), b"#", text)
    line = os.fsencode(f"{name}={shlex.quote(value)}\n")
    return text + b"\n" * (not text.endswith(b"\n")) + line


def _variables_of(text: bytes) -> dict[str, str]:
    with tempfile.NamedTemporaryFile(prefix="distjob-", suffix=".conf") as file:
        file.write(text)
        file.flush()
        return read_variables(Path(file.name), probe.ENVIRONMENT)


def _keepalive_advice(ttl: float) -> str:
    if (values := keepalive_for(ttl)) is None:
        return f"no keep-alive settings of libvirt fit a TTL of {ttl:g} s; raise session.ttl"
    return (
        f"for controllers with a TTL of {ttl:g} s, set {values} in libvirtd.conf or virtqemud.conf,"
        " so that libvirt drops a stalled controller before its jobs expire"
    )
