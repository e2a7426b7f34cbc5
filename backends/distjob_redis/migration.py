"""Changes of a namespace's layout, which rewrite the key ``format`` with stage.lua.

**Layout 1** has the same keys as layout 2, so its migration is one write, at connect. In a cluster,
it chooses a VM's shard (its hash slot) by CRC-32. A migrated namespace keeps that *sharding*, so
that no record has to move, and says so in its format.

Data of layout 1 can lack the key ``format``, after a restart of an empty server. Only the values
then show the layout: its records have format 1.

**Layouts 2, 3 and 4** are the stages of `distjob.ranges`. The shard's version counter shows the
stage too: it begins with one "v" for each step. One script writes both keys, and a commit keeps the
prefix.

If the format or the counter is lost, the next client that connects, opens a session or reads the
stage restores the stage from the other key. A fail-over can undo a step of the stage and yet keep
the sessions. A session that has seen the higher stage can then neither commit to a range nor renew.
"""

from __future__ import annotations

import math
import zlib

from distjob.backend.connection import StoreError
from distjob.ranges import Stage
from distjob_redis.client.cluster import ClusterRouter
from distjob_redis.client.server import Command, Router, Server, raise_on_fault
from distjob_redis.layout import FORMATS, Layout, ttl_of
from distjob_redis.settings import MAX_SHARDS

CRC32_SHARDING = b" placement=crc32"
"""The suffix of the format of a migrated namespace that has several shards."""
_SCAN_COUNT = 1000
_RECORD, _OLD_RECORD = b"distjob/", b"distjob/1 "
"""The start of any record, and of a record of layout 1."""


def migrated_format(stored: bytes | None) -> bytes | None:
    """Return the format that replaces ``stored``, or None if ``stored`` is not of layout 1."""
    number, space, options = (stored or b"").partition(b" ")
    if number != b"1":
        return None
    sharded = options and not options.startswith(b"shards=1 ")
    sharding = CRC32_SHARDING if sharded else b""
    return format_at(Stage.RESERVED_NAMES, number + space + options + sharding)


def format_at(stage: Stage, stored: bytes) -> bytes:
    """Return the format ``stored`` with the layout number of ``stage``."""
    return b"%d%b%b" % (FORMATS[stage], *stored.partition(b" ")[1:])


def stage_of(stored: bytes) -> Stage:
    """Return the stage of a format. One with another number counts as the lowest stage."""
    return next(
        (stage for stage in Stage if format_at(stage, stored) == stored), Stage.RESERVED_NAMES
    )


async def has_lost_old_format(
    router: Router, namespace: str, shards: int, down: dict[Server, StoreError]
) -> bool:
    """Return whether the namespace has no format, but has data of layout 1 only.

    ``shards`` is this client's setting. ``down`` holds cluster nodes that are not waited for.

    Raises:
        StoreError: The data does not show in which shard a VM belongs, or a server cannot be
            reached.
    """
    root = Layout(namespace)
    numbers = range(MAX_SHARDS) if isinstance(router, ClusterRouter) else ()
    layouts = [root, *(Layout(namespace, number) for number in numbers)]
    reads: list[Command] = [
        ("GET", key) for layout in layouts for key in (layout.format, layout.version)
    ]
    replies = await (
        router.scatter(reads, down) if isinstance(router, ClusterRouter) else router.exchange(reads)
    )
    present = [isinstance(reply, bytes) for reply in replies]
    # Every commit writes a version. Without one, a new namespace is spared a scan of the database.
    if any(present[::2]) or not any(present[1::2]):
        return False

    own_prefixes = [layout.prefix for layout in (layouts[1 : shards + 1] if shards > 1 else [root])]
    keys = list(await _scan(router, root.prefix.removesuffix(b"}:") + b"[:}]*"))
    values = raise_on_fault(await router.exchange([("GET", key) for key in keys])) if keys else []
    has_old = has_newer = misplaced = False
    for key, value in zip(keys, values, strict=True):
        tag, brace, rest = key.partition(b"}:")
        kind, _, name = rest.partition(b":")
        record = (value or b"").partition(b":")[2]
        if kind == b"vm" and record.startswith(_OLD_RECORD):
            has_old = True
            misplaced |= tag + brace != own_prefixes[zlib.crc32(name) % shards]
        elif kind == b"vm":
            has_newer |= record.startswith(_RECORD)
        elif kind == b"session":  # in layout 1, a session stores no TTL
            has_newer |= ttl_of(value) < math.inf

    if misplaced:
        problem = "with another number of shards"
        advice = "set redis.cluster.shards to the value that 0.1.0 used"
    elif has_old and has_newer and shards > 1:
        problem = "and of a later release, which may assign a VM to different shards"
        advice = "stop all controllers, check that no job is running, and use a new namespace"
    else:
        return has_old and not has_newer
    if await router.execute("GET", root.format) is not None:
        return False  # another client has migrated during the scan, and wrote the newer data
    text = f"this namespace has lost its format key, and holds data of distjob 0.1.0 {problem}"
    raise StoreError(f"Redis at {router.name}: {text}", advice, permanent=True)


async def count_pending(router: Router, namespace: str, shards: int) -> int | None:
    """Return the number of records if the namespace has layout 1. Raises `StoreError`.

    ``shards`` is this client's setting. It is used only if the namespace has lost its format.
    """
    root = Layout(namespace)
    lost = await has_lost_old_format(router, namespace, shards, {})
    new_format = migrated_format(await router.execute("GET", root.format))
    if not (new_format or lost):
        return None
    sharded = new_format.endswith(CRC32_SHARDING) if new_format else shards > 1
    prefix = root.prefix.removesuffix(b"}:") + b":*}:" if sharded else root.prefix
    return len(await _scan(router, prefix + b"vm:*"))


async def migrate(router: Router, namespace: str) -> None:
    """Migrate the namespace, unless another client has done so. Raises `StoreError`."""
    root = Layout(namespace)
    if new_format := migrated_format(await router.execute("GET", root.format)):
        await router.execute(*root.write_format(new_format, replace=True), is_write=True)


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
