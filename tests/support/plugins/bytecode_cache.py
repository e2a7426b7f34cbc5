"""Cache bytecode for the many Python processes that a test run starts.

Container images often set PYTHONDONTWRITEBYTECODE, which doubles the start-up time of each command.
In that case the bytecode is written to pytest's cache directory.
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
    """Set up the cache before any child process starts; children inherit the environment."""
    if not sys.dont_write_bytecode or not (cache := getattr(config, "cache", None)):
        return
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    cache_dir = cache.mkdir("compiled")
    if not any(cache_dir.iterdir()):
        for name in ("stdlib", "purelib"):
            _link(sysconfig.get_path(name), cache_dir)
    sys.pycache_prefix = os.environ["PYTHONPYCACHEPREFIX"] = str(cache_dir)
    sys.dont_write_bytecode = False


def _link(library: str, cache_dir: Path) -> None:
    """Link the existing bytecode of ``library`` into ``cache_dir``, the only place Python looks.

    Python replaces an outdated link and never writes through it.
    """
    suffix = f".{sys.implementation.cache_tag}.pyc"
    for folder, subfolders, files in os.walk(library):
        subfolders[:] = set(subfolders) - {"site-packages", "test", "tests"}
        if folder.endswith("/__pycache__"):
            target = Path(f"{cache_dir}{folder}").parent
            target.mkdir(parents=True, exist_ok=True)
            for file in files:
                if file.endswith(suffix):
                    with suppress(FileExistsError):  # another test run started at the same time
                        (target / file).symlink_to(f"{folder}/{file}")
