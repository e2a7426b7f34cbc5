"""Connecting: what all controllers of a namespace need and agree on, made, read and rehearsed.

Everything that can be wrong is found out here, as a mistake in the settings, rather than with a
job held.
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
from distjob_zookeeper.client.requests import Refused, children, data, exists, multi, sync
from distjob_zookeeper.layout import FORMAT, LAYOUT_1, PACKET, Layout, agreement

_MEMBERS = "/zookeeper/config"
"""Where a member of an ensemble names them all."""
TRIES = 3
"""So often a large request is cut off before it is taken for too large."""


async def prepare(connection: Connection, layout: Layout, identity: Identity, name: str) -> float:
    """Make what nodes are missing, and find out that we may do all that we will have to.

    ``name``: of nodes that nobody else makes. Returns the leader's time, in seconds since 1970.
    Raises `Fault`.
    """
    try:
        await identify(connection, layout, identity)
        await _make(connection, layout)
        told, *rehearsed = await connection.ask(
            data(layout.format),
            children(layout.vms),
            sync(layout.root),
            multi(partial(_rehearse, layout, name)),
            change=True,
        )
    except Fault as fault:
        if (why := connection.why()).unfit:  # the login was refused, which kazoo tells late
            raise why from fault
        raise
    if any(isinstance(answer, NoNodeError | Refused) for answer in (told, *rehearsed)):
        raise Fault(f"{connection.where}: somebody deletes the nodes in {layout.root}")
    agree(connection, layout, told)
    return next(float(one.last_modified) for one in rehearsed[-1] if isinstance(one, ZnodeStat))


async def identify(
    connection: Connection, layout: Layout, identity: Identity, *, urgent: bool = False
) -> None:
    """Check the namespace's identity, after writing it if that is allowed. Raises `Fault`."""
    read = data(layout.identity)
    _, found = await connection.ask(sync(layout.root), read, urgent=urgent)
    if proposal := identity.proposal().encode():
        if isinstance(found, NoNodeError):
            await _make(connection, layout)
            create = multi(lambda steps: steps.create(layout.identity, proposal))
            _, found = await connection.ask(create, read, change=True)
        if identity.overwrites:
            replace = multi(lambda steps: steps.set_data(layout.identity, proposal))
            _, found = await connection.ask(replace, read, change=True)
    check_identity(connection, identity, found)


def check_identity(connection: Connection, identity: Identity, found: Any) -> None:
    """Check the answer to a read of the identity. Raises `Fault`."""
    identity.check(None if isinstance(found, NoNodeError) else found[0], connection.where)


def agree(connection: Connection, layout: Layout, told: Any) -> None:
    """Keep what ``format`` was ``told`` to hold. Raises `Fault` where that is nothing for us."""
    if isinstance(told, NoNodeError):
        raise Fault(f"{connection.where}: somebody deletes {layout.format}")
    found = told[0] or b""
    if found == LAYOUT_1:
        raise OldLayout(connection.where)
    if not layout.agreed(found):
        msg = (
            f"{connection.where}: this namespace is kept in format "
            f"{found[:40].decode(errors='replace')}, this distjob reads format {FORMAT}"
        )
        raise Fault(msg, "run the same version on every controller", unfit=True)


async def rise(connection: Connection, layout: Layout, known: int) -> None:
    """Have versions go on above ``known``, and end all sessions, unless somebody has.

    Else tokens would repeat, and a guard take the old holder for the new one. Raises `Fault`.
    """
    found = await connection.ask(data(layout.format), children(layout.sessions))
    if not any(isinstance(answer, NoNodeError) for answer in found):
        told, sessions = found
        agree(connection, layout, told)
        if layout.base > known:
            return
        raising = multi(partial(_raise, layout, known, told[1].version, sessions))
        (raised,) = await connection.ask(raising, change=True)
        if not isinstance(raised, Refused):
            return
    msg = f"{connection.where}: a backup was restored, and all sessions have to end, but some begin"
    raise Fault(msg, "try again")


