"""What is imported is compiled once, and not by each of the many processes that a run starts.

Where the environment forbids to write that beside the sources, as containers' images often do, it
is kept in pytest's own cache: a command would else take twice its time.
"""

from __future__ import annotations

import os
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import pytest


def pytest_configure(config: pytest.Config) -> None:
    """Before there are other processes, which inherit the environment."""
    if not sys.dont_write_bytecode or not (cache := getattr(config, "cache", None)):
        return
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    kept = cache.mkdir("compiled")
    if not any(kept.iterdir()):
        for name in ("stdlib", "purelib"):
            _link(sysconfig.get_path(name), kept)
    sys.pycache_prefix = os.environ["PYTHONPYCACHEPREFIX"] = str(kept)
    sys.dont_write_bytecode = False


def _link(library: str, kept: Path) -> None:
    """Link the bytecode of ``library`` into ``kept``, the only folder in which Python will look.

    Python replaces a link that is out of date, and never writes through one.
    """
    ending = f".{sys.implementation.cache_tag}.pyc"
    for folder, below, files in os.walk(library):
        below[:] = set(below) - {"site-packages", "test", "tests"}
        if folder.endswith("/__pycache__"):
            there = Path(f"{kept}{folder}").parent
            there.mkdir(parents=True, exist_ok=True)
            for file in files:
                if file.endswith(ending):
                    with suppress(FileExistsError):  # another run began at the same time
                        (there / file).symlink_to(f"{folder}/{file}")
