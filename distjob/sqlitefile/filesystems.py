"""Where a file is, as the kernel tells it, and where it can't be shared: on which file systems, and
by which ways to it.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

NETWORK = frozenset(
    (
        *("nfs", "nfs4", "cifs", "smb3", "smbfs", "ncpfs", "afs", "coda", "9p"),
        *("virtiofs", "vboxsf", "vmhgfs", "fuse.vmhgfs-fuse", "prl_fs"),  # the hypervisor's folders
        *("lustre", "gfs", "gfs2", "ocfs2", "gpfs", "beegfs", "fhgfs", "orangefs", "pvfs2"),
        *("panfs", "wekafs", "ceph", "fuse.ceph", "fuse.ceph-fuse", "fuse.glusterfs"),
        *("fuse.sshfs", "fuse.s3fs", "fuse.rclone", "fuse.juicefs", "fuse.JuiceFS", "fuse.mfs"),
    )
)
"""Shared by hosts: SQLite's WAL needs memory that all who use the file have in common."""
IN_MEMORY = frozenset(("tmpfs", "ramfs"))
"""Empty after a reboot."""


def filesystems(folder: Path) -> set[str]:
    """The types that ``folder``'s device is mounted as. Raises OSError."""
    device = folder.stat().st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    return {line.partition(" - ")[2].split()[0] for line in _mounts() if line.split()[2] == number}


def another_way(file: Path) -> str:
    """By which way others may open ``file`` past its folder; empty: by none. Raises OSError.

    SQLite keeps what was written last beside the file, under the name that it was opened by. So who
    opens it by another way neither sees that nor is kept waiting (sqlite.org/howtocorrupt.html,
    2.5).
    """
    real = Path(os.path.realpath(file))
    if not real.is_file():
        return ""  # nobody has made it yet, or it is refused anyway
    if (names := real.stat().st_nlink) > 1:
        return f"it has {names} names (hard links): remove all but one"
    # An octal number stands for each blank in a path.
    points = (re.sub(r"\\(\d{3})", _character, line.split()[4]) for line in _mounts())
    if str(real) in points:
        return "it is mounted without its folder: mount the folder"
    return ""


def _mounts() -> list[str]:
    return Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()


def _character(octal: re.Match[str]) -> str:
    return chr(int(octal[1], 8))
