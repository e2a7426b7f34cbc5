"""A process that has run out of file descriptors gets an outage, not a configuration error."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from support.connect_errors import ERROR_BY_TEXT

PROGRAM = """
import contextlib, os, resource, sys
import distjob

settings = {"sqlite": {"path": sys.argv[1]}}
distjob.connect(settings).close()  # imports all modules
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
taken = []
with contextlib.suppress(OSError):
    while True:
        taken.append(os.open(os.devnull, os.O_RDONLY))
while True:
    try:
        distjob.connect(settings).close()
        break
    except distjob.BackendUnavailable as error:
        print(error)
    os.close(taken.pop())
"""


def test_connect_is_an_outage_until_enough_descriptors_are_free(tmp_path: Path) -> None:
    """The program has a process of its own, because the limit applies to all threads."""
    command = [sys.executable, "-c", PROGRAM, str(tmp_path / "jobs.db")]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr
    messages = result.stdout.splitlines()
    assert len(messages) >= 3
    assert all("too many open files" in message and "ulimit -n" in message for message in messages)
    assert ERROR_BY_TEXT["too many open files"] == "BackendUnavailable"
