"""Let the users of one group share an SQLite file.

Nothing here opens a file, because closing it would release the locks that SQLite holds in this
process.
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
            if os.access(name, os.R_OK | os.W_OK, effective_ids=True):
                continue
            # Another process may have just removed a side file, or may be setting its mode.
            is_settled = status.st_size or name == path
            is_same = os.path.samestat(status, Path(name).stat())
            if is_settled and is_same and not os.statvfs(name).f_flag & os.ST_RDONLY:
                return (
                    f"user {os.geteuid()} has no permission to write {Path(name).name} (owner"
                    f" {status.st_uid}, group {status.st_gid}, mode {status.st_mode & 0o777:o})"
                )
    return ""
