"""Compare the files of a host with those that it should have.

``setup`` applies the differences, and ``doctor --host`` reports them. What ``setup`` cannot repair
is a finding: it refuses a host with a danger, and prints the warnings.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path

from distjob import __version__
from distjob._util.extras import missing_extra
from distjob._util.redact import redacted
from distjob._util.url import split_url
from distjob.backend.findings import Finding, danger, warning
from distjob.errors import ConfigError
from distjob.hypervisor import driver_files, files, launchers, probe, units
from distjob.hypervisor.files import AGENT, LAUNCHER, LINKS, POWEROFF, SERVICE, TIMER, File, Tree
from distjob.hypervisor.identity import NAMES
from distjob.hypervisor.settings import SETTINGS_FILE, HostSettings, Source, read_variables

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
_ENTRY_POINT = re.compile(
    rb"(?:(?:#.*|'''exec' .*|' '''|import (?:re|sys)|)\n)*from distjob\.cli import main\n"
    rb"(?:(?:if __name__ .*|.*sys\.argv\[0\].*|)\n)* +sys\.exit\(main\(\)\)\s*"
)
"""The script that pip, uv and their like write. Any other program is the operator's wrapper."""
_HOOK_CALL = re.compile(rb"(?mi)^[^#\n]*distjob\S* libvirt hook ")
_NOT_AT_STARTUP = ". If libvirt's daemon has just restarted, wait first, or it can kill guests"
_TEMPORARY = "/tmp", "/var/tmp"  # noqa: S108
_VERSION_SECONDS = 30.0


