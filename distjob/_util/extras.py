"""Advice on installing an optional part of distjob (an "extra").

pipx and ``uv tool`` give each command a private environment, which pip does not reach.
"""

from __future__ import annotations

import re
import sys
from pathlib import Path

_TOOL_INSTALLERS = (
    ("pipx_metadata.json", r'"package_or_url": "[^"]*\[([^]"]*)\]', "pipx install --force"),
    ("uv-receipt.toml", r'name = "distjob-vm", extras = \[([^]]*)\]', "uv tool install"),
)
"""The file that marks an installer's environment, the extras in it, and the command."""


def missing_extra(feature: str, extra: str) -> str:
    """Return the message that ``feature`` needs ``extra``, with the command that installs it."""
    return f"{feature} needs the extra distjob-vm[{extra}]: {install_command(extra)}"


def install_command(extra: str) -> str:
    """Return the shell command that adds ``extra`` to this installation."""
    # The environment of another tool may contain distjob as a library.
    if Path(sys.prefix).name == "distjob-vm":
        for name, pattern, command in _TOOL_INSTALLERS:
            if (file := Path(sys.prefix, name)).is_file():
                # These commands replace the installation, so they must repeat its extras.
                earlier = " ".join(re.findall(pattern, file.read_text("utf-8")))
                extras = sorted({"cli", extra, *re.findall(r"[\w-]+", earlier)})
                return f'{command} ".[{",".join(extras)}]"  # in your clone of distjob'
    # distjob-vm is on no index, but pip finds it installed, and fetches only the extra's packages.
    return f'pip install "distjob-vm[{extra}]"'
