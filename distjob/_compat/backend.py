"""Backends of 0.1.0, which declare ``connect`` and ``connect_async`` instead of ``source``.

The stores of such backends may lack the newer methods ``append`` and ``settle``; the adapters in
store.py add them. ``examine`` is the backend's function for the checks of ``distjob doctor``.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import force_setattr

from distjob._compat import warn_deprecated
from distjob._compat.store import AsyncStoreAdapter, StoreAdapter
from distjob.backend import Backend
from distjob.errors import ConfigError
from distjob.store import AsyncStore, Store


def adapt_backend(backend: Backend) -> None:
    """Warn, and make ``backend.examine`` receive the backend's own store, not the adapter."""
    warn_deprecated(
        "Backend(connect=, connect_async=)", "pass source=, see distjob.backend.connection"
    )
    if examine := backend.examine:
        force_setattr(backend, "examine", lambda store: examine(_unwrap(store)))


def _unwrap(store: Any) -> Any:
    return store.wrapped if isinstance(store, StoreAdapter) else store


def complete_store(store: Any) -> Store:
    """Return ``store``, in an adapter if it has no ``settle``."""
    complete: Store = store if hasattr(store, "settle") else StoreAdapter(store)
    return complete


async def connect_async(
    name: str, backend: Backend, section: Any, namespace: str, ttl: float
) -> AsyncStore:
    """Open the asyncio store of the backend called ``name``.

    Raises:
        ConfigError: The backend has no ``connect_async``.
    """
    if backend.connect_async is None:
        raise ConfigError(f"backend {name!r} does not support asyncio: use distjob.connect")
    store = await backend.connect_async(section, namespace, ttl)
    complete: AsyncStore = store if hasattr(store, "settle") else AsyncStoreAdapter(store)
    return complete
