"""Helpers that run the ``distjob`` command, in this process or in a subprocess."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

from click.testing import CliRunner, Result

from distjob.cli.app import cli


def invoke(*args: object) -> Result:
    """Run ``distjob`` with the given arguments in this process."""
    return CliRunner().invoke(cli, [str(arg) for arg in args])


def python(script: str) -> subprocess.CompletedProcess[str]:
    """Run a Python script in a subprocess and capture its output."""
    command = [sys.executable, "-c", script]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def process(*args: object, **kwargs: Any) -> subprocess.CompletedProcess[str]:
    """Run ``distjob`` in a subprocess. ``kwargs`` are passed to `subprocess.run`."""
    command = [sys.executable, "-m", "distjob", *map(str, args)]
    return subprocess.run(command, text=True, check=False, timeout=60, **kwargs)
