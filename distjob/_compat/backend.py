"""Backends of 0.1.0, which declare ``connect`` and ``connect_async`` instead of ``source``.

The stores of such backends may lack the newer methods ``append`` and ``settle``; the adapters in
store.py add them. ``examine`` is the backend's function for the checks of ``distjob doctor``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from distjob._compat import warn_deprecated
from distjob._compat.store import AsyncStoreAdapter, StoreAdapter
from distjob.errors import ConfigError
from distjob.store import AsyncStore, Store

T = TypeVar("T")


def adapt_examine(examine: Callable[[Any], T] | None) -> Callable[[Any], T] | None:
    """Warn, and return an ``examine`` that receives the backend's own store, not the adapter."""
    warn_deprecated(
        "Backend(connect=, connect_async=)", "pass source=, see distjob.backend.connection"
    )
    return (lambda store: examine(_unwrap(store))) if examine else examine


def _unwrap(store: Any) -> Any:
    return store.wrapped if isinstance(store, StoreAdapter) else store


def complete_store(store: Any) -> Store:
    """Return ``store``, in an adapter if it has no ``settle``."""
    complete: Store = store if hasattr(store, "settle") else StoreAdapter(store)
    return complete


async def connect_async(
    name: str,
    connect: Callable[[Any, str, float], Any] | None,
    section: Any,
    namespace: str,
    ttl: float,
) -> AsyncStore:
    """Open the asyncio store of the backend ``name`` with ``connect``, its ``connect_async``.

    Raises:
        ConfigError: The backend has no ``connect_async``.
    """
    if connect is None:
        raise ConfigError(f"backend {name!r} does not support asyncio: use distjob.connect")
    store = await connect(section, namespace, ttl)
    complete: AsyncStore = store if hasattr(store, "settle") else AsyncStoreAdapter(store)
    return complete
