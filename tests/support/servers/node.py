"""Base classes for test servers: their address, and the faults that a test can cause.

The difference between a process and a container is hidden in `machine`.
"""

from __future__ import annotations

import sys
import threading
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

from distjob._util import clock
from support.servers.machine import TIMEOUT, Machine


class ServerNotReadyError(RuntimeError):
    """A server was late to start or to elect a leader. Only this error causes a rerun."""


def wait_for(condition: Callable[[], bool], description: str, timeout: float = TIMEOUT) -> None:
    """Poll until ``condition`` holds; raise RuntimeError after ``timeout`` seconds."""
    if not _poll(condition, timeout):
        msg = f"not within {timeout:.0f} s: {description}"
        raise RuntimeError(msg)


def wait_for_server(
    condition: Callable[[], bool], description: str, timeout: float = TIMEOUT
) -> None:
    """Like `wait_for`, for a start or an election. ``condition`` must not depend on distjob."""
    if not _poll(condition, timeout):
        # In the `finally` block of a test that is failing, a rerun would hide that failure.
        error = RuntimeError if sys.exception() else ServerNotReadyError
        msg = f"not within {timeout:.0f} s: {description}"
        raise error(msg)


def _poll(condition: Callable[[], bool], timeout: float) -> bool:
    deadline, pause = clock.monotonic() + timeout, threading.Event()
    while not condition():
        if clock.monotonic() > deadline:
            return False
        pause.wait(0.02)
    return True


class Node:
    """One test server. After `stop` or `kill`, `start` restarts it with its data."""

    def __init__(self, machine: Machine, host: str, port: int) -> None:
        self.machine = machine
        self.host = host
        self.port = port
        self.version = ""
        self.touched = False
        """Whether a test has disturbed the server since the last `heal`."""
        self._faults: list[str] = []
        """The faults that are in effect: "down", "paused" or "cut off"."""

    @property
    def kind(self) -> str:
        """The origin of the server: "docker", "path" or "debian"."""
        return self.machine.origin

    @property
    def address(self) -> str:
        """The address as host:port."""
        return f"{self.host}:{self.port}"

    def stop(self) -> None:
        """Stop the server gracefully."""
        self._record_fault("down")
        self.machine.stop()

    def kill(self) -> None:
        """Kill the server with SIGKILL."""
        self._record_fault("down")
        self.machine.kill()

    def start(self) -> None:
        """Start the server and, unless it is disconnected, wait until it is ready."""
        self.machine.start()
        self._faults = [fault for fault in self._faults if fault == "cut off"]
        if not self._faults:
            self.wait_until_ready()

    def pause(self) -> None:
        """Suspend the server, leaving its connections open."""
        self._record_fault("paused")
        self.machine.pause()

    def resume(self) -> None:
        """Undo `pause`."""
        self.machine.resume()
        self._faults.remove("paused")

    def cut_off(self) -> None:
        """Disconnect the server, so that packets are dropped. Skips the test for a process."""
        self.machine.cut_off()
        self._record_fault("cut off")

    def rejoin(self) -> None:
        """Undo `cut_off`, keeping the same address."""
        self.machine.rejoin()
        self._faults.remove("cut off")

    def exec(self, *command: str) -> str:
        """Run ``command`` where the server runs and return its output; raise RuntimeError on
        failure.
        """
        return self.machine.exec(*command)

    def copy_in(self, file: Path) -> str:
        """Copy ``file`` to where the server can read it, and return that path."""
        return self.machine.copy_in(file)

    def heal(self) -> None:
        """Undo all faults that are in effect."""
        faults = list(self._faults)
        if "cut off" in faults:
            self.rejoin()
        if "paused" in faults and "down" not in faults:
            self.resume()
        if "down" in faults:
            self.start()
        self.touched = False

    def wait_until_ready(self) -> None:
        """Wait until the server accepts requests."""
        try:
            wait_for_server(self.answers, f"an answer of {type(self).__name__} at {self.address}")
        except RuntimeError as error:
            error.add_note(self.machine.log())
            raise

    @abstractmethod
    def answers(self) -> bool:
        """Return whether the server accepts requests now."""

    def _record_fault(self, description: str) -> None:
        self._faults.append(description)
        self.touched = True


class Group:
    """Servers that form one cluster."""

    nodes: Sequence[Node]

    @property
    def touched(self) -> bool:
        """Whether a test has disturbed any node since the last `heal`."""
        return any(node.touched for node in self.nodes)

    def heal(self) -> None:
        """Undo all faults, and wait until the cluster has formed again."""
        for node in self.nodes:
            node.heal()
        self.wait_until_ready()

    @abstractmethod
    def wait_until_ready(self) -> None:
        """Wait until all nodes are up and agree on their roles."""


Servers = TypeVar("Servers", bound=Node | Group)
RUNNING: dict[str, Node | Group] = {}
"""The running shared servers, by fixture name. They are restored between tests."""


@contextmanager
def running(fixture: str, servers: Servers) -> Iterator[Servers]:
    """Register ``servers`` in `RUNNING` for the duration of the block."""
    RUNNING[fixture] = servers
    try:
        yield servers
    finally:
        del RUNNING[fixture]
