"""Combine the settings with the application's own client, for ``connect(source, client=...)``.

The settings say where the jobs are, and the client says only how to get there. So a controller with
its own client always shares its jobs with a controller that has only the settings. An existing
client's database, chroot, timeouts and retries serve the application: they are neither copied nor
compared with the settings.

Each backend that accepts a client has a module ``_own_client`` with two names: ``CONTROLLED``, the
arguments that distjob sets itself, and ``section_for``, which returns the new section.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import Any

from msgspec.structs import replace

from distjob._util.redact import parsing_secrets
from distjob.config.hints import BACKEND_BY_LIBRARY, backend_of_client
from distjob.config.loading import section_of
from distjob.config.opening import _explain_missing_library, _find_and_check
from distjob.config.settings import Settings
from distjob.errors import ConfigError

_Address = tuple[str, int]


@dataclass(frozen=True, repr=False)  # a client's repr may show its password
class OwnClient:
    """The application's client, with the facts that a backend needs to check it."""

    client: Any
    keywords: Mapping[str, Any]
    """The keyword arguments, if the client came from a `functools.partial`."""
    settings: Settings
    asyncio: bool

    def mismatch(self, argument: str, key: str) -> ConfigError:
        """Return the error for a client whose ``argument`` contradicts the setting ``key``."""
        return ConfigError(
            f"client: {argument} does not match {key}; the settings choose the store,"
            " so pass a client for that store, or a client without an address"
        )

    def check_addresses(
        self, argument: str, given: Collection[_Address], key: str, expected: Collection[_Address]
    ) -> None:
        """Raise `ConfigError` unless the client and the settings have a server in common."""
        if set(map(_normalize, given)).isdisjoint(map(_normalize, expected)):
            raise self.mismatch(argument, key)  # a host may be a mistyped URL with a password


def _normalize(address: _Address) -> tuple[str, str]:
    host = str(address[0]).lower().removesuffix(".")
    return "localhost" if host in ("127.0.0.1", "::1") else host, str(address[1])


def with_client(settings: Settings, client: object, *, asyncio: bool) -> Settings:
    """Return ``settings`` with a section that connects as ``client`` does.

    Args:
        settings: The result of `load`.
        client: A client of the store's library, or a callable without arguments that returns one.
        asyncio: Whether the result is for the asyncio API.

    Raises:
        ConfigError: The client contradicts the settings, or has an argument that distjob controls.
    """
    try:
        with parsing_secrets():
            return replace(settings, section=_section_for(settings, client, asyncio=asyncio))
    finally:
        del client  # error trackers record variables, and this one may show a password


def _section_for(settings: Settings, client: object, *, asyncio: bool) -> Any:
    name, section = settings.backend, section_of(settings)
    if name not in BACKEND_BY_LIBRARY.values():
        # The client's address is not enough: the other controllers' namespace would be unknown.
        raise ConfigError(
            f"client: needs settings for redis, etcd or zookeeper, but these select {name};"
            " pass the settings that all controllers share: connect('distjob.yaml', client=client)"
        )
    backend = _find_and_check(name, section, settings.session.ttl)
    with _explain_missing_library(name, backend):
        adapter = import_module(f"distjob_{name}._own_client")

    # In an existing client, these arguments serve the application. Here they would serve nothing.
    keywords = client.keywords if isinstance(client, partial) else {}
    for argument in adapter.CONTROLLED:
        if keywords.get(argument):
            raise ConfigError(f"client: distjob must control {argument}; remove that argument")

    if callable(client) and not backend_of_client(client):
        try:
            client = client()
        except TypeError as error:
            raise ConfigError(
                f"client: the factory is called without arguments, and failed: {error}"
            ) from None
    if (other := backend_of_client(client)) not in ("", name):
        raise ConfigError(
            f"client: is for {other}, but the settings select {name}; pass a client for that store"
        )
    return adapter.section_for(section, OwnClient(client, keywords, settings, asyncio))
