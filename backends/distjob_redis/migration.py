"""Migration of a namespace from layout 1 (distjob 0.1.0): rewrite the key ``format``.

Records and the version counter have the same keys in both layouts, so the migration is one write.
In a cluster, 0.1.0 chose a VM's shard by CRC-32. A migrated namespace keeps that placement, and
says so in its format.

0.1.0 is then refused at connect, but a controller that is already connected can still open a
session. It cannot hold a job together with a newer controller: both compare and set the same key,
0.1.0 refuses newer records, and newer releases respect its records and sessions.
"""

from __future__ import annotations

import math

from distjob.backend.migration import PendingMigration
from distjob_redis.client.server import Router, raise_on_fault
from distjob_redis.layout import FORMAT, Layout, ttl_of

CRC32_PLACEMENT = b" placement=crc32"
"""The suffix of the format of a migrated namespace that has several shards."""
_SCAN_COUNT = 1000


def migrated_format(stored: bytes | None) -> bytes | None:
    """Return the format that replaces ``stored``, or None if ``stored`` is not of layout 1."""
    number, space, options = (stored or b"").partition(b" ")
    if number != b"1":
        return None
    sharded = options and not options.startswith(b"shards=1 ")
    return b"%d%b%b%b" % (FORMAT, space, options, CRC32_PLACEMENT if sharded else b"")


async def find_pending(router: Router, namespace: str) -> PendingMigration | None:
    """Return what has to be migrated, without changing anything. Raises `Fault`."""
    root = Layout(namespace)
    new_format = migrated_format(await router.execute("GET", root.format))
    if new_format is None:
        return None
    prefix = root.prefix
    if new_format.endswith(CRC32_PLACEMENT):
        prefix = prefix.removesuffix(b"}:") + b":*}:"
    sessions = await _scan(router, prefix + b"session:*")
    values = (
        raise_on_fault(await router.exchange([("GET", key) for key in sessions]))
        if sessions
        else []
    )
    # Newer sessions store their TTL. They exist if another client has just migrated.
    owners = {value for value in values if value and ttl_of(value) == math.inf}
    records = len(await _scan(router, prefix + b"vm:*"))
    names = tuple(owner.decode(errors="replace") for owner in owners)
    return PendingMigration(f"Redis at {router.name}", records, names)


async def migrate(router: Router, namespace: str) -> None:
    """Migrate the namespace, unless another client has done so.

    Raises:
        Fault: A controller of 0.1.0 has a session, or a server cannot be reached.
    """
    key = Layout(namespace).format
    new_format = migrated_format(await router.execute("GET", key))
    if new_format and (pending := await find_pending(router, namespace)):
        pending.check()
        # Concurrent migrations write the same value, so no comparison is needed.
        await router.execute("SET", key, new_format, "XX", is_write=True)


async def _scan(router: Router, pattern: bytes) -> set[bytes]:
    """Return the keys that match ``pattern`` on all primaries."""
    keys: set[bytes] = set()
    for server in await router.servers():
        cursor = None
        while cursor != b"0":
            cursor, page = await server.execute(
                "SCAN", cursor or 0, "MATCH", pattern, "COUNT", _SCAN_COUNT
            )
            keys.update(page)
    return keys
