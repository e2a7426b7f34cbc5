"""Fixtures for a single Redis or Valkey server."""

from __future__ import annotations

import re
import socket
import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from distjob._util import clock
from support.servers.containers import composed
from support.servers.debian import UnavailableError, faketime
from support.servers.machine import Machine, Process, free_port
from support.servers.node import Node, running, wait_for
from support.servers.plan import Plan, prepared, process_plan, required, run, skip_missing

PERSISTENT = ("--appendonly", "yes", "--appendfsync", "no", "--save", "")
REPLICATION = (
    *("--repl-diskless-sync-delay", "0"),
    *("--repl-timeout", "10"),
    *("--repl-ping-replica-period", "2"),
)
"""The replication settings of the files in deploy/redis."""
BUS_PROTECTION = "cluster-bus-port-protected-mode"
"""From Redis 8.12 on, a cluster node without TLS starts only with this option set to "no"."""
FSYNC = {"DISTJOB_REDIS_FSYNC": "no"}
"""Overrides the compose files' fsync policy: it is faster, and survives a killed server.

With everysec, Redis postpones writes while the disk is busy, and a killed server loses them.
"""


class RedisServer(Node):
    """One Redis server. After `stop` or `kill`, `start` restarts it with its data."""

    tls = True
    """Whether the server was built with TLS. Some Valkey builds without it crash if it is enabled.
    """
    tls_port = 0
    """The port on which clients reach TLS, after `CONFIG SET tls-port` with `inner_tls_port`."""
    inner_tls_port = 0
    """The TLS port inside the container."""

    def __init__(self, machine: Machine, port: int, host: str = "127.0.0.1") -> None:
        super().__init__(machine, host, port)
        self.url = f"redis://{host}:{port}/0"

    def answers(self) -> bool:
        if not self.ask("PING").startswith("+PONG"):
            return False
        versions = dict(re.findall(r"(redis|valkey)_version:([\d.]+)", self.ask("INFO", "server")))
        self.version = versions.get("valkey") or versions.get("redis", "")
        return True

    def ask(self, *args: str) -> str:
        """Send an inline command and return the start of the raw reply, or "" on failure."""
        try:
            with self.connect() as sock:
                sock.sendall(f"{' '.join(args)}\r\n".encode())
                return sock.recv(65536).decode(errors="replace")
        except OSError:
            return ""

    def connect(self) -> socket.socket:
        """Open a connection to the server; raise OSError on failure."""
        return socket.create_connection((self.host, self.port), timeout=1.0)

    def cli(self, *args: str) -> str:
        """Run redis-cli against this server and return its output."""
        address = (
            ("-p", "6379") if self.kind == "docker" else ("-h", self.host, "-p", str(self.port))
        )
        return self.exec("redis-cli", *address, *args)


def has_bus_protection(plan: Plan) -> bool:
    """Return whether the server knows the option `BUS_PROTECTION`."""
    if plan.origin != "docker":
        return BUS_PROTECTION.encode() in Path(plan.target).read_bytes()
    search = f'grep -q {BUS_PROTECTION} "$(command -v redis-server)"'
    return run("docker", "run", "--rm", "--net=none", plan.target, "sh", "-c", search) is not None


