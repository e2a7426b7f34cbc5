"""The files of an installed host: where they are, what they contain, and how they are replaced."""

from __future__ import annotations

import hashlib
import os
import re
import shutil
import stat
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from distjob.errors import ConfigError
from distjob.hypervisor import selinux

DATA = Path(__file__).with_name("data")
LIBVIRT = Path("/etc/libvirt")
LAUNCHER = LIBVIRT / "hooks/qemu.d/distjob"
UNITS = Path("/etc/systemd/system")
SERVICE = UNITS / "distjob-libvirt-sync.service"
TIMER = UNITS / "distjob-libvirt-sync.timer"
AGENT = UNITS / "distjob-libvirt-agent.service"
POWEROFF = UNITS / "distjob-libvirt-poweroff.service"
LINKS = {
    POWEROFF: UNITS / "multi-user.target.wants" / POWEROFF.name,
    TIMER: UNITS / "timers.target.wants" / TIMER.name,
    AGENT: UNITS / "multi-user.target.wants" / AGENT.name,
}
"""The link that enables each unit, as ``systemctl enable`` makes it."""
RUN_SETUP = "run distjob libvirt setup"
_PROGRAM = re.compile(rb'(?m)^([ \t]*Exec\w+ *= *[-+!]*)("[^\n]*?"|\S+)(?= +libvirt )')
_RELEASED = frozenset(
    (
        # the launcher
        "078748f68ea0f68d",
        "1cf0f6cad944af49",
        "59b5284d2c240848",
        "77ed8afbdbc8812b",
        "97d834392b5fdd6a",
        "12da3c230e518753",
        # the service of sync
        "f4add4ac11ab2ed9",
        "64addc0e64dc4aea",
        "ddcc93753bb80bdd",
        "7c5b104aa97300b9",
        # its timer
        "aa8ffd42102ea128",
        "a040c5f0dca78306",
        # the agent's service
        "3d86e26c84cb2f8c",
        "2ad886e866770721",
        "c390884663ab0b00",
        # the power-off service
        "fddd33d276704dd5",
    )
)
"""The `_digest` of each file that was ever released. setup replaces these, and keeps any other."""


def template(path: Path) -> bytes:
    """Return this release's content of the launcher or a unit, as deploy/ has it."""
    return (DATA / ("distjob-hook" if path == LAUNCHER else path.name)).read_bytes()


def render(path: Path, command: str) -> bytes:
    """Return `template` with ``command`` as the program of a unit."""
    return with_program(template(path), command)


def programs(unit: bytes) -> list[str]:
    """Return the programs that a unit runs as ``distjob``."""
    return [_unquote(found[2]) for found in _PROGRAM.finditer(unit)]


def with_program(unit: bytes, command: str, *, only: str | None = None) -> bytes:
    """Replace the `programs` of a unit, or ``only`` one. Raise ConfigError for a bad path."""

    def replace(found: re.Match[bytes]) -> bytes:
        return found[1] + _quote(command) if only in (None, _unquote(found[2])) else found[0]

    return _PROGRAM.sub(replace, unit)


def _quote(command: str) -> bytes:
    if re.search(r"""["'\\\x00-\x1f\x7f\udc80-\udcff]|^[^/]+/""", command):
        raise ConfigError(
            f"systemd would refuse the program {command!r}; use an absolute path in UTF-8 without"
            " quotes, backslashes and control characters"
        )
    is_plain = re.fullmatch(r"[\w/.+@-]+", command, re.ASCII)
    return os.fsencode(command if is_plain else f'"{command}"'.replace("%", "%%"))


def _unquote(word: bytes) -> str:
    return os.fsdecode(word).strip("\"'").replace("%%", "%")


def is_edited(path: Path, content: bytes) -> bool:
    """Return whether ``content`` differs from the file of every release, apart from its program."""
    return _digest(content) not in {*_RELEASED, _digest(template(path))}


def _digest(content: bytes) -> str:
    return hashlib.sha256(with_program(content, "/usr/bin/distjob")).hexdigest()[:16]


def is_noexec(path: Path) -> bool:
    """Return whether ``path``, which need not exist yet, is on a mount that forbids execution."""
    existing = next(each for each in (path, *path.parents) if each.exists())
    return bool(os.statvfs(existing).f_flag & os.ST_NOEXEC)


