"""Checks of the SQLite file for ``distjob doctor``: version, permissions and free disk space."""

from __future__ import annotations

import shutil
import sqlite3
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from distjob.backend.findings import Finding, danger, ok, warning

_LOW_DISK_BYTES = 100 * 2**20


def has_wal_reset_bug(version: tuple[int, ...]) -> bool:
    """Return whether this SQLite release has the bug in https://sqlite.org/wal.html#walresetbug.

    It dates from 3.7.0, which introduced WAL mode. It is fixed in 3.51.3, 3.50.7 and 3.44.6.
    """
    return not (
        version >= (3, 51, 3) or (3, 50, 7) <= version < (3, 51) or (3, 44, 6) <= version < (3, 45)
    )


def examine(store: Any) -> Iterator[Finding]:
    """Yield findings about the file that ``store`` uses, without changing anything."""
    path: Path = store.operations.connection.database.path
    yield ok(f"SQLite {sqlite3.sqlite_version}, file {path}")
    if has_wal_reset_bug(sqlite3.sqlite_version_info):
        yield warning(
            f"SQLite {sqlite3.sqlite_version} has the WAL-reset bug: in rare cases, concurrent"
            " writers lose a commit or corrupt the file",
            "use a Python with SQLite 3.51.3 or later, 3.50.7 or 3.44.6, unless your distribution"
            " has backported the fix; see https://sqlite.org/wal.html#walresetbug",
        )
    for target in (path, path.parent):
        mode = target.stat().st_mode
        if mode & stat.S_IWOTH and not mode & stat.S_ISVTX:  # world-writable and not sticky
            yield danger(
                f"{target} is writable by every user of this host",
                f"run 'chmod o-w {target}', and give the controllers their own group",
            )
    free = shutil.disk_usage(path.parent).free
    if free < _LOW_DISK_BYTES:
        yield warning(
            f"{free // 2**20} MB are left on the disk of {path}",
            "free some space: no job can begin on a full disk",
        )
    else:
        yield ok(f"{free // 2**20} MB are left on its disk")
