"""Clean up after a pytest worker that was killed before it could stop its servers.

Containers, networks and libvirt's folders carry the name of the test run. Other server processes
are recognized by their working directory.
"""

from __future__ import annotations

import os
import secrets
import signal
from contextlib import suppress
from pathlib import Path

from support.servers.plan import run

_VARIABLE = "DISTJOB_TEST_RUN"


def name_of_this_run() -> str:
    """Return a name that all processes of this run share. A pid alone repeats across containers."""
    return os.environ.setdefault(_VARIABLE, f"distjob-test-{os.getpid()}-{secrets.token_hex(4)}")


def reap(folder: Path) -> list[str]:
    """Remove this run's containers, networks and the processes working below ``folder``.

    Returns a description of each thing that was removed.
    """
    removed = []
    name = name_of_this_run()
    for kind, listing, removal in (
        ("containers", ("ps", "-aq"), ("rm", "--force", "--volumes")),
        ("networks", ("network", "ls", "-q"), ("network", "rm")),
    ):
        if ids := (run("docker", *listing, "--filter", f"name={name}") or "").split():
            removed.append(f"{len(ids)} {kind}")
            run("docker", *removal, *ids)
    for process in Path("/proc").iterdir():
        if process.name.isdigit() and int(process.name) != os.getpid():
            with suppress(OSError):  # the process has exited, or belongs to another user
                is_libvirt = f"{name}-libvirt-".encode() in (process / "cmdline").read_bytes()
                if is_libvirt or folder in (process / "cwd").readlink().parents:
                    os.kill(int(process.name), signal.SIGKILL)
                    removed.append(f"process {process.name}")
    return removed
