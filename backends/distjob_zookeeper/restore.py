"""Keeps versions rising after a backup was restored while no controller ran.

Such a restore leaves no trace: the zxids simply continue from the backup. So a client that opens
the only session of a namespace first raises the base until versions equal its wall clock in
microseconds. They are then above all forgotten versions, unless those were ahead of that clock.

Each session computes versions with the base that it read when it opened. The base may therefore
change only while there is no session, and the sessions inside a backup have to end first.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any

from kazoo.exceptions import NoNodeError

from distjob.backend.source import Fault
from distjob.clock import wall
from distjob_zookeeper.client.connection import Connection
from distjob_zookeeper.client.requests import Refused, children, data, exists, multi
from distjob_zookeeper.connecting import agree
from distjob_zookeeper.guarantees import needed
from distjob_zookeeper.layout import Layout, agreement, decoded, ttl_of

if TYPE_CHECKING:
    from distjob_zookeeper.expiry import Witness

log = logging.getLogger("distjob.zookeeper")

_TRIES = 10
_BATCH = 16
"""Beats that are read at a time. The first recent one ends the search."""
_POLL = 1.0
"""Seconds between two checks of the sessions that a backup may have brought back."""


async def catch_up(connection: Connection, layout: Layout) -> None:
    """Raise the base to the wall clock if the namespace has no session. Raises `Fault`."""
    first = None
    for _ in range(_TRIES):
        told, folder = await connection.ask(data(layout.format), exists(layout.sessions))
        if isinstance(told, NoNodeError) or folder is None or folder.numChildren:
            return
        agree(connection, layout, told)
        first = first or told
        base = round(wall() * 1e6) - connection.client.last_zxid
        if base <= layout.base or told[0] != first[0]:  # or another client has just raised it
            return
        raising = multi(partial(_raise_base, layout, base, told[1].version, folder.cversion))
        (results,) = await connection.ask(raising, change=True)
        if not isinstance(results, Refused):
            return
    raise Fault(f"{connection.where}: {layout.sessions} changes too often", "try again")


def _raise_base(layout: Layout, base: int, version: int, cversion: int, steps: Any) -> None:
    """Write ``base``, provided that no session was created since the folder was seen empty.

    A multi cannot compare the children of a node. But a sequential node is named after the number
    of children ever created, so deleting it by its expected name fails if there was another one.
    In an empty folder, ``cversion`` has counted each child twice; it is a signed 32-bit number.
    """
    steps.create(f"{layout.sessions}/~", sequence=True)
    steps.delete(f"{layout.sessions}/~{cversion % 2**32 // 2:010d}")
    steps.set_data(layout.format, agreement(base), version)


async def end_restored_sessions(
    connection: Connection, layout: Layout, witness: Witness, now: float
) -> None:
    """If all sessions look as if they came from a backup, wait until they end or one is renewed.

    ``now`` is the leader's time in seconds. It only decides whether to wait: a session is ended by
    the ``witness``, after a TTL without a renewal. Raises `Fault`.
    """
    world = connection.world
    sessions = await _all_overdue(connection, layout, now)
    if not sessions:
        return
    longest = max(map(ttl_of, sessions))
    log.warning(
        "%s: the servers were down or restored; waiting up to %g s for their old sessions to end",
        *(connection.where, longest),
    )
    deadline = world.monotonic() + 2 * longest + _POLL  # a clock that was set back hides renewals
    while sessions and world.monotonic() < deadline:
        left = await witness.remaining(sessions)
        await world.bell.wait(min(_POLL, max(left.values())))
        sessions = await _all_overdue(connection, layout, now)


async def _all_overdue(connection: Connection, layout: Layout, now: float) -> list[str]:
    """Return all sessions if servers that had been running would have expired each; else none."""
    (nodes,) = await connection.ask(children(layout.sessions))
    sessions = [] if isinstance(nodes, NoNodeError) else [decoded(node) for node in nodes]
    for start in range(0, len(sessions), _BATCH):
        batch = sessions[start : start + _BATCH]
        beats = await connection.ask(*(exists(layout.beat(session)) for session in batch))
        for session, beat in zip(batch, beats, strict=True):
            if beat is not None and now - beat.last_modified <= needed(ttl_of(session)):
                return []
    return sessions
