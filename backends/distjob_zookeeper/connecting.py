"""Connect-time checks, and the creation of the nodes that all controllers of a namespace share.

Problems with permissions, the format or the servers are found here and reported as configuration
errors, not later while a job is held.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

from kazoo.exceptions import NoNodeError
from kazoo.protocol.states import ZnodeStat

from distjob.backend.identity import Identity
from distjob.backend.migration import OldLayout
from distjob.backend.source import Fault
from distjob.clock import wall
from distjob_zookeeper.client.connection import Connection
from distjob_zookeeper.client.requests import (
    MultiFailure,
    exists,
    get_children,
    get_data,
    multi,
    sync,
)
from distjob_zookeeper.layout import FORMAT, LAYOUT_1, MAX_PACKET_BYTES, Layout, format_data

_ENSEMBLE_CONFIG = "/zookeeper/config"
"""The node in which each server of an ensemble lists all members."""
SIZE_CHECK_ATTEMPTS = 3
"""A large request counts as too large after it has failed this many times."""


async def prepare(connection: Connection, layout: Layout, identity: Identity, name: str) -> float:
    """Create the missing nodes, check the identity and format, and test the user's permissions.

    ``name`` must be unique to this client; it names the temporary nodes of the permission test.

    Returns:
        The leader's time, in seconds since the Unix epoch.

    Raises:
        Fault: A check failed, or ZooKeeper cannot be reached.
    """
    try:
        await ensure_identity(connection, layout, identity)
        await _create_missing_nodes(connection, layout)
        stored_node, *checks = await connection.request(
            get_data(layout.format),
            get_children(layout.vms),
            sync(layout.root),
            multi(partial(_build_permission_test, layout, name)),
            change=True,
        )
    except Fault as fault:
        # `unfit` marks a permanent error, which a retry cannot fix.
        if (cause := connection.connect_fault()).unfit:  # kazoo reports a rejected login late
            raise cause from fault
        raise
    if any(isinstance(result, NoNodeError | MultiFailure) for result in (stored_node, *checks)):
        raise Fault(f"{connection.where}: another client is deleting the nodes in {layout.root}")
    check_format(connection, layout, stored_node)
    return next(float(op.last_modified) for op in checks[-1] if isinstance(op, ZnodeStat))


async def ensure_identity(
    connection: Connection, layout: Layout, identity: Identity, *, urgent: bool = False
) -> None:
    """Check the namespace's identity, after writing it if that is allowed. Raises `Fault`."""
    read = get_data(layout.identity)
    _, fetched = await connection.request(sync(layout.root), read, urgent=urgent)
    if proposal := identity.proposal().encode():
        if isinstance(fetched, NoNodeError):
            await _create_missing_nodes(connection, layout)
            create = multi(lambda txn: txn.create(layout.identity, proposal))
            _, fetched = await connection.request(create, read, change=True)
        if identity.overwrites:
            replace = multi(lambda txn: txn.set_data(layout.identity, proposal))
            _, fetched = await connection.request(replace, read, change=True)
    check_identity(connection, identity, fetched)


def check_identity(connection: Connection, identity: Identity, fetched: Any) -> None:
    """Check the result of reading the identity node. Raises `Fault`."""
    identity.check(None if isinstance(fetched, NoNodeError) else fetched[0], connection.where)


def check_format(connection: Connection, layout: Layout, stored_node: Any) -> None:
    """Load the version base from the result of reading the format node.

    Raises:
        OldLayout: The namespace belongs to distjob 0.1.0.
        Fault: The node is missing, or its format is not supported.
    """
    if isinstance(stored_node, NoNodeError):
        raise Fault(f"{connection.where}: another client has deleted {layout.format}")
    stored = stored_node[0] or b""
    if stored == LAYOUT_1:
        raise OldLayout(connection.where)
    if not layout.load_format(stored):
        msg = (
            f"{connection.where}: the namespace is stored in format "
            f"{stored[:40].decode(errors='replace')}, but this version of distjob reads format "
            f"{FORMAT}"
        )
        raise Fault(msg, "run the same version on every controller", unfit=True)


async def rebase(connection: Connection, layout: Layout, known_version: int) -> None:
    """Raise the version base above ``known_version`` and end all sessions, after a restore.

    Otherwise fencing tokens would repeat, and a guard could accept the old holder of a job. Does
    nothing if another client has already raised the base. Raises `Fault`.
    """
    fetched = await connection.request(get_data(layout.format), get_children(layout.sessions))
    if not any(isinstance(result, NoNodeError) for result in fetched):
        stored_node, sessions = fetched
        check_format(connection, layout, stored_node)
        if layout.base > known_version:
            return
        rebase_multi = multi(
            partial(_build_rebase, layout, known_version, stored_node[1].version, sessions)
        )
        (outcome,) = await connection.request(rebase_multi, change=True)
        if not isinstance(outcome, MultiFailure):
            return
    msg = f"{connection.where}: cannot end all sessions after a restore while new ones are opened"
    raise Fault(msg, "try again")


