"""The ``memory`` backend, for testing programs that use distjob without a server or a file.

Clients in one process share jobs if they use the same store name and namespace. Waiting, wake-ups
and lost leases behave as on a real store. All data is lost when the process exits.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Annotated

import msgspec

from distjob.backend import Backend
from distjob.backend.connection import StoreConnection
from distjob.backend.runtime import Runtime
from distjob.backend.sections import InvalidSetting, url_parts
from distjob.errors import BadRequest
from distjob.testing.memory import MemoryServer, MemoryStoreConnection

_SERVERS: dict[tuple[str, str], MemoryServer] = {}
_OUTAGES: list[str] = []
"""The store name of each `outage` block that is running."""


@contextmanager
def outage(name: str = "default") -> Iterator[None]:
    """Make a memory store unreachable inside a ``with`` block, for all clients and namespaces.

    The store keeps its data. Sessions expire as usual, so a long outage loses the leases.

    Args:
        name: The store's name, as in ``memory://name``.

    Raises:
        BadRequest: By the end of the block, no client has tried to connect to such a store.
    """
    _OUTAGES.append(name)
    try:
        yield
    finally:
        _OUTAGES.remove(name)
        if name not in [known for known, _ in list(_SERVERS)]:
            raise BadRequest(f"no memory store is named {name!r}; for memory://test, pass 'test'")


class MemorySettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The ``memory`` section of the settings, which selects a store in this process."""

    name: Annotated[
        str,
        msgspec.Meta(
            min_length=1,
            max_length=255,
            description="Clients that name the same store share jobs: give each test its own.",
        ),
    ] = "default"

    def _for_forked_child(self) -> None:
        """Return None: a child has a copy of the store, and would exclude no other process."""


async def _open_connection(
    settings: MemorySettings,
    namespace: str,
    ttl: float,  # noqa: ARG001  each session gets its TTL when it is opened
    runtime: Runtime,
    shard: int,  # noqa: ARG001  this backend has only one shard
) -> StoreConnection:
    """Connect to the `MemoryServer` for this name and namespace, creating it on first use."""
    new = MemoryServer(is_down=lambda: settings.name in _OUTAGES)
    server = _SERVERS.setdefault((settings.name, namespace), new)
    return MemoryStoreConnection(server, runtime)


def _section_from_url(url: str) -> Mapping[str, str]:
    """Convert a ``memory://name`` URL to a settings section."""
    url_format = "memory://name"
    parts = url_parts(url, url_format)
    if len(parts.hosts) > 1 or parts.login or parts.path:
        raise InvalidSetting("", f"must be {url_format}")
    return dict(zip(("name",), parts.hosts, strict=False))


backend = Backend(
    settings=MemorySettings, source=_open_connection, urls={"memory": _section_from_url}
)
