"""Sessions of ours: opened, renewed, settled and ended. What closes each race:

- *A session that is revived.* A renewal checks the node, whose name is never used again.
- *A commit that arrives late.* It checks the data version of its author's node, which a settling
  raises. ZooKeeper's own order of a session's requests is not enough. It refuses what comes by a
  connection to another server than the session's last (SessionMoved), but not what the same
  server reads from the session's former connection a moment late; and it knows nothing of the
  ZooKeeper session that a new client of kazoo's has begun.
- *A session that goes although it was renewed*, since the leader of the servers has not heard of
  its client. ZooKeeper's sessions last for long enough (see `guarantees.needed`), counted from a
  connection that is half a TTL old at most when a session is opened.

**Neither zxids nor beats ever fall**, unless the servers were restored from a backup, or wiped,
under living controllers: then what was granted since is forgotten. A client of kazoo's that has
seen a later zxid is not let in; the first answers to its successor show the fall. An ensemble may
let it in, since elections raise the zxid: then the session's beat shows it. Whoever notices takes
its sessions for lost, though their nodes may be in the backup. Before it opens another, it ends all
others, too, and has versions go on above all that it was told. What stays unnoticed is a backup
that was made after the last renewal, and restored before the session was over.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Collection
from functools import partial
from typing import Any

from kazoo.exceptions import NoNodeError

from distjob.backend.identity import Identity
from distjob.backend.source import Fault
from distjob.store import Void
from distjob_zookeeper.client.connection import Connection
from distjob_zookeeper.client.requests import Ask, Refused, data, multi, sync
from distjob_zookeeper.connecting import agree, check_identity, identify, prepare, rise
from distjob_zookeeper.feed import Own, Watches
from distjob_zookeeper.guarantees import longest_renewal_gap, needed
from distjob_zookeeper.heartbeats import Beats
from distjob_zookeeper.layout import Layout, session_id
from distjob_zookeeper.restore import catch_up

log = logging.getLogger("distjob.zookeeper")

ANY = -1
"""The version that matches every node's."""
FALLEN = "the servers know less than before, as when a backup is restored"