async def check_same_ensemble(connection: Connection, layout: Layout) -> None:
    """Raise `Fault` if the configured servers are not one ensemble.

    kazoo connects to any of them, so clients of unrelated servers would all be granted the same
    job. If the current server lists the members of an ensemble, that is enough. Otherwise the
    creation zxid and time of the format node are compared on every server.
    """
    hosts = connection.client.hosts
    if len(hosts) == 1:
        return
    with suppress(Fault):  # the user may lack permission to read it
        (stored_node,) = await connection.request(get_data(_ENSEMBLE_CONFIG))
        if not isinstance(stored_node, NoNodeError) and b"server." in stored_node[0]:
            return
    (reference,) = await connection.request(exists(layout.format))
    for host, port in hosts:
        with suppress(Fault):  # skip a server that is down
            fetched = await connection.request_from(host, port, exists(layout.format))
            if (
                not fetched
                or not reference
                or (fetched.czxid, fetched.ctime) != (reference.czxid, reference.ctime)
            ):
                break
    else:
        return
    msg = f"{connection.where}: these servers are not one ensemble: {host}:{port} has separate data"
    advice = "join them (server.1=..., server.2=...), or list only one in zookeeper.hosts"
    raise Fault(msg, advice, unfit=True)


async def check_request_size(connection: Connection) -> None:
    """Raise `Fault` if the server rejects requests as large as the largest commit.

    A server drops the connection at every request above its jute.maxbuffer. The test is an
    existence check of a very long path. It is repeated, because a connection may also be lost by
    chance.
    """
    for _ in range(SIZE_CHECK_ATTEMPTS):
        try:
            await connection.request(exists("/" + "x" * MAX_PACKET_BYTES))
        except Fault as fault:
            last_fault = fault
            await connection.wait_connected()
            await connection.request(exists("/"))  # if this fails too, the size is not the cause
        else:
            return
    msg = (
        f"{connection.where}: the server rejects a request of {MAX_PACKET_BYTES} bytes, so jobs "
        "could not begin or end on a VM with a long queue"
    )
    advice = "set the servers' jute.maxbuffer to 1048575, its default, or more"
    raise Fault(msg, advice, unfit=True) from last_fault


async def _create_missing_nodes(connection: Connection, layout: Layout) -> None:
    """Create the namespace's nodes and their ancestors, where missing."""
    parts = layout.root.split("/")[1:]
    ancestors = ["/" + "/".join(parts[: n + 1]) for n in range(len(parts))]
    folders = (layout.vms, layout.sessions, layout.heartbeats, layout.wakes)
    paths = [*ancestors, *folders, layout.format]
    fetched = await connection.request(*map(exists, paths))
    missing = [path for path, stat in zip(paths, fetched, strict=True) if stat is None]
    if missing:
        creates = [multi(partial(_build_create, layout, path)) for path in missing]
        await connection.request(*creates, change=True)


def _build_permission_test(layout: Layout, name: str, txn: Any) -> None:
    """Build a multi that tries every kind of write that distjob needs and leaves nothing behind."""
    vm = f"{layout.vms}/~{name}"  # `layout.encode_name` never returns such a name
    for node in (vm, f"{vm}/life"):
        txn.create(node)
    txn.set_data(vm, b"", 0)
    txn.check(vm, 1)
    for node in (f"{vm}/life", vm):
        txn.delete(node)
    for folder in (layout.sessions, layout.heartbeats, layout.wakes):
        txn.create(f"{folder}/~{name}", ephemeral=True)
        txn.set_data(f"{folder}/~{name}", b"")
        txn.delete(f"{folder}/~{name}")


def _build_rebase(
    layout: Layout, known_version: int, version: int, sessions: list[str], txn: Any
) -> None:
    """Build a multi that deletes all sessions and writes a new version base.

    Deleting their parent fails unless it is empty, which detects a session that is not in
    ``sessions``.
    """
    for session in sessions:
        txn.delete(f"{layout.sessions}/{session}")
    txn.delete(layout.sessions)
    txn.create(layout.sessions)
    txn.set_data(layout.format, format_data(_now_microseconds(), known_version), version)


def _now_microseconds() -> int:
    return round(wall() * 1e6)


def _build_create(layout: Layout, path: str, txn: Any) -> None:
    txn.create(path, format_data(_now_microseconds()) if path == layout.format else b"")
