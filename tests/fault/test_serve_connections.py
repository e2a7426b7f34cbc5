"""``distjob serve`` with clients that send nothing, send part of a request, or stop reading."""

from __future__ import annotations

import resource
import select
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest

from distjob import connect
from support.fixtures.serve import TOKEN, ServeProcess, run_serve
from support.leases import keep
from support.wait import until

pytestmark = pytest.mark.third_tier
TIMEOUT = "from distjob.serve import connections; connections.CLIENT_TIMEOUT = {}"
START_AFTER_A_CONNECTION = """
import select
from distjob.serve import server

def serve(settings, listener, serve=server.serve, **options):
    select.select([listener], [], [])
    serve(settings, listener, **options)

server.serve = serve
"""
POST = (
    "POST /v1/abort HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    f"Authorization: Bearer {TOKEN}\r\nContent-Length: 100\r\n\r\n"
)


@pytest.fixture
def settings(quick_folder: Path) -> Any:
    return {"sqlite": {"path": str(quick_folder / "jobs.db")}, "session": {"ttl": 600}}


@pytest.fixture
def sockets() -> Iterator[ExitStack]:
    """Provide a stack that closes sockets, and allow this process to open thousands."""
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 4_096), limits[1]))
    with ExitStack() as stack:
        yield stack
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def send(server: ServeProcess, sockets: ExitStack, text: str = "") -> socket.socket:
    """Connect with a small receive buffer, and send ``text``."""
    client = sockets.enter_context(socket.socket())
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
    client.settimeout(60)
    client.connect(("127.0.0.1", server.port))
    client.sendall(text.encode())
    return client


def is_open(server: ServeProcess, client: socket.socket) -> bool:
    """Return whether the server's end is established, without reading from the connection."""
    ports = (f"{server.port:04X}", f"{client.getsockname()[1]:04X}")
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
    return any((row[1][-4:], row[2][-4:], row[3]) == (*ports, "01") for row in rows)


def logged(server: ServeProcess) -> list[str]:
    return server.log.read_text().splitlines()[1:]  # The first line has the address.


def test_silent_connections_beyond_the_file_limit_do_not_block_healthz(
    settings: Any, tmp_path: Path, sockets: ExitStack
) -> None:
    limit = "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))"
    with run_serve(settings, tmp_path, setup=f"{limit}; {TIMEOUT.format(600)}") as server:
        with server.events() as stream:
            next(stream)
            for _ in range(1_030):
                send(server, sockets)
            assert server.request("/healthz").status == 200
            with connect(settings) as jobs, jobs.begin("vm", "modify"):
                assert any(update["vms"] for update in stream)
        assert logged(server) == []


def test_event_streams_that_begin_together_leave_connections_for_healthz(
    settings: Any, tmp_path: Path, sockets: ExitStack
) -> None:
    """256 open files allow 128 connections, of which 96 may be streams."""
    limit = "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))"
    with run_serve(settings, tmp_path, setup=f"{limit}; {TIMEOUT.format(600)}") as server:
        clients = [send(server, sockets, "GET /v1/events HTTP/1.1\r\n") for _ in range(120)]
        for client in clients:
            client.sendall(b"Host: localhost\r\n\r\n")
        statuses = Counter(client.recv(12) for client in clients)
        assert statuses == {b"HTTP/1.1 200": 96, b"HTTP/1.1 503": 24}
        for _ in range(20):
            client = send(server, sockets, "GET /v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n")
            assert client.recv(12) == b"HTTP/1.1 503"
        assert server.request("/healthz").status == 200
        sockets.close()
        until(lambda: b"\ndistjob_serve_streams 0.0" in server.request("/metrics").body)
        with server.events() as stream:
            next(stream)


def test_incomplete_requests_are_disconnected_and_an_event_stream_is_not(
    settings: Any, tmp_path: Path, sockets: ExitStack
) -> None:
    request = "GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"
    with run_serve(settings, tmp_path, setup=TIMEOUT.format(3)) as server:
        with server.events() as stream:
            next(stream)
            clients = [send(server, sockets, text) for text in ("", "GET /", POST + "{", request)]
            assert clients[-1].recv(12) == b"HTTP/1.1 200"
            clients[-1].sendall(b"GET /")
            trickling = send(server, sockets, "GET /")
            poll = select.poll()
            poll.register(trickling, select.POLLIN)
            with suppress(ConnectionError):
                until(lambda: poll.poll(100) or not trickling.send(b"a"))
            until(lambda: not any(is_open(server, client) for client in clients))
            with connect(settings) as jobs, jobs.begin("vm", "modify"):
                assert any(update["vms"] for update in stream)
        assert logged(server) == []


def test_stalled_readers_are_disconnected(
    settings: Any, tmp_path: Path, sockets: ExitStack
) -> None:
    """The first reader connects before the server has started to accept connections."""
    setup = START_AFTER_A_CONNECTION + TIMEOUT.format(3)
    with connect(settings) as jobs:
        for number in range(600):
            keep(jobs.begin(f"{number:0200}", "modify", api="a" * 200))
        with run_serve(settings, tmp_path, setup=setup) as server:
            clients = [
                send(server, sockets, f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n")
                for path in ("/v1/events", "/v1/vms")
            ]
            assert [client.recv(12) for client in clients] == [b"HTTP/1.1 200"] * 2
            until(lambda: not any(is_open(server, client) for client in clients))
            until(lambda: b"\ndistjob_serve_streams 0.0" in server.request("/metrics").body)
            assert len(server.request("/v1/vms").json["vms"]) == 600
            assert logged(server) == []
