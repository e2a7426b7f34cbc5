"""Detect locations in which an SQLite file cannot be shared safely, using the Linux mount table."""

from __future__ import annotations

import os
import re
from pathlib import Path

NETWORK = frozenset(
    {
        "9p",
        "afs",
        "beegfs",
        "ceph",
        "cifs",
        "coda",
        "fhgfs",
        "fuse.JuiceFS",
        "fuse.ceph",
        "fuse.ceph-fuse",
        "fuse.glusterfs",
        "fuse.juicefs",
        "fuse.mfs",
        "fuse.rclone",
        "fuse.s3fs",
        "fuse.sshfs",
        "gfs",
        "gfs2",
        "gpfs",
        "lustre",
        "ncpfs",
        "nfs",
        "nfs4",
        "ocfs2",
        "orangefs",
        "panfs",
        "pvfs2",
        "smb3",
        "smbfs",
        "wekafs",
        # Folders that a hypervisor shares with its guests.
        "fuse.vmhgfs-fuse",
        "prl_fs",
        "vboxsf",
        "virtiofs",
        "vmhgfs",
    }
)
"""File systems that hosts share. SQLite's WAL needs shared memory, so it fails on them."""
IN_MEMORY = frozenset(("tmpfs", "ramfs"))
"""File systems that a reboot erases."""


def filesystems(folder: Path) -> set[str]:
    """Return the file system types of the device that holds ``folder``. May raise `OSError`."""
    device = folder.stat().st_dev
    device_id = f"{os.major(device)}:{os.minor(device)}"
    return {
        line.partition(" - ")[2].split()[0] for line in _mounts() if line.split()[2] == device_id
    }


def find_alias(file: Path) -> str:
    """Describe a hard link or bind mount of ``file``, with advice; empty if there is none.

    SQLite keeps its latest writes and its locks in files next to the database, named after the path
    that it was opened with. A process that opens the database under another path shares neither
    (sqlite.org/howtocorrupt.html, 2.5).

    Raises:
        OSError: The file or the mount table cannot be read.
    """
    real_path = Path(os.path.realpath(file))
    if not real_path.is_file():
        return ""  # It does not exist yet, or opening it will fail anyway.
    if (links := real_path.stat().st_nlink) > 1:
        return f"it has {links} names (hard links): remove all but one"
    # The mount table writes white space in paths as octal escapes.
    mount_points = (re.sub(r"\\(\d{3})", _unescape, line.split()[4]) for line in _mounts())
    if str(real_path) in mount_points:
        return "it is mounted without its directory: mount the directory instead"
    return ""


def _mounts() -> list[str]:
    return Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()


def _unescape(octal: re.Match[str]) -> str:
    return chr(int(octal[1], 8))
