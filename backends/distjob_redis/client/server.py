"""`Router`, which sends commands to the server with a shard's keys, and `Server`, one server.

A shard is a part of a namespace with its own VMs and sessions. Only a cluster has more than one.

Commands and session renewals have separate connections to a server. If one kind has none, and a new
one fails or is slow to open, it *borrows* the other's.

When a connection fails, others become *suspect*: a NAT or a load balancer that loses its state
breaks all at once, and waiting for each timeout would take longer than a session lasts. A suspect
connection stays open, because it may be impossible to replace, and gets a PING. Calls use it again
when it has answered, or a new connection if that is ready first.
"""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import (
    AsyncIterator,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Literal, Self, TypeAlias

from redis.exceptions import ClusterDownError, RedisError

from distjob.backend.connection import StoreError, Subscription
from distjob.backend.runtime import Runtime
from distjob_redis.faults import Address, FaultKind, to_fault
from distjob_redis.layout import Script
from distjob_redis.subscription import Channel

Command: TypeAlias = tuple[Any, ...]
Replies: TypeAlias = Coroutine[Any, Any, list[Any]]
Execute: TypeAlias = Callable[..., Coroutine[Any, Any, Any]]
"""Sends one command on a specific connection and returns its reply."""
ConnectionCheck: TypeAlias = Callable[[Address, Execute], Coroutine[Any, Any, None]]
"""Checks a new connection to an address. If it raises `StoreError`, the connection is closed."""


TOO_LATE = "the call's time ran out while connecting"
_RENEWING = ContextVar("distjob_redis_renewing", default=False)


@contextmanager
def renewing() -> Iterator[None]:
    """Send the commands of this thread or task on each server's connection for renewals.

    A renewal then neither competes with other calls for a connection, nor queues behind them.
    """
    try:
        _RENEWING.set(True)
        yield
    finally:
        _RENEWING.set(False)


class ServerGroup:
    """The servers and sentinels of one router, which are reached through the same network."""

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.servers: list[Server] = []
        self.diagnose: Callable[[Exception, Address], StoreError | None] | None = None
        """A blocking function that looks for the cause of a connect error."""


class Router(ABC):
    """Sends commands to the primary that stores the keys of one shard.

    A command is executed at most once. It is resent only if a server has rejected it because
    another server is now that primary.
    """

    kind: Literal["single", "sentinel", "cluster"] = "single"
    name: str
    """The name for messages. It contains no password."""

    @abstractmethod
    def exchange(self, commands: Sequence[Command], *, is_write: bool = False) -> Replies:
        """Send commands in one round trip and return their replies.

        An error reply is returned as a `StoreError` in the list.

        Args:
            commands: The commands, each a tuple of its name and arguments.
            is_write: Whether the commands change data. If so, a `StoreError` raised after they were
                sent reports an unknown outcome.

        Raises:
            StoreError: The connection failed or timed out.
        """

    async def execute(self, *command: Any, is_write: bool = False) -> Any:
        """Send one command and return its reply. Raises `StoreError`, also for an error reply."""
        return raise_on_fault(await self.exchange((command,), is_write=is_write))[0]

    async def run_script(self, script: Script, *arguments: Any) -> Any:
        """Run a script that writes data. Send its text only if the server has not cached it."""
        [reply] = await self.exchange((("EVALSHA", script.digest, *arguments),), is_write=True)
        return await self.finish_script(script, arguments, reply)

    async def finish_script(self, script: Script, arguments: Sequence[Any], reply: Any) -> Any:
        """Return a script's result, given the ``reply`` to its EVALSHA. Raises `StoreError`."""
        if isinstance(reply, StoreError):
            if reply.why is not FaultKind.NO_SCRIPT:
                raise reply
            reply = await self.execute("EVAL", script.text, *arguments, is_write=True)
        return reply

    @abstractmethod
    async def server(self) -> Server:
        """Return the shard's primary, discovering it if needed. Raises `StoreError`."""

    async def servers(self) -> Sequence[Server]:
        """Return every server that may have keys. Raises `StoreError`."""
        return (await self.server(),)

    async def holders(self, unused_key: bytes) -> AsyncIterator[Server]:  # noqa: ARG002
        """Yield the servers to scan for the shard's keys, each after the previous one is scanned.

        ``unused_key`` is a key of the shard that never exists. Raises `StoreError`.
        """
        yield await self.server()

    async def expects_failover(self) -> bool:
        """Return whether another server may replace the primary, after a request has failed."""
        return False

    def is_current(self, server: Server) -> bool:  # noqa: ARG002
        """Return whether ``server`` is the shard's primary according to the last discovery."""
        return True

    def invalidate(self, server: Server) -> None:  # noqa: B027
        """Note that ``server`` failed or lost the keys, so the next command rediscovers."""

    async def confirm_primary(self) -> None:  # noqa: B027
        """Check with the sentinels or other nodes, if any, which server is the primary."""

    def feeds(self) -> Sequence[Subscription]:
        """Return the subscriptions that announce a change of the primary."""
        return ()

    @abstractmethod
    async def close(self) -> None:
        """Close all connections."""


class Server(Router):
    """One Redis server, which is also the router for a standalone deployment.

    Args:
        client: A redis-py client. Only its connection pool is used.
        check_connection: Called for each new connection after authentication.
        connector: Opens the connections in place of the pool. `close` closes it.
        group: The servers whose connections become suspect when one connection times out.
        main: Each server creates a twin that has the connection for session renewals. The twin gets
            that server as ``main``; other callers omit it.
    """

    channel: type[Channel]
    """The class of subscriptions on this server."""

    def __init__(
        self,
        client: Any,
        check_connection: ConnectionCheck | None = None,
        connector: Any = None,
        group: ServerGroup | None = None,
        main: Self | None = None,
    ) -> None:
        self.client = client
        self.connector = connector
        self._pool = connector or client.connection_pool
        self._check_connection = check_connection
        self._group = group
        self._main = main or self
        self.twin: Self = main or type(self)(client, check_connection, connector, group, self)
        options = client.connection_pool.connection_kwargs
        self.address: Address = str(options.get("host", "?")), int(options.get("port") or 0)
        self._tls = "ssl_check_hostname" in options
        self.timeout: float = options["socket_timeout"]
        """Seconds to wait for a reply."""
        self.name = str(options.get("path") or f"{self.address[0]}:{options.get('port', '?')}")
        self.reset_count = 0
        """Subscriptions reconnect when this number changes."""
        self.has_suspect_subscriptions = False
        """Whether the next timeout on this server replaces its subscriptions."""

    def exchange(self, commands: Sequence[Command], *, is_write: bool = False) -> Replies:
        return (self.twin if _RENEWING.get() else self).send(commands, is_write=is_write)

    @abstractmethod
    async def send(self, commands: Sequence[Command], *, is_write: bool) -> list[Any]:
        """Send commands on this object's own connections. Apply `convert_errors` to the replies."""

    @abstractmethod
    def drop_own_connections(self) -> None:
        """Close this object's command connections, each as soon as no reply is outstanding."""

    @abstractmethod
    def probe_own_connections(self) -> None:
        """Make this object's command connections suspect, and ping them in the background."""

    @abstractmethod
    async def close_own_connections(self) -> None:
        """Close this object's connections now."""

    def close_spare_connections(self) -> None:
        """Close the connections that a past burst of calls has left idle."""

    def drop_connections(self) -> None:
        """Close the command connections, so that a replaced server cannot reply on them later."""
        self.drop_own_connections()
        self.twin.drop_own_connections()

    def reset_connections(self) -> None:
        """Replace all connections, because the host name may now lead to another server."""
        self._main.reset_count += 1
        self.drop_connections()

    def connection_lost(self, *, timed_out: bool, was_suspect: bool = False) -> None:
        """Test the other connections after one has failed. A timeout also ends subscriptions."""
        main, group = self._main, self._group
        if not was_suspect:
            for server in group.servers.copy() if timed_out and group else (main,):
                server.has_suspect_subscriptions = True
                server.probe_own_connections()
                server.twin.probe_own_connections()
        if timed_out and main.has_suspect_subscriptions:
            main.has_suspect_subscriptions = False
            main.reset_count += 1
            if group is not None:
                group.runtime.wakeup.set()  # so that the receiver of messages subscribes again

    async def diagnose(self, error: Exception) -> None:
        """Raise a `StoreError` that names the cause of a connect error, if the group finds one."""
        group = self._group
        if group is not None and (diagnose := group.diagnose) and self.address[1]:
            fault = await group.runtime.run_blocking(lambda: diagnose(error, self.address))
            if fault is not None:
                raise fault from error

    async def close(self) -> None:
        try:
            await self.close_own_connections()
        finally:
            await self.twin.close_own_connections()

    async def server(self) -> Server:
        return self

    async def info(self, *settings: str) -> Mapping[str, Any]:
        """Return the server's INFO fields and its configuration values that match ``settings``.

        Values that the ACL user may not read are left out. Raises `StoreError`.
        """
        commands = [("INFO",), *(("CONFIG", "GET", name) for name in settings)]
        info_reply, *config_replies = await self.exchange(commands)
        info = parse_info(raise_on_fault([info_reply])[0])
        for reply in config_replies:
            if not isinstance(reply, StoreError):
                info |= {name.decode(): value.decode() for name, value in pairs(reply)}
        return info

    def to_fault(self, error: Exception, *, is_write: bool = False) -> StoreError:
        """Convert an error to a `StoreError`. ``is_write`` says that a write had been sent."""
        return to_fault(error, self.name, is_write=is_write, host=self.address[0], tls=self._tls)

    def convert_errors(self, replies: list[Any], *, is_write: bool) -> list[Any]:
        """Turn each error in ``replies`` into a `StoreError`, and reconnect to a lost primary."""
        converted = [
            self.to_fault(r, is_write=is_write) if isinstance(r, RedisError) else r for r in replies
        ]
        if primary_lost(converted) and not any(map(_is_cluster_down, replies)):
            self.reset_connections()
        return converted


def _is_cluster_down(reply: Any) -> bool:
    """Return whether ``reply`` is CLUSTERDOWN, which a healthy node sends if others are down."""
    return isinstance(reply, ClusterDownError) or (
        isinstance(reply, RedisError) and str(reply).startswith("CLUSTERDOWN")  # redis-py 5
    )


def primary_lost(replies: Iterable[Any]) -> bool:
    """Return whether a reply shows that the server no longer works as the primary."""
    return any(isinstance(reply, StoreError) and reply.why is FaultKind.LOST for reply in replies)


def pairs(reply: Any) -> Iterable[tuple[Any, Any]]:
    """Return the key-value pairs of a map reply."""
    return zip(*[iter(reply)] * 2, strict=True)


def parse_info(reply: bytes, prefix: str = "") -> dict[str, Any]:
    """Parse the INFO fields whose names start with ``prefix``. Integer values become `int`."""
    fields = re.findall(rf"\n({prefix}[^:\n]*):([^\r\n]*)", "\n" + reply.decode(errors="replace"))
    return {name: int(value) if value.isdecimal() else value for name, value in fields}


def raise_on_fault(replies: Sequence[Any]) -> Sequence[Any]:
    """Return ``replies``, or raise the first `StoreError` among them."""
    for reply in replies:
        if isinstance(reply, StoreError):
            raise reply
    return replies
