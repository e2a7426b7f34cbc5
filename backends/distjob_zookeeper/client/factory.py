"""Creates kazoo clients from the settings, and from the arguments of the user's client."""

from __future__ import annotations

import importlib.util
from collections.abc import Callable
from functools import partial
from typing import Any

from kazoo.client import KazooClient
from kazoo.retry import KazooRetry
from kazoo.security import CREATOR_ALL_ACL

from distjob._util.extras import missing_extra
from distjob._util.redact import Secret
from distjob.backend._net.names import ClientResolver
from distjob.backend.credentials import current
from distjob.backend.greenlets import refuse
from distjob.errors import ConfigError
from distjob_zookeeper.client.sockets import KazooLogger, SocketHandler
from distjob_zookeeper.client.tls import TlsDialer
from distjob_zookeeper.settings import (
    ZookeeperSettings,
    _WithFactory,
    format_address,
    parse_hosts,
)


def client_factory(
    settings: ZookeeperSettings, session_timeout: float, min_timeout: float | None = None
) -> tuple[Callable[[], KazooClient], str]:
    """Return a function that creates an unstarted kazoo client, and the chroot.

    Args:
        settings: The ``zookeeper`` section.
        session_timeout: The ZooKeeper session timeout to request, in seconds.
        min_timeout: The shortest timeout to accept from a server. Default: ``session_timeout``.

    Raises:
        ConfigError: The settings cannot be used. The message never contains the password.
    """
    make = settings.make if isinstance(settings, _WithFactory) else KazooClient
    refuse("ZooKeeper", "eventlet")  # raises if eventlet has patched this process
    hosts, chroot = parse_hosts(settings.hosts)
    tls = TlsDialer(settings) if settings.tls else None
    login, resolver = _Login(settings), ClientResolver()
    # The chroot is not passed to kazoo, which would not create it. distjob prefixes its paths.
    servers = ",".join(map(format_address, hosts))

    def make_client() -> KazooClient:
        sockets = SocketHandler(settings.timeout, min_timeout or session_timeout, tls, resolver)
        backoff = KazooRetry(max_tries=-1, delay=0.05, max_delay=1.0, sleep_func=sockets.sleep_func)
        client = make(
            hosts=servers,
            timeout=session_timeout,
            handler=sockets,
            logger=KazooLogger(),
            connection_retry=backoff,
            **login.options(),
        )
        list_addresses = partial(sockets.list_addresses, client)
        client._connection._expand_client_hosts = list_addresses  # noqa: SLF001
        sockets.before_connect = partial(login.refresh, client)
        return client

    return make_client, chroot


class _Login:
    """The credentials of one store's kazoo clients, which follow changes of their files.

    With ``digest``, the password is part of the identity in each node's ACL. So the first password
    is presented in addition to the latest, because the client would otherwise lose its own nodes.
    Those in between are dropped: each presented password gets all permissions on new nodes.
    """

    def __init__(self, settings: ZookeeperSettings) -> None:
        self._settings = settings
        self._sasl = {"mechanism": "DIGEST-MD5"}
        """The SASL options. kazoo keeps a reference, and reads them at each login."""
        self._seen: set[tuple[str, str]] = set()
        """Every digest login that was read, to tell them from those of the user's client."""
        if settings.auth == "sasl" and importlib.util.find_spec("puresasl") is None:
            raise ConfigError(missing_extra('zookeeper.auth "sasl"', "zookeeper-sasl"))
        self._first = self._latest = self._read()

    def options(self) -> dict[str, Any]:
        """Return the `KazooClient` arguments for authentication and the default ACL."""
        if not self._settings.user:
            return {}
        if self._settings.auth == "sasl":
            return {"default_acl": CREATOR_ALL_ACL, "sasl_options": self._sasl}
        return {"default_acl": CREATOR_ALL_ACL, "auth_data": sorted({self._first, self._latest})}

    def refresh(self, client: KazooClient) -> None:
        """Read the credentials again, for the next login of ``client``."""
        self._latest = latest = self._read()
        if self._first in client.auth_data:  # the settings have a digest login
            client.auth_data = (client.auth_data - self._seen) | {self._first, latest}

    def _read(self) -> tuple[str, str]:
        """Update the SASL options, and return the digest login."""
        user, password = current(self._settings.user), current(self._settings.password)
        self._sasl.update(username=user, password=Secret(password))
        self._seen.add(digest := ("digest", Secret(f"{user}:{password}")))
        return digest
