"""Unpack Debian packages into the user's cache, where their programs run uninstalled."""

from __future__ import annotations

import os
import platform
import subprocess
import tempfile
from pathlib import Path

DEPLOYMENTS = Path(__file__).parents[3] / "deploy"


class UnavailableError(Exception):
    """A server or library cannot be obtained. The message says why."""


def cache() -> Path:
    """Return the cache directory. Deleting it is safe."""
    root = os.environ.get("XDG_CACHE_HOME") or "~/.cache"
    return Path(root).expanduser() / "distjob-tests"


def script(name: str, *arguments: str, **env: str) -> None:
    """Run a script in ``deploy/``; raise `UnavailableError` with its last lines if it fails."""
    try:
        subprocess.run(
            [DEPLOYMENTS / name, *arguments],
            env=os.environ | env, check=True, capture_output=True, text=True, timeout=900,
        )  # fmt: skip
    except subprocess.CalledProcessError as error:
        raise UnavailableError(" ".join(error.stderr.strip().splitlines()[-2:])) from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UnavailableError(str(error)) from error


def unpacked(*packages: str, suite: str = "") -> Path:
    """Return a directory with ``packages`` and their dependencies, downloading them on first use.

    ``suite`` names a Debian release. By default the packages come from the host's apt sources.
    """
    release = suite or platform.freedesktop_os_release().get("VERSION_CODENAME", "host")
    root = cache() / f"{packages[0]}-{release}-{platform.machine()}"
    if root.exists():
        return root
    try:
        root.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=root.parent) as work:
            script("debian/unpack.sh", f"{work}/root", *packages, SUITE=suite)
            Path(work, "root").rename(root)  # atomic, because several runs may share the cache
    except OSError as error:
        if not root.exists():
            raise UnavailableError(f"{error}; set XDG_CACHE_HOME to a writable folder") from error
    return root


def environment(root: Path) -> dict[str, str]:
    """Return the environment variables with which the programs in ``root`` run."""
    # The host's libraries come first: its dynamic loader works only with its own C library.
    libraries = [
        str(folder)
        for top in (Path("/"), root)
        for folder in (*top.glob("lib/*-linux-gnu*"), *top.glob("usr/lib/*-linux-gnu*"))
    ]
    env = {"LD_LIBRARY_PATH": ":".join(libraries)}
    if (java := root / "usr/lib/jvm/default-java").exists():
        # zookeeper.jar names its dependencies by absolute paths, so they are listed here again.
        jars = ("zookeeper", "zookeeper-jute", "commons-*", "jackson-*", "jline", "metrics-core")
        jars += ("netty-*", "slf4j-api", "slf4j-simple", "snappy-java")
        found = {jar.resolve() for name in jars for jar in root.glob(f"usr/share/java/{name}.jar")}
        env |= {"JAVA_HOME": str(java), "ZOO_CLASSPATH": ":".join(sorted(map(str, found)))}
    return env


def faketime() -> Path:
    """Return the library that gives a process another wall clock."""
    pattern = "usr/lib/*/faketime/libfaketimeMT.so.1"
    return next(Path("/").glob(pattern), None) or next(unpacked("libfaketime").glob(pattern))
