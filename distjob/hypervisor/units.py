"""Ask systemd about the installed units."""

from __future__ import annotations

import subprocess
from collections import defaultdict
from collections.abc import Collection, Iterator
from pathlib import Path

from distjob.backend.findings import Finding, danger
from distjob.hypervisor.files import LINKS, RUN_SETUP


def has_systemd() -> bool:
    """Return whether systemd runs this machine, by the test of sd_booted(3)."""
    return Path("/run/systemd/system").is_dir()


def systemctl(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run systemctl and return its result."""
    command = ["systemctl", *arguments]
    return subprocess.run(command, capture_output=True, errors="replace", check=False)  # noqa: S603


def show(name: str) -> dict[str, str]:
    """Return the properties of a unit. An unknown one is empty."""
    lines = systemctl("show", name).stdout.splitlines()
    return defaultdict(str, (line.partition("=")[::2] for line in lines))


def check(units: Collection[Path]) -> Iterator[Finding]:
    """Yield a finding for each unit that systemd refuses, or that should be active and is not."""
    for unit in units:
        state = show(unit.name)
        if state["LoadState"] != "loaded":
            what = f"systemd cannot load {unit.name} ({state['LoadState']})"
            yield danger(what, f"see systemctl status {unit.name}")
        elif unit in LINKS and state["ActiveState"] != "active":
            yield danger(f"{unit.name} is stopped", RUN_SETUP)
