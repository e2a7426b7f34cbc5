"""Describe the machine and the library versions of a benchmark run."""

from __future__ import annotations

import os
import platform
import re
from importlib import metadata
from pathlib import Path


def machine() -> str:
    """Return one line with the CPU, the kernel version and the Python version."""
    cpuinfo = Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace")
    model = re.search(r"^model name\s*: (.+)$", cpuinfo, re.MULTILINE)
    cores = len(os.sched_getaffinity(0))
    return (
        f"{cores} cores of {model[1] if model else platform.machine()}, Linux {platform.release()},"
        f" Python {platform.python_version()}"
    )


def versions(*modules: str) -> dict[str, str]:
    """Return the versions of distjob and of the distributions that provide ``modules``."""
    packages = metadata.packages_distributions()
    top_level_modules = {module.partition(".")[0] for module in modules}
    names = {name for top in top_level_modules for name in packages.get(top, ())}
    return {name: metadata.version(name) for name in ("distjob-vm", *sorted(names))}
