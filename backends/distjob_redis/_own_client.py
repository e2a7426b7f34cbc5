"""Apply the arguments of the application's redis-py client to distjob's own connections.

The client supplies the login, TLS and the handshake. The address, the database and the timeouts
come from the settings. Only a `functools.partial`, which is written for distjob, tunes the sockets.

A client does not remember which of its arguments were given, so a value that equals redis-py's
default counts as not given.
"""

from __future__ import annotations

import inspect
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

import redis
import redis.asyncio
from msgspec.structs import asdict
from redis.credentials import StreamingCredentialProvider

from distjob._util.redact import Secret
from distjob.errors import ConfigError
from distjob_redis.client.connector import token_relay_of
from distjob_redis.settings import RedisSettings, _WithFactory, connection_of, parse_address

if TYPE_CHECKING:
    from distjob.config._own_client import OwnClient

CONTROLLED = (
    *("retry", "retry_on_error", "retry_on_timeout"),  # no command may be sent twice
    *("cache", "cache_config"),  # no read may be stale
    "single_connection_client",
)
_COPIED = (
    *("username", "password", "credential_provider", "redis_connect_func"),
    *("client_name", "lib_name", "lib_version", "driver_info"),
)
"""With ``ssl_*``: the arguments that describe the way to the server.

``health_check_interval`` must not be among them: after a failed health check, redis-py would
reconnect without distjob's checks of the server. ``protocol`` must not be copied either: with
RESP3, redis-py logs each wake-up, which contains the session's secret.
"""
_RARE_TLS = frozenset({"ssl_ca_data", "ssl_ciphers", "ssl_min_version"})
"""A client's constructor fills in all of these. ``from_url``, ``master_for`` and pools do not."""
_DEFAULT_ADDRESS = ("localhost", 6379)


def section_for(section: RedisSettings, own: OwnClient) -> _WithFactory:
    """Return ``section`` with the arguments of the client. Raises `ConfigError`."""
    client = own.client
    module: Any = redis.asyncio if own.asyncio else redis
    if not isinstance(client, module.Redis | module.RedisCluster):
        raise ConfigError(
            f"client: this API needs a {module.__name__}.Redis or RedisCluster, or the result of"
            f" master_for; got a {type(client).__module__}.{type(client).__name__}"
        )
    sentinel_arguments: dict[str, Any] = {}
    if isinstance(client, module.RedisCluster):
        _check_cluster(section, own)
        pool, options = None, _cluster_options(own)
    else:
        pool, options = client.connection_pool, _options_of(client)
        if hasattr(pool, "sentinel_manager"):
            _check_sentinels(section, own)
            first = pool.sentinel_manager.sentinels[0]
            sentinel_arguments = _arguments(module, _options_of(first), own)
        else:
            _check_server(section, options, own)
    arguments = _arguments(module, options, own, named=own.keywords)
    is_streaming = isinstance(arguments.get("credential_provider"), StreamingCredentialProvider)
    relay = token_relay_of(pool) if is_streaming and pool is not None else None

    def make(module: Any, from_settings: dict[str, Any]) -> Any:
        if "db" not in from_settings:  # a sentinel, which has its own login
            return _new_client(module, from_settings, sentinel_arguments)
        new = _new_client(module, from_settings, arguments)
        if relay is not None:
            new.connection_pool.re_auth_callback = relay
        return new

    return _WithFactory(**asdict(section), make=make)


def _check_server(section: RedisSettings, options: Mapping[str, Any], own: OwnClient) -> None:
    url, address = connection_of(section), _address_of(options)
    if "path" in options:
        if str(options["path"]) != url.path:
            raise own.mismatch("unix_socket_path", "redis.url")
    elif address != _DEFAULT_ADDRESS:
        if section.sentinel or section.cluster:
            raise own.mismatch("a single host", "redis.sentinel or redis.cluster")
        own.check_addresses("host or port", [address], "redis.url", [(url.host, url.port)])


