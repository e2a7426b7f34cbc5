"""A ``session.ttl`` below the store's minimum, which 0.1.0 let the store round up."""

from __future__ import annotations

from distjob._compat import warn_deprecated


def raise_ttl(backend: str, ttl: float, shortest: float) -> float:
    """Warn, and return the TTL to use instead of ``ttl``. All durations are in seconds."""
    warn_deprecated(
        f"session.ttl {ttl:g} on {backend}",
        f"set it to at least {shortest:g}, the store's minimum, which is used instead",
    )
    return shortest
