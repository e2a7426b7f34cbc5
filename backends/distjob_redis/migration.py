"""Changes of a namespace's layout, which rewrite the key ``format`` with stage.lua.

**From layout 1 (distjob 0.1.0) to 2, at connect.**
Records and the version counter have the same keys in both layouts, so the migration is one write.
In a cluster, 0.1.0 chose a VM's shard (its hash slot) by CRC-32. A migrated namespace keeps that
*sharding*, so that no record has to move, and says so in its format.

0.1.0 is then refused at connect, but a controller that is already connected can still open a
session. It cannot hold a job together with a newer controller: both compare and set the same key,
0.1.0 refuses newer records, and newer releases respect its records and sessions.

0.1.0 writes its format only at connect, so a server that restarts empty can leave 0.1.0's data
without that key. 0.2.0 uses the same keys, so only the values show which release wrote them.

**From layout 2 to 3 and 4, the stages of `distjob.ranges`.**
The new number refuses older releases at connect, but a connected one never compares it again. So
the script that writes a number above 2 also puts a "v" before the shard's version counter, one for
each step. The commit script of every older release reads that counter before its first write, and
fails if it is not a number. Both scripts are atomic, so a commit of an older release either
precedes the new stage or fails, whenever its session was opened. Our own scripts keep the prefix.

The search for older sessions therefore only protects their jobs, which they could no longer end.
If it misses a session that opens just then, that session keeps its jobs until it ends.

If the format or the counter is lost, the next client that connects, opens a session or reads the
stage restores the stage from the other key. A fail-over can undo a step of the stage and yet keep
the sessions. A session that has seen the higher stage can then neither commit to a range nor renew.
"""

from __future__ import annotations

import math
import re
import zlib

from distjob.backend.connection import StoreError
from distjob.backend.migration import PendingMigration, must_move
from distjob.ranges import Stage
from distjob_redis.client.cluster import ClusterRouter
from distjob_redis.client.server import Command, Router, Server, raise_on_fault
from distjob_redis.layout import FORMATS, SECRET_PREFIX, Layout, ttl_of
from distjob_redis.settings import MAX_SHARDS

CRC32_SHARDING = b" placement=crc32"
"""The suffix of the format of a migrated namespace that has several shards."""
_SCAN_COUNT = 1000
_RECORD, _OLD_RECORD = b"distjob/", b"distjob/1 "
"""How the records of all releases begin, and how those of 0.1.0 do."""
_SESSION = re.compile(r"\d+:(\w*):\d+:(.*)", re.DOTALL)
"""The secret and the owner of a session. A session of 0.1.0 has only the owner."""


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


async def older_controllers(router: Router, layout: Layout) -> set[str]:
    """Return the owners of the shard's sessions that releases before 0.4.0 have opened."""
    return await _older_owners(router, layout.prefix)


async def shards_need_migration(router: Router, layout: Layout) -> bool:
    """Return whether any of several shards has a value to move, or a session of an older release.

    Raising the stage of one shard makes those releases refuse the whole namespace.
    """
    name, colon, _ = layout.prefix.removeprefix(b"distjob:").removesuffix(b"}:").partition(b":")
    if not colon:  # the only shard; a namespace's own colons are quoted
        return False
    prefix = b"distjob:%b:*}:" % name
    keys = (key.partition(b"}:vm:")[2] for key in await _scan(router, prefix + b"vm:*"))
    if any(must_move(key.decode(errors="replace")) for key in keys):
        return True
    return bool(await _older_owners(router, prefix))


async def _older_owners(router: Router, prefix: bytes) -> set[str]:
    owners = set()
    for value in await _session_values(router, prefix):
        text = value.decode(errors="replace")
        secret, owner = match.groups() if (match := _SESSION.fullmatch(text)) else ("", text)
        # Every release tests its commands at connect with a session whose secret is "0".
        if not secret.startswith(SECRET_PREFIX) and secret != "0":  # noqa: S105
            owners.add(owner)
    return owners


async def _session_values(router: Router, prefix: bytes) -> list[bytes]:
    """Return the values of the sessions of all shards that match ``prefix``."""
    reads = [("GET", key) for key in await _scan(router, prefix + b"session:*")]
    return [*filter(None, raise_on_fault(await router.exchange(reads)))] if reads else []


async def has_lost_old_format(
    router: Router, namespace: str, shards: int, down: dict[Server, StoreError]
) -> bool:
    """Return whether the namespace has no format, but records or sessions of 0.1.0 only.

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
        if kind == b"session" and value is not None:  # a session of 0.1.0 stores no TTL
            is_old, expected = ttl_of(value) == math.inf, own_prefixes
        elif kind == b"vm" and record.startswith(_RECORD):
            is_old = record.startswith(_OLD_RECORD)
            expected = [own_prefixes[zlib.crc32(name) % shards]]
        else:
            continue
        has_old |= is_old
        has_newer |= not is_old
        misplaced |= is_old and tag + brace not in expected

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


async def find_pending(router: Router, namespace: str, shards: int) -> PendingMigration | None:
    """Return what has to be migrated, without changing anything. Raises `StoreError`.

    ``shards`` is this client's setting. It is used only if the namespace has lost its format.
    """
    lost = await has_lost_old_format(router, namespace, shards, {})
    new_format = migrated_format(await router.execute("GET", Layout(namespace).format))
    if new_format:
        return await _inspect(router, namespace, sharded=new_format.endswith(CRC32_SHARDING))
    return await _inspect(router, namespace, sharded=shards > 1) if lost else None


async def _inspect(router: Router, namespace: str, *, sharded: bool) -> PendingMigration:
    """Count the records, and find the sessions of 0.1.0. Raises `StoreError`."""
    prefix = Layout(namespace).prefix
    if sharded:
        prefix = prefix.removesuffix(b"}:") + b":*}:"
    values = await _session_values(router, prefix)
    # Newer sessions store their TTL. They exist if another client has just migrated.
    owners = {value for value in values if ttl_of(value) == math.inf}
    records = len(await _scan(router, prefix + b"vm:*"))
    names = tuple(owner.decode(errors="replace") for owner in owners)
    return PendingMigration(f"Redis at {router.name}", records, names)


async def migrate(router: Router, namespace: str) -> None:
    """Migrate the namespace, unless another client has done so.

    Raises:
        StoreError: A controller of 0.1.0 has a session, or a server cannot be reached.
    """
    root = Layout(namespace)
    new_format = migrated_format(await router.execute("GET", root.format))
    if new_format:
        pending = await _inspect(router, namespace, sharded=new_format.endswith(CRC32_SHARDING))
        pending.check()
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
