"""Creation of `Server` objects from settings, with redis-py's retries off. Opens no connection."""

from __future__ import annotations

import inspect
import ssl
from typing import Any
from urllib.parse import quote

import redis
import redis.asyncio
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.connection import parse_url as parse_redis_py_url
from redis.retry import Retry

from distjob.backend.world import World
from distjob.errors import ConfigError
from distjob_redis.client.aio import AsyncServer
from distjob_redis.client.blocking import BlockingServer
from distjob_redis.client.server import ConnectionCheck, Execute, Server
from distjob_redis.faults import Address
from distjob_redis.settings import RedisRecipe, RedisSettings, SentinelSettings, connection_of
from distjob_redis.url import Url


class ServerFactory:
    """Creates blocking or asyncio servers, depending on the I/O runtime ``world``."""

    def __init__(
        self, settings: RedisSettings, world: World, check_connection: ConnectionCheck | None = None
    ) -> None:
        self._check_connection = check_connection
        """Called for every new connection to a data server, but not to a sentinel."""
        self.settings = settings
        self.world = world
        self._url = connection_of(settings)
        is_asyncio = world.kind == "tasks"
        self._module: Any = redis.asyncio if is_asyncio else redis
        self._server_class: type[Server] = AsyncServer if is_asyncio else BlockingServer
        self._retry_class: Any = AsyncRetry if is_asyncio else Retry

    def single(self) -> Server:
        """Create the standalone server of ``settings.url``."""
        url = self._url
        credentials = {**_credentials(url), "db": url.db}
        if url.path:
            return self._create(
                {"unix_socket_path": url.path, **credentials}, self._check_connection
            )
        return self._create(
            {**self._tcp_options((url.host, url.port), tls=url.tls), **credentials},
            self._check_connection,
        )

    def data(self, address: Address, check_connection: ConnectionCheck | None = None) -> Server:
        """Create a Sentinel primary or a cluster node. ``check_connection`` is an extra check."""
        settings = self.settings
        options = {
            **self._tcp_options(address, tls=settings.tls),
            **_credentials(settings),
            "db": settings.db,
        }

        async def run_checks(address: Address, execute: Execute) -> None:
            for check in filter(None, (check_connection, self._check_connection)):
                await check(address, execute)

        return self._create(options, run_checks)

    def sentinel(self, address: Address, sentinel: SentinelSettings) -> Server:
        """Create the server object for one sentinel."""
        return self._create(
            {**self._tcp_options(address, tls=self.settings.tls), **_credentials(sentinel)}
        )

    def _tcp_options(self, address: Address, *, tls: bool) -> dict[str, Any]:
        options: dict[str, Any] = {"host": address[0], "port": address[1], "socket_keepalive": True}
        if tls:
            files = {
                "ssl_ca_certs": self._url.ca_file,
                "ssl_certfile": self._url.cert_file,
                "ssl_keyfile": self._url.key_file,
            }
            options |= {key: path for key, path in files.items() if path}
            options |= {"ssl": True, "ssl_check_hostname": True}  # off before redis-py 6
            options |= self._tls_options()
        return options

    def _tls_options(self) -> dict[str, Any]:
        """Convert the further TLS options of the URL to arguments. Raises `ConfigError`."""
        options: dict[str, Any] = {}
        for name, text in self._url.tls_options.items():
            if name not in inspect.signature(self._module.Redis.__init__).parameters:
                client = f"{self._module.__name__}.Redis {redis.__version__}"
                raise ConfigError(f"redis.url: {client} lacks the option {name!r}: remove it")
            try:
                value = parse_redis_py_url(f"rediss://?{name}={quote(text)}")[name]
                options[name] = ssl.TLSVersion(int(text)) if name == "ssl_min_version" else value
            except ValueError:
                raise ConfigError(f"redis.url: the option {name!r} has an invalid value") from None
        return options

    def _create(
        self, options: dict[str, Any], check_connection: ConnectionCheck | None = None
    ) -> Server:
        options |= {
            "socket_timeout": self.settings.timeout,
            "socket_connect_timeout": self.settings.timeout,
            "retry": self._retry_class(NoBackoff(), 0),
            "protocol": 2,  # sufficient; RESP3 adds push messages and a longer handshake
        }
        make = self.settings.make if isinstance(self.settings, RedisRecipe) else None
        client = make(self._module, options) if make else self._module.Redis(**options)
        if not isinstance(client, self._module.Redis):
            kind = type(client)
            msg = (
                f"RedisRecipe.make returned a {kind.__module__}.{kind.__name__}; it must return a "
                f"{self._module.__name__}.Redis, using the module passed as its first argument"
            )
            raise ConfigError(msg)
        return self._server_class(client, check_connection)


def _credentials(section: Url | RedisSettings | SentinelSettings) -> dict[str, Any]:
    return {"username": section.user or None, "password": section.password or None}
