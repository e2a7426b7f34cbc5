"""The interface through which `FaultContract` locates and disrupts a backend's server."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Literal

import msgspec
import pytest

from distjob.config import Settings, load, open_backend, open_backend_async
from distjob.store import AsyncStore, Store

Ability = Literal[
    "network", "restart", "freeze", "reformat", "namespaces", "secured", "small", "fork", "ends"
]


class At(msgspec.Struct, frozen=True, kw_only=True):
    """The connection parameters of one store."""

    address: str
    """The "host:port" of the server, or of a proxy in front of it."""
    namespace: str
    ttl: float
    """The session TTL in seconds."""
    timeout: float
    """The request timeout in seconds."""
    more: Mapping[str, Any] = {}
    """Extra keys for the backend's settings section, such as those from `Harness.secured`."""


class Harness:
    """Locates and controls a test server. A backend author subclasses it.

    Many tests share the server, and each test restores its state. Override `section` and the
    methods for the abilities that the server has, and list the other abilities in `cannot`:

    - "network": clients connect by TCP, so a proxy can be put in front of `host` and `port`.
    - "restart": `stop` and `start`.
    - "freeze": `freeze` and `thaw`.
    - "reformat", "secured", "small": the methods with these names.
    - "namespaces": one server can hold several namespaces.
    - "fork": another process can open the store from `settings` and then fork.
    - "ends": the store sends `Ended` as soon as a session ends.
    """

    cannot: Mapping[Ability, str] = {}
    """The missing abilities, each with a reason. Tests that need one of them are skipped."""
    host, port = "127.0.0.1", 0
    """The server's address. Proxies forward to it."""
    ends_of_a_forked_child: Sequence[int] = (7,)
    """The accepted exit codes of a child that is forked while an asyncio store is open.

    The test script makes the child exit with 7. Add other codes if the client library can crash
    during the fork.
    """

    def section(self, at: At) -> tuple[str, Mapping[str, Any]]:
        """Return the backend's name and its settings section for the parameters ``at``."""
        raise NotImplementedError

    def opened(self, at: At) -> Store:
        """Open and return a blocking store with the parameters ``at``."""
        return open_backend(load(self.settings(at)))

    async def opened_async(self, at: At) -> AsyncStore:
        """Open and return an asyncio store with the parameters ``at``, on the running loop."""
        settings: Settings = load(self.settings(at))
        return await open_backend_async(settings)

    def settings(self, at: At) -> Mapping[str, Any]:
        """Return the contents of a complete settings file for the parameters ``at``."""
        name, section = self.section(at)
        return {
            "backend": name,
            "namespace": at.namespace,
            "disposable": True,
            "session": {"ttl": at.ttl},
            name: {**section, **at.more},
        }

    # Server controls, which a subclass implements

    def stop(self) -> None:
        """Kill the server without a clean shutdown. Required for the ability "restart"."""
        raise NotImplementedError

    def start(self) -> None:
        """Start the stopped server with its previous data, and wait until it is ready."""
        raise NotImplementedError

    def freeze(self) -> None:
        """Make the server hang, for example with SIGSTOP. Required for the ability "freeze"."""
        raise NotImplementedError

    def thaw(self) -> None:
        """Resume the server after `freeze`."""
        raise NotImplementedError

    def reformat(self, namespace: str) -> None:
        """Mark ``namespace`` as having format 99, as if a future release had written it.

        Required for the ability "reformat".
        """
        raise NotImplementedError

    def secured(self) -> Secured:
        """Return a server that requires TLS and a client certificate.

        Required for the ability "secured".
        """
        raise NotImplementedError

    def small(self) -> str:
        """Return the address of a server that is full after about 10 MB of data.

        Required for the ability "small".
        """
        raise NotImplementedError

    # Helpers for the tests

    @property
    def address(self) -> str:
        """The server's address as "host:port"."""
        return f"{self.host}:{self.port}"

    def need(self, *abilities: Ability) -> None:
        """Skip the current test if one of ``abilities`` is listed in `cannot`."""
        for ability in abilities:
            if ability in self.cannot:
                pytest.skip(f"{ability}: {self.cannot[ability]}")


class Secured(msgspec.Struct, frozen=True, kw_only=True):
    """A server that requires TLS, with valid and invalid client settings."""

    address: str
    """The server's "host:port"."""
    right: Mapping[str, Any]
    """Keys for the backend's settings section with which a client can connect."""
    wrong: Sequence[Mapping[str, Any]]
    """Alternatives that must fail, such as another CA, no client certificate, or no TLS."""
