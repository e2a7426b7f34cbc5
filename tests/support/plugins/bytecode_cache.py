"""Cache bytecode for the many Python processes that a test run starts.

Container images often set PYTHONDONTWRITEBYTECODE, which doubles the start-up time of each command.
In that case the bytecode is written to pytest's cache directory.

Before the first parallel run, one process compiles the tests while the servers are downloaded.
Otherwise all workers would compile the same files at once.
"""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

COMPILED = f"distjob/compiled-{sys.implementation.cache_tag}"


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


@pytest.hookimpl(wrapper=True, optionalhook=True)
def pytest_xdist_setupnodes(config: pytest.Config) -> Generator[None]:
    if not hasattr(config, "cache") or config.cache.get(COMPILED, False):
        return (yield)
    command = [sys.executable, "-m", "pytest", "--collect-only", "-qq", *config.args]
    if tier := config.getoption("tier", None):
        command.append(f"--tier={tier}")
    # The workers report any error themselves.
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL):
        return (yield)


def pytest_collection_finish(session: pytest.Session) -> None:
    if session.config.option.collectonly and hasattr(session.config, "cache"):
        session.config.cache.set(COMPILED, value=True)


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