def redis_process(
    plan: Plan,
    folder: Path,
    *flags: str,
    config: Path | None = None,
    env: Mapping[str, str] | None = None,
) -> RedisServer:
    """Start a Redis process on loopback. Do not wait until it is ready."""
    port = free_port()
    options = ("--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder))
    if "--cluster-enabled" in flags and has_bus_protection(plan):
        options += (f"--{BUS_PROTECTION}", "no")
    argv = (plan.target, *([str(config)] if config else []), *options, *flags)
    server = RedisServer(Process(plan, argv, folder, env), port)
    server.tls = b"SSL_CTX_" in Path(plan.target).read_bytes()
    server.tls_port = server.inner_tls_port = free_port()
    server.machine.start()
    return server


class RedisSocket(RedisServer):
    """A server that listens only on the Unix socket ``path``."""

    def __init__(self, machine: Machine, path: Path) -> None:
        super().__init__(machine, 0)
        self.path = path
        self.url = f"unix://{path}"

    @property
    def address(self) -> str:
        return str(self.path)

    def connect(self) -> socket.socket:
        sock = socket.socket(socket.AF_UNIX)
        sock.settimeout(1.0)
        try:
            sock.connect(str(self.path))
        except OSError:
            sock.close()
            raise
        return sock


def redis_plan() -> Plan:
    """Return the origin of the Redis servers; skip the test if there is none."""
    return required(prepared("redis"))


@pytest.fixture(scope="session")
def redis_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RedisServer]:
    """Provide one server that the whole run shares. A test must undo its changes to the config."""
    plan = redis_plan()
    if plan.origin == "docker":
        port, tls_port = free_port(), free_port()
        settings = {
            "DISTJOB_REDIS_IMAGE": plan.target,
            "DISTJOB_REDIS_PORT": str(port),
            "DISTJOB_REDIS_TLS_PORT": str(tls_port),
            **FSYNC,
        }
        with composed("redis/compose.yaml", settings) as services:
            server = RedisServer(services["redis"], port)
            server.tls_port, server.inner_tls_port = tls_port, 6380
            server.wait_until_ready()
            with running("redis_server", server):
                yield server
        return
    server = redis_process(plan, tmp_path_factory.mktemp("redis"), *PERSISTENT)
    try:
        server.wait_until_ready()
        with running("redis_server", server):
            yield server
    finally:
        server.kill()


@pytest.fixture(scope="session")
def redis_socket() -> Iterator[RedisSocket]:
    """Provide a server on a Unix socket. It is a process: a container's socket is not reachable."""
    plan = process_plan("redis")
    # The path of a socket must be short, and pytest's temporary folders are too long.
    with tempfile.TemporaryDirectory(prefix="distjob-") as name:
        folder = Path(name)
        path = folder / "redis.sock"
        options = ("--port", "0", "--unixsocket", str(path), "--dir", str(folder))
        server = RedisSocket(Process(plan, (plan.target, *options, *PERSISTENT), folder), path)
        server.machine.start()
        try:
            server.wait_until_ready()
            with running("redis_socket", server):
                yield server
        finally:
            server.kill()


class RedisClock(RedisServer):
    """A server whose wall clock is offset by the value in ``file``, through libfaketime."""

    file: Path

    def set_offset(self, seconds: float) -> None:
        """Offset the server's clock by ``seconds``, and wait until the server reports it."""
        self.file.write_text(f"{seconds:+f}\n")

        def offset_applied() -> bool:
            ahead = int(re.findall(r"\d+", self.ask("TIME"))[2]) - clock.wall()
            return abs(ahead - seconds) < 1.5

        wait_for(offset_applied, f"a clock offset of {seconds:+g} s")


@pytest.fixture
def redis_clock(tmp_path: Path) -> Iterator[RedisClock]:
    """Provide a server with an adjustable clock, for this test alone. It is always a process."""
    plan = process_plan("redis")
    try:
        library = faketime()
    except UnavailableError as error:
        skip_missing(f"no libfaketime ({error}); run: sudo apt-get install libfaketime")
    file = tmp_path / "clock"
    file.write_text("+0\n")
    env = {
        # libfaketime allocates while it initializes, and jemalloc reads the clock while it does.
        # Preloading libc selects its allocator instead and avoids that deadlock.
        "LD_PRELOAD": f"{library} libc.so.6",
        "FAKETIME_TIMESTAMP_FILE": str(file),
        "FAKETIME_NO_CACHE": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
    }
    server = redis_process(plan, tmp_path, *PERSISTENT, env=env)
    with_clock = RedisClock(server.machine, server.port)
    with_clock.file = file
    try:
        with_clock.wait_until_ready()
        yield with_clock
    finally:
        with_clock.kill()