class Sessions:
    """Those of one source, ``ttl`` seconds long unless they are opened with another TTL."""

    def __init__(
        self, connection: Connection, layout: Layout, identity: Identity, ttl: float, name: str
    ) -> None:
        self._identity = identity
        self.own: dict[str, Own] = {}
        """Sessions that were opened here, and whose nodes may be there."""
        self.beats = Beats()
        self.feed = Watches(connection, layout, self.own, self.beats)
        self.connection = connection
        self.layout = layout
        self.ttl = ttl
        self.world = connection.world
        self._name = name
        self._numbers = itertools.count(1)
        self._opening = self.world.lock()
        self._known = 0
        """The latest version that former clients of kazoo's were told."""
        self._fallen = False
        """Versions have to rise above that before a session is opened."""
        self._met = -1
        """The generation of the connection that was looked at by `meet`."""

    async def open(self, ttl: float, owner: str) -> str:
        """A ``ttl`` above that of connecting needs a connection that lasts."""
        async with self._opening:
            await self._freshen(ttl)
            if self.all_over():
                self._met = -1  # the namespace may have been deleted without a new connection
            await self.meet()
            if self._fallen:
                await self.prepare()
                await rise(self.connection, self.layout, self._known)
                self._fallen = False
            if self.all_over():
                await catch_up(self.connection, self.layout)
            name = session_id(self._name, next(self._numbers), ttl)
            if not await self._open(name, ttl, owner):
                # All was deleted since we connected.
                await self.prepare()
                if not await self._open(name, ttl, owner):
                    msg = f"{self.connection.where}: somebody deletes {self.layout.root}"
                    raise Fault(msg)
            if self._fallen:  # as was told just now: the next session has versions that rise
                await self.end(name)
                raise Fault(f"{self.connection.where}: {FALLEN}", "try again")
            return name

    async def prepare(self) -> float:
        """Create the nodes that are missing: see `distjob_zookeeper.connecting.prepare`."""
        return await prepare(self.connection, self.layout, self._identity, self._name)

    async def read(self, *asks: Ask) -> list[Any]:
        """Return the answers to reads whose zxids become versions. Raises `Fault`.

        Without a session, the base is read as well: another client may have raised it.
        """
        await self.meet()
        if not self.all_over():
            return await self.connection.ask(*asks)
        *answers, told = await self.connection.ask(*asks, data(self.layout.format))
        if not isinstance(told, NoNodeError) and await self._opening.take(0.0):
            try:
                self.layout.advance(told[0] or b"")
            finally:
                self._opening.leave()
        return answers

    async def meet(self, *, urgent: bool = False) -> None:
        """On a new connection, first check the identity, and that our beats have not fallen.

        Servers that were restored may know our sessions, but hold something else under a version
        that is compared, and count zxids anew.
        """
        generation, now = self.connection.generation, self.world.monotonic()
        if self._met == generation:
            return
        await identify(self.connection, self.layout, self._identity, urgent=urgent)
        known = {name: own.beat for name, own in list(self.own.items()) if not own.over(now)}
        if known:
            asks = (data(self.layout.beat(session)) for session in known)
            _, *found = await self.connection.ask(sync(self.layout.beats), *asks, urgent=urgent)
            if any(map(_below, found, known.values())):
                self._fall()
        else:
            self.beats.begin_era()  # nothing of ours would show it
        self._met = max(self._met, generation)

    async def revive(self) -> None:
        """Go on with a new client, if none of ours lives and kazoo does not get on.

        Raises `Fault` if the new one does not connect, either.
        """
        async with self._opening:
            if not self.connection.connected and self.all_over():
                await self._replace(0.0 if self.connection.given_up else self.ttl)

    def all_over(self) -> bool:
        """Whether none of ours lives."""
        now = self.world.monotonic()
        return all(own.over(now) for own in list(self.own.values()))

    async def _freshen(self, ttl: float) -> None:
        """Have a connection that is fresh, unless a session lives on the present one.

        A new ZooKeeper session also takes away what nodes were left of sessions that are over.
        """
        if self.all_over():
            await self._replace(ttl / 2)
        await self.end_over(list(self.own))

    async def _replace(self, age: float) -> None:
        """Go on with a new client, if the connection is older than that."""
        if self.world.monotonic() - self.connection.since >= age:
            self._known = max(self._known, self._latest)
            await self.connection.replace()
            self.feed.live(self.connection.generation)  # there is nothing to watch yet

    async def _open(self, name: str, ttl: float, owner: str) -> bool:
        """False if there is no place for it."""
        own, era = Own(ttl, owner, self.world.monotonic()), self.beats.era
        own.lost = True  # until it is known; where that stays open, the next `open` ends it
        self.own[name] = own
        first, *others = self.layout.nodes(name)

        def build(steps: Any) -> None:
            steps.check(self.layout.format, ANY)
            steps.create(first, owner.encode(), ephemeral=True)
            for node in others:
                steps.create(node, ephemeral=True)

        try:
            reads = data(self.layout.identity), data(self.layout.format), *self.feed.watching(name)
            made, found, told, *answers = await self.connection.ask(
                multi(build), *reads, change=True
            )
        except Fault as fault:
            if fault.made == "no":
                del self.own[name]
            raise
        if isinstance(made, Refused):
            del self.own[name]
            return False
        check_identity(self.connection, self._identity, found)
        agree(self.connection, self.layout, told)
        own.lost = False  # from here on `lost` tells it
        if era != self.beats.era:  # its ZooKeeper session has ended meanwhile
            own.lost = True
        for answer in answers:
            self.feed.arrived(name, answer)
        if self._latest <= self._known:  # though this was written after that
            self._fall()
        return True

    async def renew(self, session: str) -> bool | Void:
        """One quorum write. Only what was opened here can be renewed."""
        own = self.own.get(session)
        if own is not None and not own.over(self.world.monotonic()):  # else no server is needed
            await self.meet(urgent=True)
        sent, era = self.world.monotonic(), self.beats.era
        if own is not None and self._fallen:
            await self.end(session)
            return Void(FALLEN)
        if own is None or own.over(sent):
            return False

        def build(steps: Any) -> None:
            steps.check(self.layout.session(session), ANY)
            steps.set_data(self.layout.beat(session), b"")

        (results,) = await self.connection.ask(multi(build), change=True, urgent=True)
        if isinstance(results, Refused):
            self.feed.gone(session)
        if own.lost:
            return False
        granted = self.connection.sockets.granted
        if sent - own.sent > longest_renewal_gap(self.ttl, granted):
            # The session is not ended here: its leases are valid until their deadline.
            raise Fault(
                f"{self.connection.where}: a renewal after {sent - own.sent:.1f} s is too late for"
                f" the session timeout of {granted:g} s",
                f"raise the servers' maxSessionTimeout to {needed(self.ttl):g} s",
            )
        own.sent, own.beat = max(own.sent, sent), max(own.beat, results[1].version)
        self.beats.wrote(era, results[1].mzxid, self.world.monotonic())
        return True

    async def end(self, session: str) -> None:
        if (own := self.own.get(session)) is not None:
            own.lost = True
        nodes = self.layout.nodes(session)
        together = multi(lambda steps: [steps.delete(node) for node in nodes])
        (results,) = await self.connection.ask(together, change=True, urgent=True)
        if isinstance(results, Refused):  # it has ended; or somebody has deleted one of them
            singly = (multi(partial(_delete, node)) for node in nodes)
            await self.connection.ask(*singly, change=True, urgent=True)
        self.own.pop(session, None)

    async def end_over(self, sessions: Collection[str]) -> None:
        """End those of ``sessions`` that are ours and over: they would live as long as kazoo."""
        now = self.world.monotonic()
        for session in sessions:
            if (own := self.own.get(session)) is not None and own.over(now):
                await self.end(session)

    def over(self, session: str) -> bool:
        """Whether it is ours, and not to be used any more."""
        own = self.own.get(session)
        return own is not None and own.over(self.world.monotonic())

    def number(self, session: str) -> int:
        """What its commits check: how often it was settled."""
        own = self.own.get(session)
        return own.number if own else ANY

    def settled(self, session: str, number: int) -> bool:
        """It was settled so often, by a settling whose reply was lost perhaps; False: not ours."""
        own = self.own.get(session)
        if own is not None:
            own.number = max(own.number, number)
        return own is not None

    def lost(self) -> None:
        """The ZooKeeper session has ended, and all nodes with it. In any thread."""
        self.beats.begin_era()
        for session in list(self.own):
            self.feed.gone(session)

    @property
    def _latest(self) -> int:
        """The latest version that the present client of kazoo's was told."""
        return self.layout.base + int(self.connection.client.last_zxid)

    def _fall(self) -> None:
        """Take all sessions for lost: what they hold may be forgotten, and granted again."""
        if self._fallen:  # several have noticed
            return
        self._known, self._fallen = max(self._known, self._latest), True
        self.lost()
        log.warning("%s: %s. All leases of before are lost", self.connection.where, FALLEN)

    async def settle(self, session: str) -> None:
        """Raise the data version of its node, which its commits check.

        A commit that is on its way, by whatever connection and of whatever ZooKeeper session,
        either comes before in ZooKeeper's one order of writes, or fails that check.
        """
        own, node = self.own.get(session), self.layout.session(session)
        owner = own.owner.encode() if own else b""
        (results,) = await self.connection.ask(
            multi(lambda steps: steps.set_data(node, owner)), change=True, urgent=True
        )
        if own is not None and not isinstance(results, Refused):  # else it has ended
            own.number = max(own.number, results[0].version)


def _delete(node: str, steps: Any) -> None:
    steps.delete(node)


def _below(answer: Any, beat: int) -> bool:
    """Whether a beat that was read is an earlier one; False if its session has ended."""
    return not isinstance(answer, NoNodeError) and answer[1].version < beat
