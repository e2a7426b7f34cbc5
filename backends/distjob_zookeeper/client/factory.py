"""Creates kazoo clients from the settings, optionally through the user's own factory."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable
from typing import Any

from kazoo.client import KazooClient
from kazoo.protocol.states import KeeperState
from kazoo.retry import KazooRetry
from kazoo.security import CREATOR_ALL_ACL

from distjob.backend.greenlets import refuse
from distjob.backend.transport import tls_context
from distjob.errors import ConfigError
from distjob_zookeeper.client.sockets import KazooLogger, SocketHandler
from distjob_zookeeper.settings import ZookeeperRecipe, ZookeeperSettings, parse_hosts


def client_factory(
    settings: ZookeeperSettings, session_timeout: float, min_timeout: float | None = None
) -> tuple[Callable[[], KazooClient], str]:
    """Return a function that creates an unstarted kazoo client, and the chroot.

    Args:
        settings: The ``zookeeper`` section. A `ZookeeperRecipe` may supply the client's factory.
        session_timeout: The ZooKeeper session timeout to request, in seconds.
        min_timeout: The shortest timeout to accept from a server. Default: ``session_timeout``.

    Raises:
        ConfigError: The settings cannot be used. The message never contains the password.
    """
    make = (isinstance(settings, ZookeeperRecipe) and settings.make) or KazooClient
    refuse("ZooKeeper", "eventlet")  # raises if eventlet has patched this process
    hosts, chroot = parse_hosts(settings.hosts)
    tls = tls_context(settings, "zookeeper") if settings.tls else None
    options = _credentials(settings)
    # The chroot is not passed to kazoo, which would not create it. distjob prefixes its paths.
    options["hosts"] = ",".join(
        f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in hosts
    )

    def make_client() -> KazooClient:
        sockets = SocketHandler(settings.timeout, min_timeout or session_timeout, tls)
        backoff = KazooRetry(max_tries=-1, delay=0.05, max_delay=1.0, sleep_func=sockets.sleep_func)
        client = make(
            timeout=session_timeout,
            handler=sockets,
            logger=KazooLogger(),
            connection_retry=backoff,
            **options,
        )
        if client.handler is not sockets or not isinstance(client.logger, KazooLogger):
            msg = "ZookeeperRecipe.make must pass handler=... and logger=... on to KazooClient"
            raise ConfigError(msg)
        if client.client_state != KeeperState.CLOSED:
            raise ConfigError("ZookeeperRecipe.make must not start the client")
        if client.chroot:
            raise ConfigError("ZookeeperRecipe.make must not set a chroot; use zookeeper.hosts")
        return client

    return make_client, chroot


def _credentials(settings: ZookeeperSettings) -> dict[str, Any]:
    """Return the `KazooClient` arguments for authentication and the default ACL."""
    if not settings.user:
        return {}
    options: dict[str, Any] = {"default_acl": CREATOR_ALL_ACL}
    if settings.auth == "digest":
        return options | {"auth_data": [("digest", f"{settings.user}:{settings.password}")]}
    if importlib.util.find_spec("puresasl") is None:
        raise ConfigError(
            'zookeeper.auth is "sasl", which needs pure-sasl:'
            ' pip install "distjob-vm[zookeeper-sasl]"'
        )
    login = {"username": settings.user, "password": settings.password}
    return options | {"sasl_options": {"mechanism": "DIGEST-MD5", **login}}
