"""The verbs on Redis, as `distjob.backend.source.Source` says, on the servers of one shard.

Each is one round trip, with two exceptions: before a session is opened or renewed, sentinels or
other cluster nodes confirm the primary; and a replicated value waits for the replicas.
What is sent, and how answers are read, is in `distjob_redis.layout`.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import math
import secrets
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from typing import Any

from distjob.backend.settling import Numbers
from distjob.backend.source import Fault, Feed
from distjob.backend.world import World
from distjob.errors import RecordError
from distjob.store import (
    Entry,
    Gone,
    Guarantees,
    Paused,
    Recovered,
    Renewal,
    Reply,
    Settled,
    Unreadable,
    Versioned,
    Void,
)
from distjob_redis.client.server import Command, Place, all_of, facts_of, is_lost
from distjob_redis.epoch import Epoch
from distjob_redis.faults import Why
from distjob_redis.feed import Channel, Ear
from distjob_redis.layout import (
    APPEND,
    COMMIT,
    MADE,
    OVERDUE,
    SETTLE,
    SETTLED,
    Layout,
    Post,
    Script,
    put_behind,
    replied,
    session_value,
    strange,
    ttl_of,
    versioned,
)
from distjob_redis.safety import NO_EVICTION, STEP, Overdue, Watch, evicting, most

log = logging.getLogger("distjob.redis")
_NO_KEY, _NO_TTL = -2, -1
_PAGE = 1000
"""Keys looked at, at a time."""
_TOLD = 1000
"""Sessions that are told only once of their end, though somebody asks for them again and again."""


class RedisSource:
    """One client's, at the ``place`` of its shard's keys, whose connections are given up in the
    end. ``ttl``: seconds, of sessions that were opened by others."""

    def __init__(
        self, place: Place, layout: Layout, guarantees: Guarantees, world: World, ttl: float
    ) -> None:
        self.place = place
        self.guarantees = guarantees
        self.name = secrets.token_hex(16)
        """The client's: what its sessions' ids and its channel begin with."""
        self._secret = secrets.token_hex(16)
        self._layout = layout
        self._world = world
        self._sessions = itertools.count(1)
        self.ttl = ttl
        self._ttls: dict[str, float] = {}
        self._epoch = Epoch(place, layout.epoch, world, enforced=guarantees.pauses)
        self._opened_in: dict[str, int] = {}
        """The epoch in which each session was opened."""
        self._numbers = Numbers()
        self._watch = Watch()
        self._overdue = Overdue()
        self._told: dict[str, None] = {}
        """Sessions that were told lately that they have ended."""
        self._feed: Channel | None = None
        self._others = place.feeds()

    async def register(self) -> None:
        """Write the epoch, so that no snapshot holds the namespace's identity without it."""
        (reply,) = await self.place.exchange([self._epoch.register(self.ttl)], change=True)
        await self._epoch.registered(self.ttl, reply)

    async def open(self, ttl: float, owner: str) -> str:
        session = f"{self.name}.{next(self._sessions)}"
        key, lasts = self._layout.session(session), milliseconds(ttl)
        value = session_value(self._secret, lasts, owner)
        await self._confirm_primary()
        _, _, registered = await self._looking(("SET", key, value, "PX", lasts), ttl)
        self._opened_in[session] = await self._epoch.registered(ttl, registered, opening=True)
        self._ttls[session] = ttl
        return session

    async def renew(self, session: str) -> Renewal:
        """Given up, and ended, if the server's clock was set: TTLs follow it."""
        await self._confirm_primary()
        ttl = self._ttls.get(session, self.ttl)
        alive, stepped, registered = await self._looking(
            ("PEXPIRE", self._layout.session(session), milliseconds(ttl)), ttl
        )
        if stepped:
            log.error("%s: the session is given up, and all jobs that it holds", stepped)
            with contextlib.suppress(Fault):  # else its time runs out
                await self.end(session)
        if stepped or not alive:
            self._forget(session)
            return Void(stepped) if stepped else False
        epoch = await self._epoch.registered(ttl, registered)
        if self.guarantees.pauses and epoch != self._opened_in.get(session, epoch):
            return Recovered(epoch)
        return True

    async def _confirm_primary(self) -> None:
        """Raise `Fault` if the server may have been replaced: a lease must not be extended there.

        The pause on the new primary covers only the leases that were extended before it began.
        """
        if self.guarantees.pauses or self.place.kind == "sentinel":
            await self.place.confirm()

    async def _looking(self, command: Command, ttl: float) -> tuple[Any, str, Any]:
        """Send ``command``, check the server and register ``ttl``, in one round trip.

        Returns the reply, a description of a step of the server's clock ("" if there was none), and
        the reply for `Epoch.registered`. Raises `Fault` if the server evicts by now.
        """
        asked = (("TIME",), ("INFO", "memory"), command, self._epoch.register(ttl))
        sent = self._world.monotonic()
        *replies, registered = await self.place.exchange(asked, change=True)
        time, memory, reply = all_of(replies)
        if policy := evicting(facts_of(memory)):
            raise Fault(f"Redis at {self.place.name} {policy}", NO_EVICTION)
        by = self._watch.step(time, sent, self._world.monotonic())
        text = f"the clock of Redis at {self.place.name} was set by {by:+.1f} s"
        return reply, text if abs(by) > ttl / STEP else "", registered

    async def end(self, session: str) -> None:
        await self.place.ask("DEL", self._layout.session(session), change=True)
        self._forget(session)

    async def settle(self, session: str) -> None:
        """By the session's number, see `distjob_redis.layout`: what was sent before names an older.

        One that another settling has raised already is as good.
        """
        known = self._numbers.of(session)
        number = await self.place.run(SETTLE, 1, self._layout.session(session), known)
        self._numbers.learn(session, number)

    async def read(self, vm: str) -> Versioned:
        [held] = await self._look([("GET", self._layout.vm(vm))])
        return _found(held, vm)

    async def commit(
        self, vm: str, expected: int, value: bytes | None, author: str, wake: Collection[str]
    ) -> Reply:
        sessions = (author, *wake)
        given = self._layout.commit(vm, expected, value, sessions, self._numbers.of(author))
        answer = await self._change(vm, author, COMMIT, given)
        if isinstance(answer, list) and answer[0] == MADE:
            await self._epoch.replicate(answer[2], answer[3])
        reply = replied(answer, vm, sessions)
        if isinstance(reply, Paused):
            left = reply.seconds
            log.debug("VM %r: grants are paused for %.1f s", vm, left, extra={"paused_for": left})
        return reply

    async def append(self, vm: str, line: bytes, author: str) -> Versioned | Gone | Settled:
        given = self._layout.append(vm, line, author, self._numbers.of(author))
        answer = await self._change(vm, author, APPEND, given)
        return put_behind(answer, vm, line, author)

    async def _change(self, vm: str, author: str, script: Script, given: Sequence[Any]) -> Any:
        """What the script answers; the author's number, if it tells that, is remembered."""
        try:
            answer = await self.place.run(script, *given)
        except Fault as fault:
            if fault.why is Why.DAMAGED:
                raise RecordError(f"VM {vm!r}: {fault}") from fault.__cause__
            raise
        if isinstance(answer, list) and answer[0] == SETTLED:
            self._numbers.learn(author, answer[1])
        return answer

    async def remaining(self, sessions: Collection[str]) -> Mapping[str, float]:
        keys = [self._layout.session(session) for session in sessions]
        replies = all_of(await self._look([(get, key) for key in keys for get in ("PTTL", "GET")]))
        found = {
            session: await self._left(session, left, ttl_of(value))
            for session, left, value in zip(sessions, replies[::2], replies[1::2], strict=True)
        }
        await self._say_goodbye([session for session, seconds in found.items() if not seconds])
        return found

    async def _left(self, session: str, said: int, ttl: float) -> float:
        """By what PTTL has ``said``; a session that the server's clock would keep is ended here."""
        seconds = self._overdue.left(session, _seconds_left(said), ttl, self._world.monotonic())
        if seconds or said == _NO_KEY:
            return seconds
        key = self._layout.session(session)
        return _seconds_left(await self.place.run(OVERDUE, 1, key, milliseconds(most(ttl))))

    async def _say_goodbye(self, ended: Sequence[str]) -> None:
        """Tell whoever had these sessions, once: he may live, and count on one.

        Redis tells nobody that a key is gone. Whoever finds that out is about to take his place.
        """
        news = [session for session in ended if session not in self._told]
        self._told = dict.fromkeys([*self._told, *news][-_TOLD:])
        if farewells := [one for one in map(self._layout.farewell, news) if one is not None]:
            with contextlib.suppress(Fault):  # a hint
                await self.place.exchange(farewells)

    async def scan(self) -> AsyncIterator[Entry]:
        """Walks the whole database, a thousand keys at a time."""
        pattern = self._layout.vms + b"*"
        seen = set[bytes]()
        # In a cluster, a slot may be on its way: where its keys come from is looked through first.
        servers = await self.place.servers()
        for server in sorted(servers, key=self.place.holds, reverse=True):
            cursor = b"0"
            while True:
                asked = ("SCAN", cursor, "MATCH", pattern, "COUNT", _PAGE)
                [(cursor, keys)] = all_of(await self._look([asked], server))
                new = [key for key in dict.fromkeys(keys) if key not in seen]
                seen.update(new)  # Redis may give a key twice
                for found in await self._values(new):
                    yield found
                if cursor == b"0":
                    break

    async def feeds(self) -> Collection[Feed]:
        server = await self.place.server()
        if self._feed is None or self._feed.ear.server is not server:
            ear = Ear(server, self.place, Post(self._layout, self.name, self._secret))
            subscribe = "SSUBSCRIBE" if self._layout.publish else "SUBSCRIBE"
            command = (subscribe, self._layout.session(self.name))
            self._feed = server.channel(ear, self._world, command)
        return (*self._others, self._feed)

    async def let_go(self) -> None:
        await self.place.close()

    async def _look(self, asked: Sequence[Command], at: Place | None = None) -> Sequence[Any]:
        """The replies to what changes nothing, asked beside a deletion of nothing.

        A primary that was replaced refuses that. It would answer from the past, in which sessions
        end in time that are renewed elsewhere.
        """
        place = at or self.place
        refused, *replies = await place.exchange([("DEL", self._layout.vm("")), *asked])
        if is_lost([refused]):  # else for want of replicas, or of the disk: it is the primary
            raise refused
        return replies

    async def _values(self, keys: Sequence[bytes]) -> list[Entry]:
        """What stands in ``keys``, all of VMs; nothing of those that have just been removed."""
        found: list[Entry] = []
        replies = await self._look([("GET", key) for key in keys]) if keys else []
        for key, held in zip(keys, replies, strict=True):
            vm = self._layout.vm_of(key, errors="replace")
            try:
                value = _found(held, vm)
            except RecordError as error:
                found.append((vm, Unreadable(str(error))))
            else:
                if value.value is not None:
                    found.append((vm, value))
        return found

    def _forget(self, session: str) -> None:
        """``session`` has ended."""
        self._ttls.pop(session, None)
        self._opened_in.pop(session, None)
        self._numbers.learn(session, 0)


def milliseconds(seconds: float) -> int:
    """Rounded up, and at least one."""
    return max(1, math.ceil(seconds * 1000))


def _seconds_left(ttl_ms: Any) -> float:
    """PTTL's answer; in its last millisecond a session still lives, though Redis says 0."""
    if ttl_ms == _NO_KEY:
        return 0.0
    return math.inf if ttl_ms == _NO_TTL else max(1, ttl_ms) / 1000


def _found(held: bytes | Fault | None, vm: str) -> Versioned:
    """What GET has answered for the key of ``vm``. Raises `Fault`, `RecordError`."""
    if isinstance(held, Fault):
        if held.why is Why.DAMAGED:
            raise strange(vm, "a value of another type") from held
        raise held
    return versioned(held, vm)
