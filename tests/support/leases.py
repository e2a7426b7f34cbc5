"""Keep references to leases, because a garbage-collected lease ends its job. Crash clients."""

from __future__ import annotations

from functools import partial
from typing import Any, TypeVar

from distjob.testing import crash
from distjob.testing.sync_adapter import ProxyClient

T = TypeVar("T")

_kept: list[object] = []


def keep(lease: T) -> T:
    """Protect ``lease`` from garbage collection until the process exits, and return it."""
    _kept.append(lease)
    return lease


def crash_client(client: Any, *, expire: bool = True) -> None:
    """Call `crash` on a client of the ``clients`` fixture, which may wrap an asyncio client."""
    if isinstance(client, ProxyClient):
        client.apply(partial(crash, expire=expire))
    else:
        crash(client, expire=expire)
