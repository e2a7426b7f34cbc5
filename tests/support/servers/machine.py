"""The interface for stopping, pausing and disconnecting a server, and its process version.

The container version is in `containers`. Neither knows the kind of server or when it is ready.
"""

from __future__ import annotations

import itertools
import os
import random
import shutil
import signal
import socket
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from support.servers.plan import Plan, skip_missing

TIMEOUT = 60.0
"""Seconds that a server may take to start, or a command to finish."""
CLUSTER_BUS = 10_000
"""A Redis Cluster node also listens on its port plus this offset."""
_PORTS = range(12_000, 22_000)
"""These ports and their bus ports lie below the kernel's ephemeral range, which starts at 32768."""
_next_port = itertools.count(random.randrange(len(_PORTS)))


def free_port() -> int:
    """Return a free loopback port whose Redis Cluster bus port is free as well.

    Each xdist worker cycles through its own share of the ports. The port of a server that is
    stopped, or not started yet, is therefore not handed out again.
    """
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    own = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % workers
    ports = _PORTS[own::workers]
    for _ in ports:
        port = ports[next(_next_port) % len(ports)]
        with (
            suppress(OSError),
            socket.create_server(("127.0.0.1", port)),
            socket.create_server(("127.0.0.1", port + CLUSTER_BUS)),
        ):
            return port
    msg = f"no free port from {_PORTS[0]} to {_PORTS[-1]}"
    raise RuntimeError(msg)


class Machine(ABC):
    """A process or container that runs one server. Its files survive `stop` and `kill`."""

    origin: str
    """The origin of the server: "docker", "path" or "debian"."""

    @abstractmethod
    def start(self) -> None:
        """Start the server unless it is running. Do not wait until it is ready."""

    @abstractmethod
    def stop(self) -> None:
        """Stop the server gracefully."""

    @abstractmethod
    def kill(self) -> None:
        """Kill the server with SIGKILL."""

    @abstractmethod
    def pause(self) -> None:
        """Suspend the server, leaving its connections open."""

    @abstractmethod
    def resume(self) -> None:
        """Undo `pause`."""

    @abstractmethod
    def exec(self, *command: str) -> str:
        """Run ``command`` where the server runs and return its output; raise RuntimeError on
        failure.
        """

    @abstractmethod
    def change_files(self, script: str) -> None:
        """Run a shell script on the server's data. The server may be down, and needs no shell."""

    @abstractmethod
    def copy_in(self, file: Path) -> str:
        """Copy ``file`` to where the server can read it, and return that path."""

    @abstractmethod
    def cut_off(self) -> None:
        """Disconnect the server from the network, so that packets to it are silently dropped."""

    @abstractmethod
    def rejoin(self) -> None:
        """Undo `cut_off`, keeping the same address."""

    @abstractmethod
    def log(self) -> str:
        """Return the end of the server's output."""


class Process(Machine):
    """A child process that keeps its files in ``folder``."""

    def __init__(
        self, plan: Plan, argv: Sequence[str], folder: Path, env: Mapping[str, str] | None = None
    ) -> None:
        self.origin = plan.origin
        self.argv = list(argv)
        self._folder = folder
        self._env = {**os.environ, **plan.env, **(env or {})}
        self._env["PATH"] = f"{Path(argv[0]).parent}:{self._env['PATH']}"
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        if self._process is not None and self._process.poll() is None:
            return
        with (self._folder / "log").open("ab") as log:
            self._process = subprocess.Popen(
                self.argv, cwd=self._folder, env=self._env, stdout=log, stderr=log
            )

    def stop(self) -> None:
        self._end(signal.SIGTERM)

    def kill(self) -> None:
        self._end(signal.SIGKILL)

    def pause(self) -> None:
        self._signal(signal.SIGSTOP)
        if self._process is not None and self._process.poll() is None:
            # The signal is asynchronous: until all threads have stopped, the server still replies.
            os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def resume(self) -> None:
        self._signal(signal.SIGCONT)

    def exec(self, *command: str) -> str:
        tool = shutil.which(command[0], path=self._env["PATH"])
        if tool is None:
            msg = f"{command[0]} is not on the PATH"
            raise RuntimeError(msg)
        return output([tool, *command[1:]], env=self._env)

    def change_files(self, script: str) -> None:
        self.exec("sh", "-ec", script)

    def copy_in(self, file: Path) -> str:
        target = self._folder / file.name
        shutil.copy(file, target)
        return str(target)

    def cut_off(self) -> None:
        skip_missing("only a container can be disconnected from the network")

    def rejoin(self) -> None:
        pass

    def log(self) -> str:
        return (self._folder / "log").read_text(errors="replace")[-2000:]

    def _signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    def _end(self, number: signal.Signals) -> None:
        self._signal(number)
        self._signal(signal.SIGCONT)
        if self._process is not None:
            self._process.wait(TIMEOUT)


def output(
    command: Sequence[str], stdin: bytes | None = None, env: Mapping[str, str] | None = None
) -> str:
    """Run ``command`` with the input ``stdin`` and return its output; raise RuntimeError on
    failure.
    """
    result = subprocess.run(
        command, input=stdin, env=env, capture_output=True, check=False, timeout=TIMEOUT
    )
    if result.returncode:
        msg = f"{' '.join(command)}: status {result.returncode}: {result.stderr.decode().strip()}"
        raise RuntimeError(msg)
    return result.stdout.decode()
