"""Start the servers of compose.yaml with pytest-docker, and remove them however pytest ends.

Each server is a compose project of its own. The fixtures of pytest-docker are not used, so they
remain free for the user's services.
"""

from __future__ import annotations

import secrets
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path

import pytest

from distjob._util.extras import missing_extra
from distjob.errors import BackendUnavailable, ConfigError
from distjob.testing._pytest.servers import PORTS, Server

COMPOSE_FILE = Path(__file__).with_name("compose.yaml")
_LIBRARIES = {"redis": ["redis"], "etcd": ["hpack", "google.protobuf"], "zookeeper": ["kazoo"]}
_START_TIMEOUT = 90.0
"""Seconds for a running container to accept a client."""
_PUBLISH_TIMEOUT = 10.0
"""Seconds for its port to appear on this host. An engine in a virtual machine needs a few."""
_USE_A_URL = "pass the URL of a running server to --distjob-store"
_UNREACHABLE = (
    "the container runs, but pytest cannot connect to it. If pytest is in a container, or Docker"
    f" is on another host, {_USE_A_URL}"
)
_REMOVER = 'read -r state; [ "$state" = started ] || { "$@"; sleep 3; }; "$@"'
"""Waits for a line or the end of its input, and runs its arguments. After an interrupted start it
runs them twice, because Docker may still be creating the container.
"""


def _check_libraries(backend: str) -> None:
    for module in ("pytest_docker", *_LIBRARIES[backend]):
        try:
            import_module(module)
        except ModuleNotFoundError as error:
            raise ConfigError(missing_extra("this store", f"pytest,{backend}")) from error


def _compose_command() -> str:
    """Return the command of Docker Compose. Raise ConfigError if Docker cannot be used."""
    if not (docker := shutil.which("docker")):
        raise ConfigError(f"docker is not on the PATH; install Docker, or {_USE_A_URL}")
    engine = subprocess.run([docker, "version"], capture_output=True, text=True, check=False)
    if engine.returncode:
        raise ConfigError(f"Docker is unreachable; start it, or {_USE_A_URL}\n{engine.stderr}")
    plugin = subprocess.run([docker, "compose", "version"], capture_output=True, check=False)
    if plugin.returncode == 0:
        return "docker compose"
    if shutil.which("docker-compose"):
        return "docker-compose"
    raise ConfigError(f"Docker has no compose command; install Docker Compose, or {_USE_A_URL}")


@contextmanager
def container(backend: str) -> Iterator[Server]:
    """Run a server, and yield it when it accepts clients."""
    _check_libraries(backend)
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
            server = Server(f"{backend}://127.0.0.1:{port}")
            _wait_for_server(server)
        except Exception as error:
            log = compose.execute("logs --no-color --tail 20").decode(errors="replace")
            cause = _UNREACHABLE if _is_running(project) else "the server did not start"
            raise ConfigError(f"{cause}\n{error}\n{log}") from error
        yield server
    finally:
        remover.communicate(state)
    if remover.returncode:
        pytest.fail(f"cannot remove the {backend} container; run {' '.join(down)}", pytrace=False)


def _wait_for_server(server: Server) -> None:
    try:
        server.wait(_PUBLISH_TIMEOUT)
    except BackendUnavailable:
        if _is_free(server.address):  # the container has stopped, or its port is on another host
            raise
        server.wait(_START_TIMEOUT - _PUBLISH_TIMEOUT)


def _is_free(address: tuple[str, int]) -> bool:
    """Return whether nothing holds a port. Docker holds it even before the server listens."""
    with socket.socket() as probe:
        try:
            probe.bind(address)
        except OSError:
            return False
    return True


def _is_running(project: str) -> bool:
    command = ["docker", "ps", "-qf", f"label=com.docker.compose.project={project}"]
    return bool(subprocess.run(command, capture_output=True, check=False).stdout)
