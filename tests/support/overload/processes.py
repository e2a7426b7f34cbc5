"""Start controller.py with the distjob of any checkout, and call its methods."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from support.plugins.processes import end

THIS_CHECKOUT = Path(__file__).resolve().parents[3]


class Process:
    """A controller process. ``api`` is a key of `controller.APIS`."""

    def __init__(self, api: str, checkout: Path = THIS_CHECKOUT) -> None:
        self._child = subprocess.Popen(
            [sys.executable, "-P", Path(__file__).with_name("controller.py"), api, checkout],
            env=os.environ | {"PYTHONPATH": f"{checkout}:{checkout / 'backends'}"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        end(self._child)

    def send(self, method: str, *arguments: object) -> None:
        print(json.dumps([method, *arguments]), file=self._child.stdin, flush=True)

    def receive(self) -> Any:
        line = self._child.stdout.readline()
        assert line, "a controller has failed; see its traceback"
        return json.loads(line)

    def call(self, method: str, *arguments: object) -> Any:
        self.send(method, *arguments)
        return self.receive()


def call_all(processes: Sequence[Process], method: str, *arguments: object) -> list[Any]:
    """Call a method in all processes at the same time, and return the results."""
    for process in processes:
        process.send(method, *arguments)
    return [process.receive() for process in processes]
