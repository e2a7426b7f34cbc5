"""Start the servers of compose.yaml with pytest-docker, and remove them however pytest ends.

Each server is a compose project of its own. The fixtures of pytest-docker are not used, so they
remain free for the user's services.
"""

from __future__ import annotations

import secrets
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from pathlib import Path

import pytest

from distjob._util import clock
from distjob._util.extras import missing_extra
from distjob.client import connect
from distjob.errors import ConfigError, DistjobError
from distjob.testing._pytest.routes import server_settings

COMPOSE_FILE = Path(__file__).with_name("compose.yaml")
PORTS = {"redis": 6379, "etcd": 2379, "zookeeper": 2181}
_LIBRARIES = {"redis": ["redis"], "etcd": ["hpack", "google.protobuf"], "zookeeper": ["kazoo"]}
_START_TIMEOUT = 90.0
"""Seconds for a running container to accept a client."""
_REMOVER = 'read -r state; [ "$state" = started ] || { "$@"; sleep 3; }; "$@"'
"""Waits for a line or the end of its input, and runs its arguments. After an interrupted start it
runs them twice, because Docker may still be creating the container.
"""


class Containers:
    """The servers of one pytest process. Each starts when a test first needs it."""

    def __init__(self) -> None:
        self._stack = ExitStack()
        self._ports: dict[str, int] = {}
        self._failures: dict[str, str] = {}

    def port_of(self, backend: str) -> int:
        """Return the server's loopback port, or fail the test. A failed start is not repeated."""
        if backend not in self._ports and backend not in self._failures:
            try:
                _check_libraries(backend)
                self._ports[backend] = self._stack.enter_context(_server(backend))
            except Exception as error:  # noqa: BLE001  pytest-docker raises plain Exception
                self._failures[backend] = str(error)
        if backend in self._failures:
            pytest.fail(f"--distjob-store={backend}: {self._failures[backend]}", pytrace=False)
        return self._ports[backend]

    def close(self) -> None:
        """Remove the containers and their volumes."""
        self._stack.close()


def _check_libraries(backend: str) -> None:
    for module in ("pytest_docker", *_LIBRARIES[backend]):
        try:
            import_module(module)
        except ModuleNotFoundError as error:
            raise ConfigError(missing_extra("this store", f"pytest,{backend}")) from error


def _compose_command() -> str:
    """Return the command of Docker Compose. Raise ConfigError if Docker cannot be used."""
    if not (docker := shutil.which("docker")):
        raise ConfigError("docker is not on the PATH; install Docker, or test on sqlite")
    engine = subprocess.run([docker, "version"], capture_output=True, text=True, check=False)
    if engine.returncode:
        raise ConfigError(f"Docker is unreachable; start it, or test on sqlite\n{engine.stderr}")
    plugin = subprocess.run([docker, "compose", "version"], capture_output=True, check=False)
    if plugin.returncode == 0:
        return "docker compose"
    if shutil.which("docker-compose"):
        return "docker-compose"
    raise ConfigError("Docker has no compose command; install Docker Compose, or test on sqlite")


@contextmanager
def _server(backend: str) -> Iterator[int]:
    """Run a server, and yield its port when it accepts clients."""
    from pytest_docker.plugin import DockerComposeExecutor, Services

    command, project = _compose_command(), f"distjob-pytest-{secrets.token_hex(6)}"
    compose = DockerComposeExecutor(command, COMPOSE_FILE, project)
    down = [*command.split(), "-f", str(COMPOSE_FILE), "-p", project, "down", "-v", "-t", "0"]
    # pytest-docker does not clean up after a failed start or a killed pytest. This process does,
    # and its own session protects it from a second Ctrl-C.
    remover = subprocess.Popen(
        ["/bin/sh", "-c", _REMOVER, "distjob-remover", *down],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    state = b"starting\n"
    try:
        compose.execute(f"up -d {backend}")
        state = b"started\n"
        try:
            port = Services(compose).port_for(backend, PORTS[backend])
            _wait_for_server(backend, port)
        except Exception as error:
            log = compose.execute("logs --no-color --tail 20").decode(errors="replace")
            raise ConfigError(f"the server did not start: {error}\n{log}") from error
        yield port
    finally:
        remover.communicate(state)
    if remover.returncode:
        pytest.fail(f"cannot remove the {backend} container; run {' '.join(down)}", pytrace=False)


def _wait_for_server(backend: str, port: int) -> None:
    deadline = clock.monotonic() + _START_TIMEOUT
    while True:
        try:
            connect(server_settings(backend, port)).close()
            return
        except DistjobError:  # Docker accepts and closes connections until the server listens
            if clock.monotonic() > deadline:
                raise
        time.sleep(0.1)
