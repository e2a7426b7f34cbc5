"""Checks of the SQLite file for ``distjob doctor``: permissions and free disk space."""

from __future__ import annotations

import shutil
import sqlite3
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from distjob.backend.findings import Finding, danger, ok, warning

_LOW_DISK_BYTES = 100 * 2**20


def examine(store: Any) -> Iterator[Finding]:
    """Yield findings about the file that ``store`` uses, without changing anything."""
    path: Path = store.verbs.source.database.path
    yield ok(f"SQLite {sqlite3.sqlite_version}, file {path}")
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
