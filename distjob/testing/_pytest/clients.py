"""Point a program's clients at the store of the running test.

A module with ``jobs = connect()`` is imported once, usually before any fixture. Its client is then
connected to another store, perhaps the developer's real one. For each test, such a client borrows
the connections of a new client. Its own stay open, but get no job.

During the test, `connect` replaces the store in any settings. Django, for example, imports a module
with ``connect("distjob.yaml")`` only at the first request.
"""
# ruff: noqa: SLF001

from __future__ import annotations

import gc
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING
from weakref import WeakSet

from msgspec.structs import asdict, replace

from distjob.client import Client, _connected, _redirections, connect
from distjob.config import Settings
from distjob.drivers.common import _open_clients
from distjob.errors import ConfigError

if TYPE_CHECKING:
    from distjob.protocol.state import ClientState

_STORE_KEYS = ("backend", "section", "namespace", "store_id", "templates")
_test_namespaces: set[str] = set()
_left_open: WeakSet[Client] = WeakSet()
"""The clients that tests have left open, for example by importing a module, as Django does."""


def open_connections() -> dict[ClientState, Callable[[], None] | None]:
    """Return the open connections of this process, each with its ``close``, or None on asyncio."""
    clients = _open_clients.copy().items()
    return {state: close for state, close in clients if not (state.closing or state.dropped)}


@contextmanager
def redirected_clients(settings: Settings, own_keys: Collection[str]) -> Iterator[None]:
    """Make all clients use the store of ``settings``, and close the new ones afterwards.

    A client keeps its hooks, and its settings except for the store and ``own_keys``.

    Raises:
        ConfigError: An older client cannot be redirected.
    """
    if _left_open or _has_other_clients():
        gc.collect()  # an unreachable client cannot be used
    if _has_other_clients():
        raise ConfigError(
            "an asyncio client or a Client(store) was opened before distjob_store, and uses another"
            " store; open it in a fixture that requests distjob_store"
        )
    keys = {*_STORE_KEYS, *own_keys}
    changes = {key: value for key, value in asdict(settings).items() if key in keys}
    _test_namespaces.add(settings.namespace)

    def redirect(named: Settings) -> Settings:
        if named.section == settings.section:  # the test may have varied its settings
            return named
        return replace(named, **changes)

    with ExitStack() as stack:
        _redirections.append(redirect)
        stack.callback(_redirections.remove, redirect)
        for client in {*_open_blocking_clients(), *_left_open}:
            # The settings of an earlier test must not affect this one.
            is_from_test = client._settings.namespace in _test_namespaces
            named = settings if is_from_test else client._settings
            stack.enter_context(_redirected(client, named))
        older = _open_blocking_clients()
        try:
            yield
        finally:
            for client in _open_blocking_clients() - older:
                _left_open.add(client)
                stack.callback(client.close)


def _open_blocking_clients() -> set[Client]:
    return {client for client in _connected if not client._router._closed}


def _has_other_clients() -> bool:
    """Return whether a client is open that does not come from the blocking `connect`."""
    known = {shard.state for client in _connected for shard in client._router.opened()}
    return not open_connections().keys() <= known


@contextmanager
def _redirected(client: Client, settings: Settings) -> Iterator[None]:
    own = client._routers, client._limits
    with connect(settings, hooks=client._router.first.runner.hooks) as substitute:
        client._routers, client._limits = substitute._routers, substitute._limits
        try:
            yield
        finally:
            client._routers, client._limits = own
