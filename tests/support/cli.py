"""Helpers that run the ``distjob`` command, in this process or in a subprocess."""

from __future__ import annotations

import inspect
import subprocess
import sys
from typing import Any

import click
from click.testing import CliRunner, Result

from distjob.cli.app import cli


class _ResultOfClick81(Result):
    """A result whose ``output`` has both streams, as from click 8.2 on, but not interleaved."""

    @property
    def output(self) -> str:
        return self.stdout + self.stderr


def invoke(*args: object) -> Result:
    """Run ``distjob`` with the given arguments in this process, and capture each stream."""
    words = [str(arg) for arg in args]
    if "mix_stderr" not in inspect.signature(CliRunner).parameters:
        return CliRunner().invoke(cli, words)
    # By default, click 8.1 writes stderr into stdout.
    return _ResultOfClick81(**vars(CliRunner(mix_stderr=False).invoke(cli, words)))


def commands(group: click.Group) -> dict[str, click.Command]:
    """Return all commands under ``group``, also hidden ones, by names such as "config path"."""
    found, context = {}, click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            found |= {f"{name} {inner}": each for inner, each in commands(command).items()}
        else:
            found[name] = command
    return found


def python(script: str) -> subprocess.CompletedProcess[str]:
    """Run a Python script in a subprocess and capture its output."""
    command = [sys.executable, "-c", script]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def process(*args: object, **kwargs: Any) -> subprocess.CompletedProcess[str]:
    """Run ``distjob`` in a subprocess. ``kwargs`` are passed to `subprocess.run`."""
    command = [sys.executable, "-m", "distjob", *map(str, args)]
    return subprocess.run(command, text=True, check=False, timeout=60, **kwargs)
