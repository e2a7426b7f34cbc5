"""Connection classes that look up names and open sockets in place of redis-py.

redis-py's blocking lookup has no timeout. Its asyncio lookup needs a free thread of the program's
default executor. And with both, an address that drops packets uses up the whole timeout.

The classes go between the client's connection class and redis-py's plain one. So TLS is added on
top of them, and a class that opens its sockets in its own way, as through a proxy, still does.
"""

from __future__ import annotations

import socket
from functools import cache
from typing import Any

import redis
import redis.asyncio
from redis.exceptions import (
    AuthenticationError,
    ConnectionError,  # noqa: A004
    TimeoutError,  # noqa: A004
)

from distjob.backend._dialing import dial, dial_async
from distjob.backend._names import Address, Resolver
from distjob_redis.client.server import FALLBACK_TIMEOUT

FIRST_LOOKUP_TIMEOUT = 6.0
"""The minimum timeout of a server's first lookup. glibc asks its second DNS server after 5 s."""


class Destination:
    """The name lookups and addresses of one server, shared by all its connections."""

    def __init__(self) -> None:
        self._resolver: Resolver | None = None
        self.failed: tuple[Address, ...] = ()
        """The addresses that accepted a connection and then failed, the most recent one last."""

    def resolver(self, connection: Any) -> tuple[Resolver, float]:
        """Return the resolver for the host of ``connection``, and the timeout of its lookup."""
        known, timeout = self._resolver, _timeout_of(connection)
        if known is not None and (known.host, known.port) == (connection.host, connection.port):
            return known, timeout
        self._resolver = Resolver(connection.host, connection.port)
        return self._resolver, max(timeout, FIRST_LOOKUP_TIMEOUT)


class Route:
    """The addresses that remain to be tried for one new connection."""

    def __init__(self, destination: Destination) -> None:
        self.destination = destination
        self.remaining: list[Address] = []
        self._peer: Address | None = None
        """The address that has accepted the latest attempt."""
        self._error: BaseException | None = None
        """The error of the last address that accepted an attempt."""

    def plan(self, addresses: list[Address]) -> None:
        """Set the addresses to try. Those that have failed come last."""
        order = {address: index for index, address in enumerate(self.destination.failed)}
        self.remaining = sorted(addresses, key=lambda address: order.get(address, -1))

    def arrive(self, peer: Address) -> None:
        """Note that ``peer`` has accepted the connection."""
        self._peer, self._error = peer, None
        self.remaining.remove(peer)

    def fail(self, error: BaseException) -> None:
        """Return if another address is worth a try after ``error``. Otherwise raise the cause."""
        peer, self._peer = self._peer, None
        is_outage = isinstance(error, ConnectionError | TimeoutError)
        if not is_outage or isinstance(error, AuthenticationError):
            raise error
        if peer is not None:
            others = [other for other in self.destination.failed[-20:] if other != peer]
            self.destination.failed, self._error = (*others, peer), error
        if peer is None or not self.remaining:
            raise self._error or error


class _BlockingDialer(redis.Connection):
    route: Route

    def _connect(self) -> socket.socket:
        route = self.route
        if not route.remaining:
            resolver, timeout = route.destination.resolver(self)
            route.plan(resolver.resolve(timeout))
        sock, peer = dial(route.remaining, _timeout_of(self))
        route.arrive(peer)
        try:
            if self.socket_keepalive:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                for name, value in self.socket_keepalive_options.items():
                    sock.setsockopt(socket.IPPROTO_TCP, name, value)
            sock.settimeout(self.socket_timeout)
        except BaseException:
            sock.close()
            raise
        return sock


class _AsyncDialer(redis.asyncio.Connection):
    route: Route
    _dialed: socket.socket

    async def _connect(self) -> None:
        route = self.route
        if not route.remaining:
            resolver, timeout = route.destination.resolver(self)
            route.plan(await resolver.resolve_async(timeout))
        self._dialed, peer = await dial_async(route.remaining, _timeout_of(self))
        route.arrive(peer)
        try:
            await super()._connect()  # type: ignore[no-untyped-call]
        except BaseException:
            self._dialed.close()
            raise

    def _connection_arguments(self) -> dict[str, Any]:
        uses_tls = isinstance(self, redis.asyncio.SSLConnection)
        return {"sock": self._dialed, "server_hostname": self.host if uses_tls else None}


@cache
def with_dialer(connection_class: type) -> type:
    """Return a subclass of ``connection_class`` that follows its attribute ``route``.

    A class for Unix sockets is returned as it is.
    """
    for dialer in (_BlockingDialer, _AsyncDialer):
        if connection_class is dialer.__base__:
            return dialer
        if issubclass(connection_class, dialer.__bases__):
            return type(connection_class.__name__, (connection_class, dialer), {})
    return connection_class


def _timeout_of(connection: Any) -> float:
    return float(connection.socket_connect_timeout or FALLBACK_TIMEOUT)
