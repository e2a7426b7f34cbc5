"""Migration of a namespace from layout 1, at connect.

In layout 1 a VM's node holds "=<value>", or nothing if the VM is idle, and has no children. The
namespace also has the node ``epoch``. The migration has three steps, which use multis (ZooKeeper's
transactions), and any client can resume it:

1. One multi writes the new format, deletes ``epoch`` and creates the node ``migrating``.
2. One multi for each VM rewrites its node, or deletes it if it is empty.
3. ``migrating`` is deleted.

A namespace that has ``epoch`` beside a later format can have nodes of both layouts, and is migrated
again. The result is at `Stage.RESERVED_NAMES`. `distjob_zookeeper.stages` has the later steps.
"""

from __future__ import annotations

import secrets
from functools import partial
from typing import Any, NamedTuple

from kazoo.exceptions import NoNodeError

from distjob._util.clock import wall
from distjob.backend.appending import appended
from distjob.backend.connection import StoreError
from distjob.backend.runtime import Runtime
from distjob.ranges import Stage
from distjob_zookeeper.client.connection import Connection
from distjob_zookeeper.client.factory import client_factory
from distjob_zookeeper.client.requests import barrier, exists, get_children, get_data, multi
from distjob_zookeeper.layout import LAYOUT_1, Layout, encode_record, format_data
from distjob_zookeeper.settings import ZookeeperSettings

_BATCH = 50
_MAX_ROUNDS = 20
_SESSION_TIMEOUT = 10.0
"""Seconds, for the connection of `pending`, which creates no ephemeral nodes."""


class _State(NamedTuple):
    """The nodes that say how far the migration is. A stat is None if the node is missing."""

    old_format: Any
    """The stat of ``format`` if it names layout 1."""
    epoch: Any
    migrating: Any


async def migrate(connection: Connection, layout: Layout) -> None:
    """Migrate the namespace, or finish an interrupted migration. Raises `StoreError`."""
    for _ in range(_MAX_ROUNDS):
        state = await _read_state(connection, layout)
        if not any(state):
            return
        if state.old_format or state.epoch:
            await connection.request(multi(partial(_begin, layout, state)), change=True)
        else:
            await _convert_all(connection, layout)
            await connection.request(multi(lambda txn: txn.delete(_migrating(layout))), change=True)
    raise StoreError(
        f"{connection.where}: {layout.root} changes too often to migrate it", "try again"
    )


async def pending(settings: ZookeeperSettings, namespace: str, runtime: Runtime) -> int | None:
    """Return the number of records if the namespace has layout 1. Raises `StoreError`."""
    make_client, chroot = client_factory(settings, _SESSION_TIMEOUT)
    connection, layout = (
        Connection(make_client, runtime, settings.timeout),
        Layout(namespace, chroot),
    )
    try:
        await connection.start()
        if not any(await _read_state(connection, layout)):
            return None
        records = 0
        for paths in await _vm_batches(connection, layout):
            stats = await connection.request(*map(exists, paths))
            records += sum(1 for stat in stats if stat and stat.dataLength)
        return records
    finally:
        await connection.stop(end_session=True)


def _epoch(layout: Layout) -> str:
    return f"{layout.root}/epoch"


def _migrating(layout: Layout) -> str:
    return f"{layout.root}/migrating"


async def _read_state(connection: Connection, layout: Layout) -> _State:
    _, stored, epoch, migrating = await connection.request(
        barrier(layout.root),
        get_data(layout.format),
        exists(_epoch(layout)),
        exists(_migrating(layout)),
    )
    is_old = not isinstance(stored, NoNodeError) and stored[0] == LAYOUT_1
    return _State(stored[1] if is_old else None, epoch, migrating)


def _begin(layout: Layout, state: _State, transaction: Any) -> None:
    """Build step 1, which fails if another client has taken it since ``state`` was read."""
    if state.old_format:
        new_format = format_data(Stage.RESERVED_NAMES, round(wall() * 1e6))
        transaction.set_data(layout.format, new_format, state.old_format.version)
    if state.epoch:
        transaction.delete(_epoch(layout))
    if not state.migrating:
        transaction.create(_migrating(layout))


async def _vm_batches(connection: Connection, layout: Layout) -> list[list[str]]:
    """Return the paths of all VM nodes, in batches."""
    (names,) = await connection.request(get_children(layout.vms))
    paths = [] if isinstance(names, NoNodeError) else [f"{layout.vms}/{name}" for name in names]
    return [paths[start : start + _BATCH] for start in range(0, len(paths), _BATCH)]


async def _convert_all(connection: Connection, layout: Layout) -> None:
    """Convert all VM nodes of layout 1."""
    for paths in await _vm_batches(connection, layout):
        nodes = await connection.request(*map(get_data, paths))
        conversions = [
            multi(partial(_convert, path, node[0] or b"", node[1]))
            for path, node in zip(paths, nodes, strict=True)
            if not isinstance(node, NoNodeError) and (node[0] or b"=").startswith(b"=")
        ]
        if conversions:  # one fails if another client has converted its node
            await connection.request(*conversions, change=True)


def _convert(path: str, old_data: bytes, stat: Any, transaction: Any) -> None:
    """Build the multi that converts one VM's node.

    The node is deleted and recreated, not overwritten. Its data version could match that of a
    newer record by chance, but a newer record's node has a child and cannot be deleted.
    """
    transaction.delete(path, stat.version)
    if old_data:
        # Appending an empty log entry stores the old version inside the value. The record's fencing
        # tokens are derived from that version, so the conversion must not change it.
        child, value = secrets.token_hex(12), appended(old_data[1:], stat.mzxid, b"")
        transaction.create(path, encode_record(child, value))
        transaction.create(f"{path}/{child}")