async def compare(connection: Connection, layout: Layout) -> None:
    """Refuse servers that are no ensemble, by the creation of ``format`` on each. Raises `Fault`.

    kazoo goes to any of those that are named: clients of different ones would all be granted the
    same job. A member of an ensemble names the others; then nobody else is asked.
    """
    hosts = connection.client.hosts
    if len(hosts) == 1:
        return
    with suppress(Fault):  # we may not read it
        (told,) = await connection.ask(data(_MEMBERS))
        if not isinstance(told, NoNodeError) and b"server." in told[0]:
            return
    (ours,) = await connection.ask(exists(layout.format))
    for host, port in hosts:
        with suppress(Fault):  # it is down, perhaps for a long time
            found = await connection.ask_one(host, port, exists(layout.format))
            if not found or not ours or (found.czxid, found.ctime) != (ours.czxid, ours.ctime):
                break
    else:
        return
    msg = f"{connection.where}: these servers are no ensemble: {host}:{port} has jobs of its own"
    raise Fault(msg, "make them one (server.1=..., server.2=...), or name one", unfit=True)


async def try_size(connection: Connection) -> None:
    """Find out that as much as a commit may need is taken at once. Raises `Fault`.

    A server cuts off who sends more than its jute.maxbuffer, each time: a connection may also be
    lost by chance just then. This asks for a node that nobody has.
    """
    for _ in range(TRIES):
        try:
            await connection.ask(exists("/" + "x" * PACKET))
        except Fault as fault:
            cut = fault
            await connection.until_connected()
            await connection.ask(exists("/"))  # else it is another matter
        else:
            return
    msg = (
        f"{connection.where}: a request of {PACKET} bytes is not taken: jobs of a VM in whose "
        "line many wait could not begin, nor end"
    )
    advice = "set the servers' jute.maxbuffer to 1048575, its default, or more"
    raise Fault(msg, advice, unfit=True) from cut


async def _make(connection: Connection, layout: Layout) -> None:
    parts = layout.root.split("/")[1:]
    above = ["/" + "/".join(parts[: n + 1]) for n in range(len(parts))]
    folders = (layout.vms, layout.sessions, layout.beats, layout.wakes)
    paths = [*above, *folders, layout.format]
    found = await connection.ask(*map(exists, paths))
    missing = [path for path, stat in zip(paths, found, strict=True) if stat is None]
    if missing:
        creating = [multi(partial(_create, layout, path)) for path in missing]
        await connection.ask(*creating, change=True)


def _rehearse(layout: Layout, name: str, steps: Any) -> None:
    """Make, change and delete all that we ever will, in one step."""
    vm = f"{layout.vms}/~{name}"  # `layout.encoded` makes no such name
    for node in (vm, f"{vm}/life"):
        steps.create(node)
    steps.set_data(vm, b"", 0)
    steps.check(vm, 1)
    for node in (f"{vm}/life", vm):
        steps.delete(node)
    for folder in (layout.sessions, layout.beats, layout.wakes):
        steps.create(f"{folder}/~{name}", ephemeral=True)
        steps.set_data(f"{folder}/~{name}", b"")
        steps.delete(f"{folder}/~{name}")


def _raise(layout: Layout, known: int, version: int, sessions: list[str], steps: Any) -> None:
    """Only an empty folder can be deleted: no session is left that is none of ``sessions``."""
    for session in sessions:
        steps.delete(f"{layout.sessions}/{session}")
    steps.delete(layout.sessions)
    steps.create(layout.sessions)
    steps.set_data(layout.format, agreement(_now(), known), version)


def _now() -> int:
    return round(wall() * 1e6)


def _create(layout: Layout, path: str, steps: Any) -> None:
    steps.create(path, agreement(_now()) if path == layout.format else b"")