def _check_sentinels(section: RedisSettings, own: OwnClient) -> None:
    pool = own.client.connection_pool
    if section.sentinel is None:
        raise own.mismatch("Sentinel", "settings without redis.sentinel")
    if not pool.is_master:
        raise ConfigError("client: slave_for connects to a replica; use master_for")
    if pool.service_name != section.sentinel.name:
        raise own.mismatch("service_name", "redis.sentinel.name")
    given = [_address_of(_options_of(sentinel)) for sentinel in pool.sentinel_manager.sentinels]
    expected = [parse_address(host, 26379) for host in section.sentinel.hosts]
    own.check_addresses("sentinels", given, "redis.sentinel.hosts", expected)


def _check_cluster(section: RedisSettings, own: OwnClient) -> None:
    # The nodes cannot be compared: redis-py replaces their names by the addresses that it finds.
    if section.cluster is None:
        raise own.mismatch("RedisCluster", "settings without redis.cluster")
    if own.client.nodes_manager.address_remap:
        raise ConfigError("client: distjob must control address_remap; remove that argument")


def _address_of(options: Mapping[str, Any]) -> tuple[str, int]:
    return options.get("host", _DEFAULT_ADDRESS[0]), options.get("port", _DEFAULT_ADDRESS[1])


def _options_of(client: Any) -> dict[str, Any]:
    pool = client.connection_pool
    return {**pool.connection_kwargs, "connection_class": pool.connection_class}


def _cluster_options(own: OwnClient) -> dict[str, Any]:
    """Return a node's options without the cluster's callback, whose parser hides redirections."""
    client = own.client
    if own.asyncio:
        return {**client.connection_kwargs, "redis_connect_func": None}
    node = client.get_redis_connection(client.get_nodes()[0])
    return _options_of(node) | {"redis_connect_func": client.user_on_connect_func}


def _arguments(
    module: Any, options: Mapping[str, Any], own: OwnClient, named: Collection[str] = ()
) -> dict[str, Any]:
    """Return the connection's arguments among ``options`` that are ``named`` or not defaults."""
    connection_class = options["connection_class"]
    if not connection_class.__module__.startswith("redis."):  # it could lead to any server
        raise ConfigError("client: distjob must control connection_class; remove that argument")
    parameters = inspect.signature(module.Redis.__init__).parameters
    if not _RARE_TLS.issubset(options):
        # The user has written a False here, although it is the default before redis-py 6.
        named = {*named, "ssl_check_hostname"}
    arguments: dict[str, Any] = {}
    for name, value in options.items():
        if not _applies(name, named):
            continue
        if value is None and name != "ssl_cert_reqs":  # where None means "none"
            continue
        if name in named or name not in parameters or value != parameters[name].default:
            is_secret = name.endswith("password") and isinstance(value, str)
            arguments[name] = Secret(value) if is_secret else value
    if issubclass(connection_class, module.SSLConnection):
        arguments["ssl"] = True

    # Half of a login or of a key pair is useless with the other half from the settings.
    if "password" in arguments or "credential_provider" in arguments:
        arguments = {"username": None, "password": None} | arguments
    if "ssl_certfile" in arguments:
        arguments.setdefault("ssl_keyfile", None)

    ttl = own.settings.session.ttl
    for name in ("socket_timeout", "socket_connect_timeout"):
        if not 0 < arguments.get(name, ttl) <= ttl:
            raise ConfigError(
                f"client: {name}={arguments[name]:g} must be above 0 and at most session.ttl"
                f" ({ttl:g} s), or one lost reply could expire the session"
            )
    return arguments


def _applies(name: str, named: Collection[str]) -> bool:
    """Return whether the client's argument ``name`` is also for distjob's connections."""
    if name.startswith("socket_"):
        # An existing client's timeouts and keep-alives suit its commands, and not the session TTL.
        return name in named
    return name in _COPIED or name.startswith("ssl_")


def _new_client(module: Any, from_settings: dict[str, Any], arguments: dict[str, Any]) -> Any:
    """Return a client with a pool of its own, where ``arguments`` replace ``from_settings``."""
    # The constructor lacks some options of a connection. It would also replace the application's
    # client as the only listener of a streaming credential provider.
    accepted = inspect.signature(module.Redis.__init__).parameters.keys() - {"credential_provider"}
    options = from_settings | arguments
    for_pool = {name: options.pop(name) for name in options.keys() - accepted}
    client = module.Redis(**options)
    client.connection_pool.connection_kwargs.update(for_pool)
    return client
