"""Discovery of the primary through a majority of Redis sentinels.

A replaced primary may keep responding before it learns of the failover. So a server counts as the
primary only while a majority of the configured sentinels name it. This is checked for each new
connection, and before a session is opened or renewed. Any two majorities overlap, so once one
client uses the new primary, no client can renew a session on the old one. After a failover, grants
of jobs pause until the jobs that Redis may have forgotten have expired (see `distjob_redis.epoch`).
That pause would be too short if their sessions could still be renewed on the old primary.

A *config epoch* is the sentinels' own counter, which increases with each failover.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from typing import Any

from distjob._util import failover
from distjob.backend.connection import StoreError, Subscription
from distjob.store import Event
from distjob_redis.client.discovery import DiscoveringRouter
from distjob_redis.client.factory import ServerFactory
from distjob_redis.client.server import Execute, Server, pairs, raise_on_fault
from distjob_redis.faults import Address, FaultKind
from distjob_redis.settings import SentinelSettings, parse_address
from distjob_redis.subscription import Subscriber

log = logging.getLogger("distjob.redis")


class SentinelRouter(DiscoveringRouter):
    """Routes commands to the primary that the sentinels monitor as ``settings.name``."""

    kind = "sentinel"

    def __init__(self, factory: ServerFactory, settings: SentinelSettings) -> None:
        super().__init__(
            factory.runtime, lambda address: factory.data(address, self._check_primary)
        )
        hosts = (parse_address(host, 26379) for host in settings.hosts)
        self.sentinels = tuple(factory.sentinel(host, settings) for host in hosts)
        self._primary_name = settings.name
        self._order = list(self.sentinels)
        """The order in which to query the sentinels. Those that failed come last."""
        self._switch_count = 0
        """The number of failover notifications received."""
        self._handled_switch_count = 0
        """The number of notifications that had arrived before the last discovery began."""

    @property
    def name(self) -> str:  # type: ignore[override]  # changes with the primary
        where = [self._current] if self._current else self.sentinels
        return f"{self._primary_name} ({', '.join(server.name for server in where)})"

    async def state(self, sentinel: Server) -> Mapping[str, str]:
        """Return one sentinel's SENTINEL MASTER fields for the primary. Raises `StoreError`.

        The leader of a failover reports the old address in those fields until all replicas follow
        the new primary, which can take minutes (Redis issue 2615). So the address is queried
        separately.
        """
        subcommands = ("MASTER", "GET-MASTER-ADDR-BY-NAME")
        commands = [("SENTINEL", subcommand, self._primary_name) for subcommand in subcommands]
        fields, (ip, port) = raise_on_fault(await sentinel.exchange(commands))
        state = {_text(name): _text(value) for name, value in pairs(fields)}
        return state | {"ip": _text(ip), "port": _text(port)}

    def is_current(self, server: Server) -> bool:
        return super().is_current(server) and self._handled_switch_count == self._switch_count

    async def confirm_primary(self) -> None:
        await self._refresh()

    async def expects_failover(self) -> bool:
        if self._current is None:  # too few sentinels have answered, or they disagree
            return False
        for sentinel in self._order:
            with suppress(StoreError):
                replicas = await sentinel.execute("SENTINEL", "REPLICAS", self._primary_name)
                # This comes second, because the end of a failover changes the list of replicas.
                state = await self.state(sentinel)
                if (state["ip"], int(state["port"])) != self._current.address:
                    return True
                fields = ({_text(key): _text(text) for key, text in pairs(one)} for one in replicas)
                return any("s_down" not in replica["flags"] for replica in fields)
        return False

    def feeds(self) -> Sequence[Subscription]:
        command = ("SUBSCRIBE", b"+switch-master")
        return [
            sentinel.channel(SwitchSubscriber(sentinel, self._on_switch), self._runtime, command)
            for sentinel in self.sentinels
        ]

    async def close(self) -> None:
        async with AsyncExitStack() as closing:
            for sentinel in self.sentinels:
                closing.push_async_callback(sentinel.close)
            closing.push_async_callback(super().close)

    def _on_switch(self, message: bytes | None) -> None:
        """Invalidate the primary after ``+switch-master``. None means a message may be missed."""
        if message is not None:
            fields = _text(message).split()  # name, old host, old port, new host, new port
            known = self._current is not None and self._current.name == ":".join(fields[3:])
            if known or fields[:1] != [self._primary_name]:
                return  # every sentinel announces the switch, some of them seconds later
        self._switch_count += 1
        self._stale = True

    async def _refresh(self, *, share: bool = False) -> Server:
        server = await super()._refresh(share=share)
        # A notification arrived during the discovery, so the result may be out of date.
        if self._handled_switch_count != self._switch_count:
            self._stale = True
        return server

    async def _discover(self) -> Server:
        switch_count = self._switch_count
        server = self._server_at(await self._majority_address())
        self._handled_switch_count = switch_count
        return server

    async def _majority_address(self) -> Address:
        """Return the address that a majority of the sentinels name after the latest failover.

        Raises `StoreError` if too few answer, or too few know of that failover yet.
        """
        majority = len(self.sentinels) // 2 + 1
        reports: list[tuple[int, Address, str]] = []
        failures: list[StoreError] = []
        for sentinel in self._order:
            try:
                state = await self.state(sentinel)
                _check_peer_count(sentinel, state, majority)
                primary = state["ip"], int(state["port"])
                reports.append((int(state["config-epoch"]), primary, state["runid"]))
            except StoreError as fault:
                failures.append(fault)
                self._order = [*(other for other in self._order if other is not sentinel), sentinel]
            if sum(epoch == max(reports)[0] for epoch, _, _ in reports) == majority:
                return self._latest_address(reports)
        if len(reports) >= majority:
            msg = f"Redis Sentinel: fewer than {majority} sentinels agree on the primary"
            disagreement = StoreError(
                f"{msg} {self._primary_name!r}", "a failover is in progress", why=FaultKind.LOST
            )
            failover.mark(disagreement)
            raise disagreement
        # Permanent errors, such as a wrong password, are the cause if they rule out a majority.
        permanent = [failure for failure in failures if failure.permanent]
        if len(self.sentinels) - len(permanent) < majority:
            raise permanent[0]
        msg = (
            f"Redis Sentinel: {len(reports)} of {len(self.sentinels)} sentinels name a primary "
            f"{self._primary_name!r}, {majority} are needed ({'; '.join(map(str, failures))})"
        )
        raise StoreError(msg, why=FaultKind.LOST)

    def _latest_address(self, reports: Sequence[tuple[int, Address, str]]) -> Address:
        """Return the address with the highest config epoch.

        ``reports`` holds each sentinel's config epoch, and the address and run id of its primary.
        Raises `StoreError` if two different servers have the highest epoch.
        """
        last_epoch, primary, run_id = max(reports)
        for epoch, other, other_run_id in reports:
            # Both must differ: one server may have two addresses, and gets a new run id when it
            # restarts.
            if epoch == last_epoch and other != primary and other_run_id != run_id:
                both = f"{primary[0]}:{primary[1]} and {other[0]}:{other[1]}"
                name = self._primary_name
                msg = f"Redis Sentinel: two servers are named as the primary {name!r}, {both}"
                advice = "list only sentinels that monitor the same primary in redis.sentinel.hosts"
                raise StoreError(msg, advice, why=FaultKind.LOST)
        return primary

    async def _check_primary(self, address: Address, execute: Execute) -> None:
        """Check that a new connection leads to the primary. Raises `StoreError`.

        The server may have been demoted or replaced since it was discovered.
        """
        where = f"Redis at {address[0]}:{address[1]}"
        current = await self._majority_address()
        if current != address:
            self._stale = True  # no call sees this error if an open connection serves it
            msg = f"{where}: the sentinels now name {current[0]}:{current[1]} as the primary"
            raise StoreError(msg, why=FaultKind.LOST)
        if "role:master" not in _text(await execute("INFO", "replication")):
            msg = f"{where}: the sentinels name it as the primary, but it is a replica"
            raise StoreError(msg, "a failover may be in progress", why=FaultKind.LOST)


def _check_peer_count(sentinel: Server, state: Mapping[str, str], majority: int) -> None:
    """Raise `StoreError` if a sentinel knows too few other sentinels to form a majority.

    Isolated sentinels could each name a different primary. The backend only works while a majority
    is up, so a sentinel of a working group knows that many, unless it has just started.
    """
    others = int(state["num-other-sentinels"])
    if others + 1 < majority:
        msg = f"the sentinel at {sentinel.name} knows {others} others, but needs {majority - 1}"
        advice = "check that all sentinels monitor the same primary, and can log in (auth-pass)"
        raise StoreError(msg, advice)


class SwitchSubscriber(Subscriber):
    """Receives the ``+switch-master`` messages of one sentinel.

    They make the router look up the new primary at once. Without them it would keep using a
    replaced primary that is still running, which takes seconds to learn of the failover.
    """

    vital = False  # no events of the store are missed while this subscription is down

    def __init__(self, sentinel: Server, on_switch: Callable[[bytes | None], None]) -> None:
        self.server = sentinel
        self._on_switch = on_switch
        self._was_subscribed = self._warned = False

    async def check(self) -> None:
        """Do nothing: a subscription on a sentinel never becomes obsolete."""

    def opened(self) -> None:
        if self._was_subscribed:
            self._on_switch(None)  # a message may have been missed while disconnected
        self._was_subscribed = True

    def handle_messages(self, messages: Sequence[bytes]) -> Sequence[tuple[str, Event]]:
        for message in messages:
            self._on_switch(message)
        return ()

    def failed(self, fault: StoreError) -> None:
        if fault.permanent and not self._warned:
            self._warned = True
            log.warning("%s: failovers will be detected late", fault)


def _text(value: Any) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)