class File(NamedTuple):
    """A file's content and permissions. A link's content is its target, and a folder's None."""

    content: bytes | Path | None
    mode: int = 0o644

    def __repr__(self) -> str:
        return f"File(mode={self.mode:#o})"  # the hook's settings may have a password


FOLDER = File(None, 0o755)


class Tree:
    """The files under ``root``. Changes are collected, and then applied or undone together."""

    def __init__(self, root: Path) -> None:
        self.root = root.resolve()
        self.is_live = self.root == Path("/")
        self.changes: dict[Path, File | None] = {}
        """The new state of each path that changes, in order. None removes the file."""
        self._undo: list[tuple[Path, File | None]] = []
        self._folders: list[Path] = []

    def locate(self, path: Path) -> Path:
        """Return where ``path`` is under the root. Raise ConfigError if a link leads outside."""
        located = self.root / path.relative_to("/")
        if not located.parent.resolve().is_relative_to(self.root):
            raise ConfigError(f"{located} leads outside {self.root} through a symbolic link")
        return located

    def read(self, path: Path) -> bytes | None:
        """Return the content of a file, or None if it does not exist."""
        try:
            return self.locate(path).read_bytes()
        except FileNotFoundError:
            return None

    def is_masked(self, unit: Path) -> bool:
        """Return whether the operator has masked a unit."""
        return self.locate(unit).resolve() == Path(os.devnull)

    def put(self, path: Path, file: File | None) -> None:
        """Plan to make ``path`` equal to ``file``, if it differs."""
        if _state(self.locate(path)) != file:
            self.changes[path] = file

    def edit(self, path: Path, content: bytes, mode: int) -> None:
        """Plan to change an operator's file, or the target of a link. A new file has ``mode``."""
        real = self.locate(path).resolve()
        if not real.is_relative_to(self.root):
            raise ConfigError(f"{self.locate(path)} is a link to a file outside {self.root}")
        old = _state(real)
        self.put("/" / real.relative_to(self.root), File(content, old.mode if old else mode))

    def apply(self, paths: Iterable[Path] | None = None) -> None:
        """Make the planned changes, or only those of ``paths``. Raises OSError."""
        for path in self.changes if paths is None else paths:
            located, file = self.locate(path), self.changes[path]
            for folder in *reversed(located.parents), *[located] * (file == FOLDER):
                if not folder.exists():
                    folder.mkdir()
                    folder.chmod(0o755)
                    self._folders.append(folder)
                    if self.is_live:
                        selinux.label(folder, folder)
            if file != FOLDER:
                old = _state(located)
                _replace(located, file, is_live=self.is_live)
                self._undo.append((located, old))

    def undo(self) -> None:
        """Restore what `apply` has changed."""
        while self._undo:
            _replace(*self._undo.pop(), is_live=self.is_live)
        while self._folders:
            folder = self._folders.pop()
            with suppress(OSError):  # another program has put a file there
                is_own = self.changes.get("/" / folder.relative_to(self.root)) == FOLDER
                (shutil.rmtree if is_own else os.rmdir)(folder)


def _state(path: Path) -> File | None:
    if path.is_symlink():
        return File(path.readlink())
    if path.is_dir():
        return FOLDER
    return File(path.read_bytes(), stat.S_IMODE(path.stat().st_mode)) if path.exists() else None


def _replace(path: Path, file: File | None, *, is_live: bool) -> None:
    """Replace ``path`` atomically, because a daemon may be reading or executing it."""
    if file is None:
        path.unlink(missing_ok=True)
        return
    # libvirt runs every executable file in qemu.d, but does not look into folders.
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".distjob-") as folder:
        new = Path(folder, path.name)
        if isinstance(file.content, Path):
            new.symlink_to(file.content)
        else:
            with new.open("wb") as stream:
                stream.write(file.content or b"")
                stream.flush()
                os.fsync(stream.fileno())
            if path.exists() and os.geteuid() == 0:
                shutil.chown(new, path.lstat().st_uid, path.lstat().st_gid)
            new.chmod(file.mode)
        if is_live:
            selinux.label(new, path)
        new.replace(path)
