"""Protection against the writes that Redis loses at a failover or a restart.

An *epoch* is a period in which Redis has lost no writes; its start time is its id. When the scripts
detect a possible loss, they start a new epoch and pause the commits that grant jobs for the longest
session TTL in use, so that the leases (held jobs) that Redis forgot run out first; see epoch.lua.
This module registers the client's TTL for that. It also waits for the replicas after a write that
must outlive its session, which a pause cannot protect.
"""

from __future__ import annotations

import logging
import math
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from distjob._util.deadline import left
from distjob.backend.connection import StoreError
from distjob.backend.runtime import Runtime
from distjob_redis.client.server import Command, Router, parse_info
from distjob_redis.faults import FaultKind
from distjob_redis.layout import PAUSE_REASON, REGISTER

log = logging.getLogger("distjob.redis")

WAIT_MS = 20
"""The timeout of one WAIT. It is short because other commands may share the connection."""
POLL_INTERVAL = 0.05
"""Seconds between two checks of the replicas."""
_REPLICA = re.compile(
    rb"^slave\d+:ip=(.*?),port=([1-9]\d*),state=online,offset=(\d+)", re.MULTILINE
)


class Epoch:
    """One client's knowledge of the epoch at ``key``.

    With ``enforced`` false the client still registers its TTL for the others, but never waits.
    """

    def __init__(self, router: Router, key: bytes, runtime: Runtime, *, enforced: bool) -> None:
        self._router = router
        self._key = key
        self._runtime = runtime
        self._enforced = enforced
        self._seen = 0, 0
        """The start of the epoch and the longest TTL in use, in microseconds, as last seen."""
        self._wait_lock = runtime.lock()
        self._reported: dict[bytes, dict[bytes, int]] = {}
        """The offsets of the replicas after the last WAIT, under the server's replication id."""
        self._last_complete: list[bytes] = []
        """The replicas' addresses when none was last missing, to name a lost one in an error."""

    def register_command(self, ttl: float, *, replicated: bool = False) -> Command:
        """Return the command that registers ``ttl`` seconds; see `handle_register_reply`."""
        microseconds = math.ceil(ttl * 1000) * 1000
        return "EVALSHA", REGISTER.digest, 1, self._key, microseconds, *self._seen, int(replicated)

    async def handle_register_reply(self, ttl: float, reply: Any, *, opening: bool = False) -> int:
        """Return the id of the current epoch, given the reply to `register_command`.

        A session that is ``opening`` with a new longest TTL waits until the replicas know that TTL.
        Otherwise the pause of grants after a failover could be shorter than its leases.

        Raises:
            StoreError: The server refused the script, or the replicas did not confirm the TTL.
        """
        try:
            reply = await self._router.finish_script(
                REGISTER, self.register_command(ttl)[2:], reply
            )
        except StoreError as fault:
            if self._enforced or fault.why is not FaultKind.NO_EPOCH:
                raise
            return 0  # no client of this server can use the pause, so none needs the TTL
        since, longest, pause, replication_id, replicas, replicated = reply
        if self._enforced and pause and since != self._seen[0]:
            name = self._router.name
            log.warning("%s: grants are paused for %.1f s: %s", name, pause / 1e6, PAUSE_REASON)
        self._seen = since, longest
        if self._enforced and opening and not replicated:
            await self.replicate(replication_id, replicas)
            await self._router.run_script(
                REGISTER, *self.register_command(ttl, replicated=True)[2:]
            )
        return int(since)

    @asynccontextmanager
    async def replicating(self, ttl: float) -> AsyncIterator[bytes]:
        """Wait after the block until the replicas have its writes; see `replicate`.

        The block gets the server's replication id, which is empty if the pause is turned off.
        """
        if self._enforced:
            reply = await self._router.run_script(REGISTER, *self.register_command(ttl)[2:])
            await self.handle_register_reply(ttl, reply)
        yield reply[3] if self._enforced else b""
        if self._enforced:
            await self.replicate(reply[3], reply[4])

    async def replicate(self, replication_id: bytes, replicas: int) -> None:
        """Wait until the replicas have the writes made so far.

        Args:
            replication_id: The replication id of the server that made the write.
            replicas: How many must confirm it; see epoch.lua. All connected ones must as well.

        Raises:
            StoreError: The write was made, but a failover may lose it.
        """
        if not replicas:
            return
        try:
            await self._wait_for_replicas(replication_id, replicas)
        except StoreError as fault:
            text = f"a write that must survive a failover was not confirmed: {fault.text}"
            raise StoreError(text, "check INFO replication", applied="unknown") from fault.__cause__

    async def _wait_for_replicas(self, replication_id: bytes, replicas: int) -> None:
        """Wait for the replicas to catch up. Raises `StoreError` if one is missing or too slow.

        The offsets in INFO decide. WAIT only makes the replicas report at once instead of once per
        second, so an ACL user without WAIT is slower but just as safe.
        """
        server = await self._router.server()
        deadline = self._runtime.monotonic() + left(server.timeout) - 2 * POLL_INTERVAL
        target, offsets = self._offsets(
            await self._router.execute("INFO", "replication"), replication_id
        )
        required = list(offsets)
        if len(required) < replicas:
            missing = f"{replicas - len(required)} of {replicas} replicas"
            if lost := [replica for replica in self._last_complete if replica not in offsets]:
                missing += f" ({_join(lost)})"
            raise StoreError(
                f"{server.name} has recently lost {missing}; one may have been promoted"
            )
        self._last_complete = required
        first = True
        while behind := [replica for replica in required if offsets.get(replica, -1) < target]:
            if not first:
                if self._runtime.monotonic() >= deadline:
                    raise StoreError(
                        f"{len(behind)} of {len(required)} replicas of {server.name} lag behind "
                        f"({_join(behind)})"
                    )
                await self._runtime.sleep(POLL_INTERVAL)
            first = False
            offsets = await self._ask_replicas(replication_id, required, target, deadline)

    async def _ask_replicas(
        self, replication_id: bytes, required: list[bytes], target: int, deadline: float
    ) -> dict[bytes, int]:
        """Return the offsets of the replicas after a WAIT. Raises `StoreError`.

        Callers take turns and share the result. On one connection their WAITs would run one after
        another, and delay other commands by the sum of their timeouts.
        """
        if not await self._wait_lock.take(max(0.0, deadline - self._runtime.monotonic())):
            info = await self._router.execute("INFO", "replication")
            return self._offsets(info, replication_id)[1]
        try:
            offsets = self._reported.get(replication_id, {})
            if any(offsets.get(replica, -1) < target for replica in required):
                # WAIT covers only the writes of its own connection, hence the empty APPEND.
                wait = ("APPEND", self._key, b""), ("WAIT", len(required), WAIT_MS)
                *_, info = await self._router.exchange([*wait, ("INFO", "replication")])
                _, offsets = self._offsets(info, replication_id)
                self._reported = {replication_id: offsets}
            return offsets
        finally:
            self._wait_lock.leave()

    def _offsets(
        self, info: bytes | StoreError, replication_id: bytes
    ) -> tuple[int, dict[bytes, int]]:
        """Return the primary's offset and those of its replicas from INFO. Raises `StoreError`."""
        if isinstance(info, StoreError):
            raise info
        if b"master_replid:" + replication_id not in info or b"role:master" not in info:
            raise StoreError(f"Redis at {self._router.name} has restarted or failed over")
        replicas = {b"%s:%s" % (ip, port): int(at) for ip, port, at in _REPLICA.findall(info)}
        return parse_info(info)["master_repl_offset"], replicas


def _join(addresses: list[bytes]) -> str:
    return b", ".join(addresses).decode(errors="replace")
