"""A TCP relay that adds a round trip of a few milliseconds.

`support.slow_link` is too coarse for that: asyncio rounds its timers up to milliseconds, and its
thread shares the GIL with the client. netem needs privileges, and some kernels lack it.
"""

from __future__ import annotations

import select
import socket
import threading
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from time import perf_counter

from distjob.bench.workers import WorkerPool

HOST = "127.0.0.1"


@contextmanager
def relay(server_port: int, round_trip: float) -> Iterator[int]:
    """Run a process that holds data for half of ``round_trip`` each way, and yield its port."""
    with WorkerPool(_listen, [(server_port, round_trip / 2)]) as process:
        yield process.receive_all()[0]


def time_round_trips(round_trip: float, count: int) -> list[float]:
    """Return the seconds of each of ``count`` echoes through a new relay."""
    durations = []
    with (
        socket.create_server((HOST, 0)) as listener,
        relay(listener.getsockname()[1], round_trip) as port,
        socket.create_connection((HOST, port)) as client,
        listener.accept()[0] as server,
    ):
        for _ in range(count):
            start = perf_counter()
            client.sendall(b"x")
            server.sendall(server.recv(1))
            client.recv(1)
            durations.append(perf_counter() - start)
    return durations


def _listen(parent: Connection, server_port: int, delay: float) -> None:
    """Accept connections until the parent closes its pipe."""
    with socket.create_server((HOST, 0), backlog=1000) as listener:
        parent.send(listener.getsockname()[1])
        while parent not in select.select([listener, parent], [], [])[0]:
            client, _ = listener.accept()
            threading.Thread(target=_serve, args=(client, server_port, delay), daemon=True).start()


def _serve(client: socket.socket, server_port: int, delay: float) -> None:
    with client, socket.create_connection((HOST, server_port)) as server:
        replies = threading.Thread(target=_forward, args=(server, client, delay), daemon=True)
        replies.start()
        _forward(client, server, delay)
        replies.join()


def _forward(source: socket.socket, target: socket.socket, delay: float) -> None:
    """Send each chunk ``delay`` seconds after its arrival, however many are under way."""
    target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    held: deque[tuple[float, bytes]] = deque()
    open_sources = [source]
    with suppress(OSError):
        while open_sources or held:
            timeout = max(0.0, held[0][0] - perf_counter()) if held else None
            # The timeout of select has microseconds; those of poll and epoll have milliseconds.
            if select.select(open_sources, [], [], timeout)[0]:
                if data := source.recv(1 << 16):
                    held.append((perf_counter() + delay, data))
                else:
                    open_sources.clear()
            while held and held[0][0] <= perf_counter():
                target.sendall(held.popleft()[1])
    with suppress(OSError):
        target.shutdown(socket.SHUT_WR)
