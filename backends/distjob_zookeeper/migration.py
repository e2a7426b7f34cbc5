"""Migration of a namespace from layout 1 (distjob 0.1.0).

In layout 1 a VM's node holds "=<value>", or nothing if the VM is idle, and has no children. Every
commit checks the node ``epoch``. The migration has three steps, which use multis (ZooKeeper's
transactions), and any client can resume it:

1. If 0.1.0 has no session, one multi writes the new format, deletes ``epoch`` and creates the node
   ``migrating``. While ``epoch`` is absent, 0.1.0 has no session that can commit.
2. One multi for each VM rewrites its node, or deletes it if it is empty.
3. ``migrating`` is deleted.

A controller of 0.1.0 that is already connected and opens a session finds ``epoch`` missing, checks
the format again and stops. But it recreates ``epoch`` first, so a second such controller gets a
session. That one cannot hold a job together with a newer controller: both use the same node for a
VM, and each refuses the other's data. The next client that connects after these controllers have
stopped finds ``epoch``, and repeats the migration.

The result is at `Stage.RESERVED_NAMES`. `distjob_zookeeper.stages` has the later steps, and says
why they lock out 0.2.0 and 0.3.0.
"""

from __future__ import annotations

import logging
import secrets
from functools import partial
from typing import Any, NamedTuple

from kazoo.exceptions import NoNodeError

from distjob._util.clock import wall
from distjob.backend.appending import appended
from distjob.backend.connection import StoreError
from distjob.backend.migration import PendingMigration, check_no_old_controllers
from distjob.backend.runtime import Runtime
from distjob.ranges import Stage
from distjob_zookeeper.client.connection import Connection
from distjob_zookeeper.client.factory import client_factory
from distjob_zookeeper.client.requests import (
    MultiFailure,
    barrier,
    exists,
    get_children,
    get_children_and_stat,
    get_data,
    multi,
)
from distjob_zookeeper.layout import (
    LAYOUT_1,
    Layout,
    check_no_new_child,
    encode_record,
    format_data,
)
from distjob_zookeeper.settings import ZookeeperSettings

log = logging.getLogger("distjob.zookeeper")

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
    """Migrate the namespace if it needs that, or finish a migration that another client began.

    Raises:
        StoreError: A controller of 0.1.0 has a session, or ZooKeeper cannot be reached.
    """
    for _ in range(_MAX_ROUNDS):
        state = await _read_state(connection, layout)
        if not any(state):
            return
        if state.old_format or state.epoch:
            owners, sessions_stat = await _old_owners(connection, layout)
            if owners and not (state.old_format or state.migrating):
                log.warning("%s: stop distjob 0.1.0 at %s", connection.where, ", ".join(owners))
                return
            check_no_old_controllers(connection.where, owners)
            if sessions_stat is None:  # the namespace is being deleted
                break
            begin = partial(_begin, layout, state, sessions_stat)
            await connection.request(multi(begin), change=True)
        elif await _convert_all(connection, layout):
            await connection.request(multi(partial(_finish, layout, state)), change=True)
    raise StoreError(
        f"{connection.where}: {layout.root} changes too often to migrate it", "try again"
    )


async def pending(
    settings: ZookeeperSettings, namespace: str, runtime: Runtime
) -> PendingMigration | None:
    """Return what has to be migrated, without changing anything. Raises `StoreError`."""
    make_client, chroot = client_factory(settings, _SESSION_TIMEOUT)
    connection, layout = (
        Connection(make_client, runtime, settings.timeout),
        Layout(namespace, chroot),
    )
    try:
        await connection.start()
        if not any(await _read_state(connection, layout)):
            return None
        owners, _ = await _old_owners(connection, layout)
        records = 0
        for paths in await _vm_batches(connection, layout):
            stats = await connection.request(*map(exists, paths))
            records += sum(1 for stat in stats if stat and stat.dataLength)
        return PendingMigration(connection.where, records, owners)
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


async def _old_owners(connection: Connection, layout: Layout) -> tuple[tuple[str, ...], Any]:
    """Return the owners of the sessions of 0.1.0, and the stat of the sessions' parent.

    Newer sessions have a heartbeat node, which is created and deleted together with them.
    """
    listing, heartbeats = await connection.request(
        get_children_and_stat(layout.sessions), get_children(layout.heartbeats)
    )
    if isinstance(listing, NoNodeError):
        return (), None
    sessions, stat = listing
    owners = set()
    for session in set(sessions).difference(
        () if isinstance(heartbeats, NoNodeError) else heartbeats
    ):
        (node,) = await connection.request(get_data(f"{layout.sessions}/{session}"))
        if not isinstance(node, NoNodeError):
            # 0.1.0 overwrites the owner's name to notify the session; the data version shows that.
            owner = (
                f"session {session}"
                if node[1].version
                else (node[0] or b"").decode("utf-8", "replace")
            )
            owners.add(owner)
    return tuple(owners), stat


def _begin(layout: Layout, state: _State, sessions_stat: Any, transaction: Any) -> None:
    """Build step 1, which fails if a session was created since the sessions were listed."""
    check_no_new_child(layout.sessions, sessions_stat, transaction)
    if state.old_format:
        new_format = format_data(Stage.RESERVED_NAMES, round(wall() * 1e6))
        transaction.set_data(layout.format, new_format, state.old_format.version)
    if state.epoch:
        transaction.delete(_epoch(layout))
    if state.migrating:  # a client that has already listed the VMs must not finish
        transaction.set_data(_migrating(layout), b"")
    else:
        transaction.create(_migrating(layout))


def _finish(layout: Layout, state: _State, transaction: Any) -> None:
    transaction.delete(_migrating(layout), state.migrating.version)


async def _vm_batches(connection: Connection, layout: Layout) -> list[list[str]]:
    """Return the paths of all VM nodes, in batches."""
    (names,) = await connection.request(get_children(layout.vms))
    paths = [] if isinstance(names, NoNodeError) else [f"{layout.vms}/{name}" for name in names]
    return [paths[start : start + _BATCH] for start in range(0, len(paths), _BATCH)]


async def _convert_all(connection: Connection, layout: Layout) -> bool:
    """Convert all VM nodes of layout 1. Return False if ``epoch`` has been recreated meanwhile."""
    for paths in await _vm_batches(connection, layout):
        nodes = await connection.request(*map(get_data, paths))
        conversions = [
            multi(partial(_convert, layout, path, node[0] or b"", node[1]))
            for path, node in zip(paths, nodes, strict=True)
            if not isinstance(node, NoNodeError) and (node[0] or b"=").startswith(b"=")
        ]
        results = await connection.request(*conversions, change=True) if conversions else []
        # Any other refusal means that another client has converted the node.
        if any(isinstance(result, MultiFailure) and result.op_index == 0 for result in results):
            return False
    return True


def _convert(layout: Layout, path: str, old_data: bytes, stat: Any, transaction: Any) -> None:
    """Build the multi that converts one VM's node.

    The node is deleted and recreated, not overwritten. Its data version could match that of a
    newer record by chance, but a newer record's node has a child and cannot be deleted.
    """
    transaction.create(_epoch(layout))  # fails if it exists
    transaction.delete(_epoch(layout))
    transaction.delete(path, stat.version)
    if old_data:
        # Appending an empty log entry stores the old version inside the value. The record's fencing
        # tokens are derived from that version, so the conversion must not change it.
        child, value = secrets.token_hex(12), appended(old_data[1:], stat.mzxid, b"")
        transaction.create(path, encode_record(child, value))
        transaction.create(f"{path}/{child}")