class Plan:
    """The comparison. It records the differences in ``tree.changes``, and writes nothing.

    Args:
        tree: The host's files.
        source: The store's settings file or URL. None keeps the store of an installed host.
        lock_driver: Whether to add the lock driver. An installed one is always wanted.

    Raises:
        ConfigError: The hook's settings are invalid.
        OSError: The hook's settings cannot be read.
    """

    def __init__(self, tree: Tree, source: Source = None, *, lock_driver: bool = False) -> None:
        self._tree = tree
        self.findings: list[Finding] = []
        self.unreadable: PermissionError | None = None
        """Why the comparison is incomplete."""
        self.source = source
        self.former_command = ""
        """The installation that the host leaves, if ``DISTJOB`` changes."""
        self.settings = HostSettings(variables := self._plan_settings())
        self.command = _which(variables)
        self.lock_driver = lock_driver
        with self._collecting():
            self.lock_driver = lock_driver or driver_files.is_installed(tree)
        wanted = [SERVICE, TIMER, POWEROFF, *[AGENT] * self.lock_driver]
        self.units = [unit for unit in wanted if not tree.is_masked(unit)]
        self._has_units = not tree.is_live or units.has_systemd()
        if not tree.locate(NAMES).is_dir():
            tree.put(NAMES, files.FOLDER)
        for path in LAUNCHER, *wanted:
            with self._collecting():
                self._plan_file(path)
        with self._collecting():
            driver_files.check_qemu_conf(tree)
            if self.lock_driver:
                self._plan_driver()
        with self._collecting():
            self._check_paths()
            self._check_other_hooks()

    @contextmanager
    def _collecting(self) -> Iterator[None]:
        """Turn the block's error into a finding, so that the remaining checks run."""
        try:
            yield
        except ConfigError as error:
            self.findings.append(danger(str(error)))
        except PermissionError as error:
            self.unreadable = error

    def _plan_settings(self) -> dict[str, str]:
        """Plan distjob.conf, and return its variables."""
        tree = self._tree
        old = tree.read(SETTINGS_FILE)
        current = read_variables(tree.locate(SETTINGS_FILE), probe.ENVIRONMENT)
        wanted = {}
        if self.source is None and not current.get("DISTJOB_CONFIG"):
            self.source = os.environ.get("DISTJOB_CONFIG") or tree.locate(DEFAULT_CONFIG)
        if self.source is not None:
            wanted["DISTJOB_CONFIG"] = self._as_seen_on_host(self.source)
        own = _own_command()
        if own and current.get("DISTJOB") and self._is_replaced_by(own, Path(_which(current))):
            self.former_command = _which(current)
        if own and (self.former_command or not current.get("DISTJOB")):
            wanted["DISTJOB"] = self._as_seen_on_host(own)
        text = old or _NEW_SETTINGS
        for name, value in wanted.items():
            if current.get(name) != value:
                text = _with_variable(text, name, value)
        url = split_url(wanted.get("DISTJOB_CONFIG", ""))
        if url and url.may_have_password and text != old:
            tree.put(SETTINGS_FILE, File(text, 0o600))
        elif text != old:
            tree.edit(SETTINGS_FILE, text, 0o644)
        variables = current if text == old else _variables_of(text)
        for name, value in wanted.items():
            if variables.get(name) != value:
                raise ConfigError(
                    f"a last line of {tree.locate(SETTINGS_FILE)} cannot set {name}; correct the"
                    " end of that file"
                )
        if not variables.get("DISTJOB"):
            raise ConfigError(f"the command distjob was not found; set DISTJOB in {SETTINGS_FILE}")
        return {**variables, "settings": str(tree.locate(SETTINGS_FILE))}

    def _is_replaced_by(self, own: Path, command: Path) -> bool:
        """Return whether ``command`` is another installation of distjob, or was one."""
        if command.name != "distjob" or not command.is_absolute():
            return False
        inside = self._tree.root / command.relative_to("/")
        if own.parent.resolve().is_relative_to(self._tree.root):
            if not inside.exists():
                return True
            command = inside
        elif os.path.lexists(inside):  # an image keeps its installation, whichever one builds it
            return False
        with suppress(FileNotFoundError):  # a package's tree may get its command later
            return not command.samefile(own) and bool(_ENTRY_POINT.fullmatch(command.read_bytes()))
        return False

    def _as_seen_on_host(self, source: str | os.PathLike[str]) -> str:
        """Return a URL as it is, and a path as an absolute one without the root."""
        if isinstance(source, str) and split_url(source):
            return source
        path = Path(os.path.abspath(source))  # noqa: PTH100  a link may be redirected later
        for each in path, path.parent.resolve() / path.name:
            if each.is_relative_to(self._tree.root):
                return str("/" / each.relative_to(self._tree.root))
        return str(path)

    def _plan_file(self, path: Path) -> None:
        """Plan the launcher or a unit, and keep the operator's edits."""
        tree, mode = self._tree, 0o755 if path == LAUNCHER else 0o644
        if path != LAUNCHER and path not in self.units:
            level = danger if path == SERVICE and TIMER in self.units else warning
            advice = f"run systemctl unmask {path.name}, and {files.RUN_SETUP}"
            self.findings.append(level(f"{path.name} is masked", advice))
            return
        old = tree.read(path)
        edited = self._drop_ins(path)
        if not old or not files.is_edited(path, old):
            tree.put(path, File(files.render(path, self.command), mode))
        else:
            advice = f"to get the current one, delete it and {files.RUN_SETUP}"
            what = f"kept {tree.locate(path)}, which was edited"
            if path == LAUNCHER:
                advice += _NOT_AT_STARTUP
            if path == LAUNCHER and _HOOK_CALL.search(old) and b"watchdog=yes" not in old:
                raise ConfigError(
                    f"{tree.locate(path)} is outdated and refuses every start, but was edited;"
                    f" {advice}"
                )
            if missing := self._missing_lines(path, edited):
                what += f", and lacks {', '.join(missing)}"
            self.findings.append(warning(what, advice))
            if path != LAUNCHER:
                edited.insert(0, path)
                if not re.search(rb"(?ms)^\s*\[(Service|Timer)\].*^\s*(ExecSt|On)\w+\s*=", old):
                    raise ConfigError(f"systemd would refuse {tree.locate(path)}; {advice}")
            elif not os.access(tree.locate(path), os.X_OK):
                tree.put(path, File(old, mode))
        self._plan_programs(edited)
        if path in LINKS:
            tree.put(LINKS[path], File(path))

    def _missing_lines(self, unit: Path, drop_ins: list[Path]) -> list[str]:
        """Return the variables and the writable paths that an edited unit needs and lacks."""
        text = b"\n".join(self._tree.read(path) or b"" for path in (unit, *drop_ins))
        setting = rb"(?m)^(Environment|ReadWritePaths|RuntimeDirectory\w*)=-?(.+)"
        needed = re.finditer(setting, files.template(unit))
        return [
            line[0].decode()
            for line in needed
            if not re.search(rb"(?m)^\s*%s\b.*%s" % (line[1], re.escape(line[2])), text)
        ]

    def _drop_ins(self, unit: Path) -> list[Path]:
        folder = unit.with_name(f"{unit.name}.d")
        return sorted(folder / each.name for each in self._tree.locate(folder).glob("*.conf"))

    def _plan_programs(self, edited: list[Path]) -> None:
        """Move the operator's parts of a unit to the new installation, and check their programs."""
        for path in edited:
            old = self._tree.read(path) or b""
            text = files.with_program(old, self.command, only=self.former_command)
            if text != old:
                self._tree.edit(path, text, 0o644)
            for program in files.programs(text):
                self._check_program(program, path)

    def _plan_driver(self) -> None:
        tree = self._tree
        if not self.settings.placement:
            raise ConfigError("the lock driver needs DISTJOB_HOOK_PLACEMENT=yes in distjob.conf")
        driver_files.plan_settings(tree)
        unit = tree.read(AGENT)
        is_standard = unit is None or not files.is_edited(AGENT, unit)
        socket = driver_files.socket_path(tree).removeprefix("/var")
        is_moved = socket not in ("", driver_files.SOCKET)
        if is_moved and self._has_units and is_standard and not self._drop_ins(AGENT):
            raise ConfigError(
                f"no guest could start, because {AGENT.name} listens on {driver_files.SOCKET} and"
                f" {tree.locate(driver_files.DRIVER_CONF)} names another socket; change one of them"
            )
        driver_files.plan_selection(tree, selected=True)
        for other in sorted({*driver_files.lock_managers(tree)} - {"nop", driver_files.NAME}):
            what = f"libvirt ignores the lock manager {other!r}, because distjob precedes it"
            self.findings.append(warning(what, "remove it from qemu.conf, or remove distjob"))

    def _check_paths(self) -> None:
        """Check what the hook and the units need outside their own files."""
        self._check_program(self.command, SETTINGS_FILE)
        if find_spec("libvirt") is None:
            self._report_missing(missing_extra("a libvirt host", "libvirt"))
        for path in map(Path, (self.command, self.settings.variables["DISTJOB_CONFIG"])):
            real = path.resolve() if self._tree.is_live and path.is_absolute() else path
            is_hidden = any(one.is_relative_to(tmp) for one in (path, real) for tmp in _TEMPORARY)
            if is_hidden and self._has_units:
                name = redacted(str(path))  # it may be a URL that was given as a file
                self._report_missing(
                    f"the units cannot see {name}, because it is in a temporary folder",
                    "move it to /etc or /opt",
                )

    def _check_other_hooks(self) -> None:
        """Report the copies of the hook that would handle each call a second time."""
        launcher = self._tree.locate(LAUNCHER)
        advice = f"delete it, or run chmod -x on it{_NOT_AT_STARTUP}"
        old = self._tree.read(LAUNCHER)
        planned = old if old and files.is_edited(LAUNCHER, old) else files.template(LAUNCHER)
        for file in launcher.parent.with_name("qemu"), *sorted(launcher.parent.glob("*")):
            if file == launcher or not (file.is_file() and os.access(file, os.X_OK)):
                continue
            if launchers.is_spare(file, planned):
                what = f"{file} is a copy of the hook, which delays each start"
                self.findings.append(warning(what, advice))
            elif _HOOK_CALL.search(file.read_bytes()):
                what = f"{file} is a second hook of distjob, which can refuse incoming migrations"
                self.findings.append(danger(what, advice))

    def _check_program(self, program: str, file: Path) -> None:
        places = program, self._tree.root / program.lstrip("/")
        if not any(shutil.which(each, path=probe.ENVIRONMENT["PATH"]) for each in places):
            what = f"{self._tree.locate(file)} names {program}, which is missing or not executable"
            self._report_missing(what, "correct that file")
        elif self._tree.is_live and (other := _other_version(program, self.settings)):
            # The tests of setup would pass, although an outdated agent refuses this lock driver.
            what = f"{file} names {program}, which runs distjob {other} and not {__version__}"
            self.findings.append(danger(what, "make that file or program use this installation"))

    def _report_missing(self, what: str, advice: str = "") -> None:
        """Add a finding about something that a tree under another root may still get."""
        self.findings.append((danger if self._tree.is_live else warning)(what, advice))


