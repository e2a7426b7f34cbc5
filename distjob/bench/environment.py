"""Where a run was: the machine, and the versions of what was measured."""

from __future__ import annotations

import os
import platform
import re
from importlib import metadata
from pathlib import Path


def machine() -> str:
    """In one line."""
    facts = Path("/proc/cpuinfo").read_text(encoding="utf-8", errors="replace")
    model = re.search(r"^model name\s*: (.+)$", facts, re.MULTILINE)
    cores = len(os.sched_getaffinity(0))
    return (
        f"{cores} cores of {model[1] if model else platform.machine()}, Linux {platform.release()},"
        f" Python {platform.python_version()}"
    )


def versions(*modules: str) -> dict[str, str]:
    """Of distjob, and of the packages that these modules are from."""
    packages = metadata.packages_distributions()
    tops = {module.partition(".")[0] for module in modules}
    names = {name for top in tops for name in packages.get(top, ())}
    return {name: metadata.version(name) for name in ("distjob-vm", *sorted(names))}
