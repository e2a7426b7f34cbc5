"""The servers of one pytest process: its own containers, and those that the user has named."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager

import pytest

from distjob.errors import BackendUnavailable, ConfigError
from distjob.testing._pytest.cleanup import delete_namespaces
from distjob.testing._pytest.containers import container
from distjob.testing._pytest.servers import Server

_READY_TIMEOUT = 30.0
"""Seconds for a named server to accept a client. A CI job can begin before its services listen."""


class Servers:
    """Prepares each server when a test first needs it.

    Args:
        stores: The store's name or URL, by the id of its tests.
    """

    def __init__(self, stores: Mapping[str, str]) -> None:
        self._stores = stores
        self._stack = ExitStack()
        self._ready: dict[str, Server] = {}
        self._failures: dict[str, str] = {}

    def get(self, name: str) -> Server:
        """Return the server with this id, or fail the test. A failed attempt is not repeated."""
        if name not in self._ready and name not in self._failures:
            prepare = _running_server if "://" in self._stores[name] else container
            try:
                self._ready[name] = self._stack.enter_context(prepare(self._stores[name]))
            except Exception as error:  # noqa: BLE001  pytest-docker raises plain Exception
                self._failures[name] = str(error)
        if name in self._failures:
            pytest.fail(f"--distjob-store={name}: {self._failures[name]}", pytrace=False)
        return self._ready[name]

    def close(self) -> None:
        """Remove the containers, and the tests' namespaces on the other servers."""
        self._stack.close()


@contextmanager
def _running_server(url: str) -> Iterator[Server]:
    server = Server(url)
    del url  # pytest prints a function's arguments, and this one may have a password
    try:
        server.wait(_READY_TIMEOUT)
    except BackendUnavailable as error:
        raise ConfigError(f"the URL was unreachable for {_READY_TIMEOUT:g} s: {error}") from None
    try:
        yield server
    finally:
        _clean_up(server)


def _clean_up(server: Server) -> None:
    try:
        delete_namespaces(server.settings, server.prefix)
    except Exception as error:  # noqa: BLE001  each library has its own classes
        names = f"{server.prefix}* on {server.settings.backend}"
        pytest.fail(f"cannot delete the namespaces {names}: {error!r}", pytrace=False)
