"""Let the users of one group share an SQLite file.

Nothing here opens an existing file, because closing it would release the locks that this process
holds on it.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

ADVICE = (
    "run as its owner, or give the file and its -wal and -shm files a common group and mode 660"
)
_SIDE_FILES = ("-wal", "-shm")


def create(path: str) -> None:
    """Create an empty file, which the group can write if the umask allows it.

    SQLite itself would use the mode 644. It gives the side files the mode of this file.
    """
    with suppress(OSError):  # The file exists, or SQLite reports why it cannot be created.
        os.mknod(path, stat.S_IFREG | 0o664)


def create_like(path: str, model: Path) -> None:
    """Create a missing side file with the mode, group and owner of ``model``. Raises OSError.

    The side file stays, so a command that root runs once must not lock the file's owner out.
    """
    status = model.stat()
    try:
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, status.st_mode & 0o666)
    except FileExistsError:
        return
    try:
        with suppress(OSError):  # This user is not in the group, or the file system has no owners.
            os.fchmod(descriptor, status.st_mode & 0o666)
            os.fchown(descriptor, -1 if os.geteuid() else status.st_uid, status.st_gid)
    finally:
        os.close(descriptor)


def share_side_files(path: str) -> None:
    """Give the side files the group of the file. SQLite does so only for root."""
    for suffix in _SIDE_FILES:
        with suppress(OSError):  # Another user owns it, or this user is not in the group.
            os.chown(path + suffix, -1, Path(path).stat().st_gid, follow_symlinks=False)


def find_problem(path: str) -> str:
    """Describe the file or side file whose permissions keep this user from writing, or return "".

    SQLite would open it read-only, fail only at the first write, and could create side files that
    the file's owner cannot write.
    """
    for name in (path, *(path + suffix for suffix in _SIDE_FILES)):
        with suppress(OSError):  # The file is missing.
            status = Path(name).stat()
            if can_write(name):
                continue
            # Another process may have just removed a side file, or may be setting its mode.
            is_settled = status.st_size or name == path
            is_same = os.path.samestat(status, Path(name).stat())
            if is_settled and is_same and not os.statvfs(name).f_flag & os.ST_RDONLY:
                return describe(name, status)
    return ""


def can_write(path: str) -> bool:
    """Return whether this user can open ``path`` for reading and writing."""
    return os.access(path, os.R_OK | os.W_OK, effective_ids=True)


def describe(path: str, status: os.stat_result) -> str:
    """Describe a file that this user cannot write, for an error message."""
    return (
        f"user {os.geteuid()} has no permission to write {Path(path).name} (owner"
        f" {status.st_uid}, group {status.st_gid}, mode {status.st_mode & 0o777:o})"
    )
