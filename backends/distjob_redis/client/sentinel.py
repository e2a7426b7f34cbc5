"""The primary behind Redis Sentinel: found by asking most of the sentinels, and asked anew.

A primary that was replaced may not know it yet and go on answering, so a server is taken for the
primary only while most of the sentinels that were named say so: when a connection to it is made,
and before a session is opened or renewed. Any two majorities overlap, so once one client uses the
new primary, no client can renew a session on the old one. The pause after a fail-over relies on it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any

from distjob.backend.source import Fault, Feed
from distjob.store import Event
from distjob_redis.client.discovery import Sought
from distjob_redis.client.factory import Maker
from distjob_redis.client.server import Ask, Server, all_of, pairs
from distjob_redis.faults import Address, Why
from distjob_redis.feed import Ear
from distjob_redis.settings import SentinelSettings, address

log = logging.getLogger("distjob.redis")


class Primary(Sought):
    """All keys are at the server that ``settings.name`` is at the sentinels."""

    kind = "sentinel"

    def __init__(self, maker: Maker, settings: SentinelSettings) -> None:
        super().__init__(maker.world, lambda at: maker.data(at, self._look_at), {})
        hosts = (address(host, 26379) for host in settings.hosts)
        self.sentinels = tuple(maker.sentinel(host, settings) for host in hosts)
        self._title = settings.name
        self._order = list(self.sentinels)
        """Sentinels that did not answer are asked last."""
        self._alarms = 0
        """How often a sentinel has told that it is another."""
        self._heeded = 0
        """So many of these had come before the sentinels were asked last."""

    @property
    def name(self) -> str:  # type: ignore[override]  # it changes
        where = [self._found] if self._found else self.sentinels
        return f"{self._title} ({', '.join(server.name for server in where)})"

    async def state(self, sentinel: Server) -> Mapping[str, str]:
        """What one of them knows of the primary. Raises `Fault`.

        Whoever leads a fail-over tells the old one's address among the facts until all replicas
        follow the new one, for minutes perhaps (redis issue 2615): so that is asked for by itself.
        """
        words = ("MASTER", "GET-MASTER-ADDR-BY-NAME")
        told = await sentinel.exchange([("SENTINEL", word, self._title) for word in words])
        facts, (ip, port) = all_of(told)
        found = {_text(name): _text(fact) for name, fact in pairs(facts)}
        return found | {"ip": _text(ip), "port": _text(port)}

    def holds(self, server: Server) -> bool:
        return super().holds(server) and self._heeded == self._alarms

    async def confirm(self) -> None:
        await self._find()

    def feeds(self) -> Sequence[Feed]:
        command = ("SUBSCRIBE", b"+switch-master")
        return [
            sentinel.channel(Alarm(sentinel, self._alarm), self._world, command)
            for sentinel in self.sentinels
        ]

    async def close(self) -> None:
        async with AsyncExitStack() as closing:
            for sentinel in self.sentinels:
                closing.push_async_callback(sentinel.close)
            closing.push_async_callback(super().close)

    def _alarm(self, message: bytes | None) -> None:
        """Doubt the primary after a ``+switch-master`` message; None: one may have been missed."""
        if message is not None:
            words = _text(message).split()  # name, old host, old port, new host, new port
            known = self._found is not None and self._found.name == ":".join(words[3:])
            if known or words[:1] != [self._title]:
                return  # every sentinel announces the switch, some of them seconds later
        self._alarms += 1
        self._doubtful = True

    async def _find(self, *, share: bool = False) -> Server:
        found = await super()._find(share=share)
        if self._heeded != self._alarms:  # one came while they were asked, who did not know it yet
            self._doubtful = True
        return found

    async def _seek(self) -> Server:
        alarms = self._alarms
        found = self._at(await self._named())
        self._heeded = alarms
        return found

    async def _named(self) -> Address:
        """Return the address that a majority of the sentinels name after the latest fail-over.

        Raises `Fault` if too few answer, or too few know of that fail-over yet.
        """
        enough = len(self.sentinels) // 2 + 1
        found: list[tuple[int, Address, str]] = []
        failures: list[Fault] = []
        for sentinel in self._order:
            try:
                state = await self.state(sentinel)
                _check_company(sentinel, state, enough)
                there = state["ip"], int(state["port"])
                found.append((int(state["config-epoch"]), there, state["runid"]))
            except Fault as fault:
                failures.append(fault)
                self._order = [*(one for one in self._order if one is not sentinel), sentinel]
            if sum(epoch == max(found)[0] for epoch, _, _ in found) == enough:
                return self._latest(found)
        if len(found) >= enough:
            msg = f"Redis Sentinel: fewer than {enough} sentinels agree on the primary"
            raise Fault(f"{msg} {self._title!r}", "a fail-over is under way", why=Why.LOST)
        if not found:  # perhaps they can't be used at all
            for failure in failures:
                if failure.unfit:
                    raise failure
        msg = (
            f"Redis Sentinel: {len(found)} of {len(self.sentinels)} sentinels name a primary "
            f"{self._title!r}, {enough} are needed ({'; '.join(map(str, failures))})"
        )
        raise Fault(msg, why=Why.LOST)

    def _latest(self, found: Sequence[tuple[int, Address, str]]) -> Address:
        """What the last fail-over has led to. Raises `Fault` if they know of two such."""
        last, there, run = max(found)
        for epoch, other, its_run in found:
            if epoch == last and other != there and its_run != run:
                both = f"{there[0]}:{there[1]} and {other[0]}:{other[1]}"
                msg = (
                    f"Redis Sentinel: two servers are named as the primary {self._title!r}, {both}"
                )
                advice = "name the sentinels of one in redis.sentinel.hosts"
                raise Fault(msg, advice, why=Why.LOST)
        return there

    async def _look_at(self, at: Address, ask: Ask) -> None:
        """Make sure of a server that was connected to: it may be back as what it is no more."""
        where = f"Redis at {at[0]}:{at[1]}"
        now = await self._named()
        if now != at:
            msg = f"{where}: the sentinels name {now[0]}:{now[1]} as the primary by now"
            raise Fault(msg, why=Why.LOST)
        if "role:master" not in _text(await ask("INFO", "replication")):
            msg = f"{where}: the sentinels name it as the primary, but it is a replica"
            raise Fault(msg, "yet, or again", why=Why.LOST)


def _check_company(sentinel: Server, state: Mapping[str, str], enough: int) -> None:
    """Refuse one that watches alone: each of those may name another primary. Raises `Fault`.

    Most of those that are named answer, if any can be used: each knows so many, or has just begun.
    """
    others = int(state["num-other-sentinels"])
    if others + 1 < enough:
        known = f"knows {others} others, not {enough - 1}"
        raise Fault(f"the sentinel at {sentinel.name} {known}: do all watch one primary?")


class Alarm(Ear):
    """One sentinel's word that another server is the primary now.

    A primary that was replaced while it works is not told so for seconds.
    """

    vital = False

    def __init__(self, sentinel: Server, ring: Callable[[bytes | None], None]) -> None:
        self.server = sentinel
        self._ring = ring
        self._again = self._warned = False

    def check(self) -> None:
        """A sentinel stays one."""

    def opened(self) -> None:
        if self._again:
            self._ring(None)  # it may have been said meanwhile
        self._again = True

    def hear(self, messages: Sequence[bytes]) -> Sequence[tuple[str, Event]]:
        for message in messages:
            self._ring(message)
        return ()

    def failed(self, fault: Fault) -> None:
        if fault.unfit and not self._warned:
            self._warned = True
            log.warning("%s: a fail-over is noticed late", fault)


def _text(told: Any) -> str:
    return told.decode(errors="replace") if isinstance(told, bytes) else str(told)
