"""Open a TCP connection to the first address of a name that accepts it (RFC 8305, section 5).

The attempts overlap, so an address that drops its packets costs `STAGGER` and not a timeout.
"""

from __future__ import annotations

import os
import selectors
import socket
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing, suppress
from typing import TypeAlias

from distjob._util import clock
from distjob.backend._net.inherited import disconnect_in_children
from distjob.backend._net.names import Address

Dialed: TypeAlias = tuple[socket.socket, Address]
"""A connected, non-blocking socket, and its peer."""

STAGGER = 0.25
"""Seconds after which the next address is tried as well."""
KEEPALIVE_OPTIONS: dict[int, int] = {
    getattr(socket, name): value
    for name, value in (
        ("TCP_KEEPIDLE", 30),
        ("TCP_KEEPALIVE", 30),  # the same option on macOS
        ("TCP_KEEPINTVL", 5),
        ("TCP_KEEPCNT", 3),
    )
    if hasattr(socket, name)
}
"""TCP options that probe a connection after 30 idle seconds, and close it 15 silent seconds later.

A NAT or a load balancer forgets an idle connection within minutes. Linux would wait for two hours.
"""


def enable_keepalive(sock: socket.socket, options: Mapping[int, int | bytes]) -> None:
    """Turn on TCP keep-alive with ``options``. Raises `OSError`."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in options.items():
        sock.setsockopt(socket.IPPROTO_TCP, name, value)


def _wait_writable(sockets: Sequence[socket.socket], seconds: float) -> None:
    with selectors.DefaultSelector() as selector:  # eventlet and gevent remove `select.poll`
        for sock in sockets:
            selector.register(sock, selectors.EVENT_WRITE)
        selector.select(seconds)


def dial(
    addresses: Sequence[Address],
    timeout: float,
    wait: Callable[[Sequence[socket.socket], float], object] = _wait_writable,
) -> Dialed:
    """Connect to one of ``addresses`` within ``timeout`` seconds. Raises `OSError`.

    ``wait`` waits at most some seconds for one of the sockets to become writable.
    """
    with closing(_attempts(addresses, timeout)) as attempts:
        while True:
            try:
                sockets, seconds = next(attempts)
            except StopIteration as stop:
                dialed: Dialed = stop.value
                return dialed
            wait(sockets, seconds)


async def dial_async(addresses: Sequence[Address], timeout: float) -> Dialed:
    """Connect like `dial`, without blocking the event loop."""
    import asyncio  # imported late: blocking programs skip it

    loop = asyncio.get_running_loop()
    with closing(_attempts(addresses, timeout)) as attempts:
        while True:
            try:
                sockets, seconds = next(attempts)
            except StopIteration as stop:
                dialed: Dialed = stop.value
                return dialed
            ready = asyncio.Event()
            timer = loop.call_later(seconds, ready.set)
            try:
                for sock in sockets:
                    loop.add_writer(sock.fileno(), ready.set)
                await ready.wait()
            finally:
                timer.cancel()
                for sock in sockets:
                    loop.remove_writer(sock.fileno())


def _attempts(
    addresses: Sequence[Address], timeout: float
) -> Generator[tuple[Sequence[socket.socket], float], None, Dialed]:
    """Yield the sockets to wait for and the time to wait. Close all but the one that connects."""
    untried = list(addresses)
    pending: dict[socket.socket, Address] = {}
    next_at = clock.monotonic()
    deadline, stagger = next_at + timeout, min(STAGGER, timeout / len(addresses))
    errors: list[OSError] = []
    try:
        while untried or pending:
            if untried and (not pending or clock.monotonic() >= next_at):
                address, next_at = untried.pop(0), clock.monotonic() + stagger
                try:
                    pending[_start(address)] = address
                except OSError as error:
                    errors.append(error)
                    continue
            wake_at = min(next_at, deadline) if untried else deadline
            yield list(pending), max(0.0, wake_at - clock.monotonic())
            for sock in list(pending):
                if code := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                    errors.append(OSError(code, os.strerror(code)))
                    del pending[sock]
                    sock.close()
                elif _is_connected(sock):
                    return sock, pending.pop(sock)
            if pending and clock.monotonic() >= deadline:
                raise TimeoutError("timed out")
        # A host without IPv6 fails at once on such an address. A refusal says more.
        raise next((e for e in errors if isinstance(e, ConnectionError)), errors[-1])
    finally:
        for sock in pending:
            sock.close()


def _start(address: Address) -> socket.socket:
    sock = socket.socket(address[0], socket.SOCK_STREAM, socket.IPPROTO_TCP)
    try:
        disconnect_in_children(sock.fileno())
        sock.settimeout(0)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with suppress(BlockingIOError):
            sock.connect(address[1])
    except BaseException:
        sock.close()
        raise
    return sock


def _is_connected(sock: socket.socket) -> bool:
    try:
        sock.getpeername()
    except OSError:
        return False
    return True
