"""The examples and commands of docs/howto/services.md and the guides beside it."""

from __future__ import annotations

import re
import shlex
import socket
import sys
from pathlib import Path

from support.production import blocks_of
from support.servers.plan import skip_missing

GUIDES = Path(__file__).parents[2] / "docs" / "howto"


def example(guide, words):
    """Return the only Python example of a guide that contains ``words``."""
    examples = re.findall(r"(?ms)^```python\n(.*?)^```$", (GUIDES / f"{guide}.md").read_text())
    [code] = [each for each in examples if words in each]
    return code


def server_command(heading, port, *, without=""):
    """Return the command under ``heading``, which starts a web server."""
    [command] = blocks_of("howto/services.md", heading)
    name, *options = shlex.split(command.replace("8000", str(port)).replace(without, ""))
    if not (program := Path(sys.executable).with_name(name)).exists():
        skip_missing(f"no {name}: pip install {name}")
    return [program, *options]


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
