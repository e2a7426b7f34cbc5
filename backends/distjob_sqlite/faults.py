"""Translate problems with the SQLite file to `StoreError` or `RecordError`, with advice."""

from __future__ import annotations

import os
import pwd
import stat
from contextlib import suppress
from pathlib import Path

from distjob._util.sqlitefile import permissions
from distjob._util.sqlitefile.faults import FileFault
from distjob.backend.connection import StoreError
from distjob.errors import RecordError

_ADVICE = {
    FileFault.BUSY: "look for a backup tool, an open transaction or a frozen process; run lslocks",
    FileFault.DISK: "check the disk, its free space and the file's owner",
    FileFault.UNUSABLE: "check the disk, its free space and the file's owner",
    FileFault.DENIED: permissions.ADVICE,
    FileFault.LOST: "restart all controllers of this host",
    FileFault.CLOSED: "this store was closed, connect a new one",
    # Only a fork during a use of the file is unsafe, so the parent's next fork may succeed.
    FileFault.FORKED: "fork again, or exec after the fork",
    FileFault.REENTERED: "a signal handler must not use the store",
}
"""Advice for each fault of a connected store. Any other fault means that the file is corrupt."""


class _Refusal(StoreError):
    """A fault of the file. Only a file that another process has locked is like a silent server."""

    refused = True


def translate_fault(
    path: Path, fault: FileFault, detail: str, *, connecting: bool, unanswered: bool
) -> StoreError | RecordError:
    """Return the error to raise for a problem with the file.

    Args:
        path: The database file.
        fault: The kind of problem.
        detail: Its description, for the message.
        connecting: Whether the file is being opened for the first time.
        unanswered: Whether the problem hit a commit that may have been applied.
    """
    if connecting and fault is FileFault.UNUSABLE and _is_out_of_inodes(path.parent):
        return _Refusal(f"{path}: {detail}", "the disk has no free inodes; delete some files")
    if connecting and fault in (FileFault.UNUSABLE, FileFault.NOT_SQLITE):
        return StoreError(f"sqlite.path {path}: {detail}", _advice_for_path(path), permanent=True)
    if connecting and fault is FileFault.DENIED:
        return StoreError(f"sqlite.path {path}: {detail}", permissions.ADVICE, permanent=True)
    if connecting and fault is FileFault.FOREIGN:
        return StoreError(f"{path}: {detail}", "set sqlite.path to a separate file", permanent=True)
    if fault in _ADVICE:
        kind = StoreError if fault is FileFault.BUSY else _Refusal
        return kind(f"{path}: {detail}", _ADVICE[fault], applied="unknown" if unanswered else "no")
    return corruption_error(path, detail)


def corruption_error(path: Path, detail: str) -> RecordError:
    """Return the error for a corrupt file, with instructions for recovery."""
    return RecordError(
        f"{path} is damaged: {detail}. Stop all controllers of this host, move the file "
        'away with its -wal and -shm, and follow "The store has lost data" in '
        "docs/howto/runbooks.md; all held jobs are lost"
    )


def _advice_for_path(path: Path) -> str:
    """Find out why the file cannot be opened, and return what to do about it."""
    try:
        if not stat.S_ISREG(path.stat().st_mode):
            return "set sqlite.path to a regular file, or to one that does not exist yet"
    except (FileNotFoundError, NotADirectoryError):
        if not path.parent.is_dir():
            return (
                f"create the directory {path.parent}, writable for this user, or change sqlite.path"
            )
    except OSError as error:
        return (
            f"{error.strerror}; run as the user of the controllers, give this user access to"
            f" {path.parent}, or change sqlite.path"
        )
    with suppress(OSError):
        if os.statvfs(path.parent).f_flag & os.ST_RDONLY:
            return (
                f"{path.parent} is on a read-only file system; mount it writable (with systemd: "
                "ReadWritePaths), or change sqlite.path"
            )
    for target in (path.parent, path):
        if target.exists() and not os.access(target, os.W_OK, effective_ids=True):
            owner = target.stat().st_uid
            if owner != os.geteuid():
                return f"this user cannot write to {target}: run as the owner, {_user_name(owner)}"
    return "it must be a writable SQLite file in a writable directory, or not exist yet"


def _is_out_of_inodes(folder: Path) -> bool:
    try:
        usage = os.statvfs(folder)
    except OSError:
        return False
    return usage.f_files > 0 and not usage.f_favail  # btrfs has no limit, and reports 0 for both


def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"
