"""The location of the SQLite file: the default path for each user, and its directory.

The default is chosen when the settings are loaded, and its directory is created when the store is
opened. The directory of a configured path is never created: if it is missing, its disk may not be
mounted.
"""

from __future__ import annotations

import os
from itertools import takewhile
from pathlib import Path

from distjob.backend.sections import InvalidSetting, check_stray_characters
from distjob.errors import ConfigError

ROOT_DIRECTORY = Path("/var/lib/distjob")
_FILE_NAME = "jobs.db"
_ROOT_MODE, _USER_MODE = 0o750, 0o700  # The XDG specification requires 0o700.


class DefaultPath(str):
    """The value of ``sqlite.path`` if it is not configured. The type marks it as the default."""

    reason: str
    """Why this path was chosen, for messages."""
    mode: int
    """The permissions with which to create the directory."""

    @classmethod
    def in_directory(cls, folder: Path, mode: int, reason: str) -> DefaultPath:
        """Return the default file name inside ``folder``."""
        path = cls(folder / _FILE_NAME)
        path.mode, path.reason = mode, reason
        return path


def default_path() -> DefaultPath:
    """Return the default path for the effective user of this process.

    Raises:
        ConfigError: The user is not root, and the environment names no valid home directory.
    """
    if os.geteuid() == 0:
        return DefaultPath.in_directory(ROOT_DIRECTORY, _ROOT_MODE, "this is root's default")
    xdg_home, home = os.environ.get("XDG_STATE_HOME", ""), os.environ.get("HOME", "")
    variable, folder = (
        ("XDG_STATE_HOME", xdg_home) if Path(xdg_home).is_absolute() else ("HOME", home)
    )
    try:
        check_stray_characters(folder, variable)
    except InvalidSetting as error:
        raise ConfigError(f"no path is given, and ${variable} {error.right}") from None
    if Path(xdg_home).is_absolute():
        return DefaultPath.in_directory(
            Path(xdg_home) / "distjob",
            _USER_MODE,
            "this is the default for users other than root: $XDG_STATE_HOME/distjob",
        )
    xdg_problem = "is not an absolute path and is ignored" if xdg_home else "is not set"
    if not Path(home).is_absolute():
        raise ConfigError(
            "no path is given, and the default for users other than root is in $XDG_STATE_HOME or"
            " $HOME/.local/state, but neither variable contains an absolute path;"
            " set sqlite.path, or HOME"
        )
    return DefaultPath.in_directory(
        Path(home) / ".local" / "state" / "distjob",
        _USER_MODE,
        "this is the default for users other than root: $HOME/.local/state/distjob,"
        f" as XDG_STATE_HOME {xdg_problem}",
    )


def resolve_path(path: str) -> Path:
    """Return ``path`` as an absolute path, with ``~`` expanded."""
    try:
        return Path(path).expanduser().absolute()
    except RuntimeError as error:
        raise ConfigError(f"sqlite.path {path}: cannot find the home directory for '~'") from error


def explain_path(path: str) -> str:
    """Return a sentence that tells the user why the file is at ``path``."""
    if not isinstance(path, DefaultPath):
        return "set by sqlite.path"
    folder = Path(path).parent
    try:
        folder.stat()
    except FileNotFoundError:
        note = f"; {folder} is missing, and will be created on first use"
    except OSError as error:
        note = f"; {folder} cannot be used: {error.strerror}"
    else:
        note = ""
    return f"sqlite.path is not set; {path.reason}{note}"


def create_default_directory(path: str) -> None:
    """Create the directory of ``path`` if that is a `DefaultPath`. Otherwise do nothing.

    Raises:
        ConfigError: The directory cannot be created, or is not writable.
    """
    if not isinstance(path, DefaultPath):
        return
    folder = Path(path).parent
    # Missing parents are created only for a user's default, not for root's.
    creatable = (folder,) if folder == ROOT_DIRECTORY else (folder, *folder.parents)
    try:
        for directory in reversed(
            list(takewhile(lambda directory: not directory.is_dir(), creatable))
        ):
            directory.mkdir(path.mode, exist_ok=True)  # Another process may be creating it too.
    except OSError as error:
        raise _unusable_directory_error(
            path, f"cannot be created: {error.filename}: {error.strerror}"
        ) from error
    if not os.access(folder, os.W_OK | os.X_OK, effective_ids=True):
        raise _unusable_directory_error(path, "is not writable by this user")


def _unusable_directory_error(path: DefaultPath, problem: str) -> ConfigError:
    return ConfigError(
        f"sqlite.path is not set ({path.reason}), and the directory {Path(path).parent} {problem};"
        " give this user a writable directory there, or set sqlite.path"
    )
