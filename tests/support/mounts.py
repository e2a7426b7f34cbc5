"""Make a file reachable through a second directory."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal, TypeAlias

import pytest

LinkKind: TypeAlias = Literal["hard link", "mount"]


@contextmanager
def alias_path(file: Path, link_kind: LinkKind) -> Iterator[Path]:
    """Yield a path to ``file`` in another directory, made with a hard link or a bind mount.

    A bind mount is what a container sees if the file is mounted without its directory. The test is
    skipped if mounting is not permitted.
    """
    other = file.parent / "another folder" / file.name
    other.parent.mkdir()
    if link_kind == "hard link":
        other.hardlink_to(file)
        yield other
        return
    other.touch()
    if subprocess.run(["mount", "--bind", str(file), str(other)], check=False).returncode:
        pytest.skip("mounting a file needs CAP_SYS_ADMIN")
    try:
        yield other
    finally:
        subprocess.run(["umount", "--lazy", str(other)], check=True)  # may still be open