def _which(variables: dict[str, str]) -> str:
    return shutil.which(variables["DISTJOB"], path=variables["PATH"]) or variables["DISTJOB"]


def _own_command() -> Path | None:
    """Return the script ``distjob`` of this installation."""
    scripts = sysconfig.get_path("scripts"), Path(sys.executable).parent
    for path in Path(sys.argv[0]), *(Path(folder, "distjob") for folder in scripts):
        if path.name == "distjob" and path.is_file() and os.access(path, os.X_OK):
            return path
    return None


def _other_version(program: str, settings: HostSettings) -> str | None:
    """Return the version of distjob that ``program`` runs, if it is known to be another one."""
    if Path(program) != _own_command():
        with suppress(OSError, subprocess.SubprocessError):
            output = subprocess.check_output(  # noqa: S603  the program is the administrator's
                [program, "--version"],
                stdin=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=settings.variables,
                errors="replace",
                timeout=_VERSION_SECONDS,
            )
            if (found := re.search(r"distjob, version (\S+)", output)) and found[1] != __version__:
                return found[1]
    return None


def _with_variable(text: bytes, name: str, value: str) -> bytes:
    """Return ``text`` with a last line that sets ``name``.

    Earlier ones become comments, unless that would change another variable or break the file.
    """
    commented = re.sub(rb"(?m)^(?=(export +)?%s *=[^;\n\\]*$)" % name.encode(), b"#", text)
    ignored = dict.fromkeys((name, "lines", "settings"), "")  # the launcher sets the last two
    with suppress(ConfigError):
        if (
            commented != text
            and _variables_of(commented) | ignored == _variables_of(text) | ignored
        ):
            text = commented
    line = os.fsencode(f"{name}={shlex.quote(value)}\n")
    return text + b"\n" * (not text.endswith(b"\n")) + line


def _variables_of(text: bytes) -> dict[str, str]:
    with tempfile.NamedTemporaryFile(prefix="distjob-", suffix=".conf") as file:
        file.write(text)
        file.flush()
        return read_variables(Path(file.name), probe.ENVIRONMENT)
