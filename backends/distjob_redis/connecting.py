"""What happens once, at connect: the servers are found and checked, the layout is agreed on.

The first controller writes the layout into the namespace, and each checks it against its own:
how values are kept, among how many shards, and how sessions are woken. Two controllers that saw
that differently would not see each other's jobs. Then all that will ever be sent is sent once.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Mapping
from typing import Any

import msgspec

from distjob.backend.identity import Identity
from distjob.backend.migration import OldLayout, PendingMigration
from distjob.backend.source import Fault
from distjob.backend.world import World
from distjob.errors import ConfigError
from distjob.store import ABSENT
from distjob_redis.agreement import SHARDED_WAKES, Agreement
from distjob_redis.client.cluster import Slot
from distjob_redis.client.factory import Maker
from distjob_redis.client.sentinel import Primary
from distjob_redis.client.server import Command, Place, Server
from distjob_redis.faults import suspect_tls
from distjob_redis.guarantees import PROMISES
from distjob_redis.layout import APPEND, COMMIT, OVERDUE, SETTLE, Layout, session_value
from distjob_redis.migration import find_pending, migrate
from distjob_redis.safety import NO_EVICTION, evicting, exposed, secret_of
from distjob_redis.settings import RedisSettings
from distjob_redis.source import RedisSource
from distjob_redis.url import taken_apart

log = logging.getLogger("distjob.redis")

OLDEST = (6, 2)


class VerifiedSource(RedisSource):
    """A source that checks the agreement for every new session.

    A store that loses its data loses all sessions, so every client notices the loss here.
    """

    agreement: Agreement

    async def open(self, ttl: float, owner: str) -> str:
        session = await super().open(ttl, owner)
        try:
            await self.agreement.verify(self.place)  # afterwards: no loss can come in between
        except Fault:
            with contextlib.suppress(Fault):  # otherwise it expires
                await self.end(session)
            raise
        return session


async def connected(
    settings: RedisSettings,
    namespace: str,
    ttl: float,
    world: World,
    shard: int,
    *,
    identity: Identity | None = None,
) -> RedisSource:
    """The source of servers that can be used. Raises `ConfigError`, `Fault`; then all is closed."""
    identity = identity or Identity(namespace, ttl)
    agreement = Agreement(settings, namespace, shard, identity)
    layout, maker = agreement.layout, Maker(settings, world, agreement.greet)
    down: dict[Server, Fault] = {}
    place = _place_for(settings, maker, layout)
    try:
        facts = await _facts(place, down)
        if isinstance(place, Slot):
            await place.compare()
        oldest = min(numbers(str(one["redis_version"])) for one in facts)
        agreement.sharded_wakes = oldest >= SHARDED_WAKES
        try:
            await agreement.establish(place, down)
        except OldLayout:
            await migrate(place, namespace)
            await agreement.establish(place, down)
        durable = all(one.get("appendfsync") == "always" and one["aof_enabled"] for one in facts)
        promised = msgspec.structs.replace(
            PROMISES[place.kind],
            durable=durable,
            pauses=settings.failover_pause,
            placement="crc32" if agreement.crc32_placement else "rendezvous",
        )
        source = VerifiedSource(place, layout, promised, world, ttl)
        source.agreement = agreement
        await _rehearse(place, layout, source.name)
        await source.register()
    except BaseException as error:
        await place.close()
        if isinstance(error, Fault) and not (settings.tls or taken_apart(settings.url).tls):
            suspect_tls(error)
        raise
    return source


async def pending_migration(
    settings: RedisSettings, namespace: str, world: World
) -> PendingMigration | None:
    """Return what has to be migrated, without changing anything. Raises `Fault`."""
    place = _place_for(settings, Maker(settings, world), Layout(namespace))
    try:
        return await find_pending(place, namespace)
    finally:
        await place.close()


def _place_for(settings: RedisSettings, maker: Maker, layout: Layout) -> Place:
    """Return the server, Sentinel primary or cluster slot that has the keys of ``layout``."""
    if settings.sentinel is not None:
        return Primary(maker, settings.sentinel)
    if settings.cluster is not None:
        return Slot(maker, settings.cluster, layout.prefix)
    return maker.single()


async def _facts(place: Place, down: dict[Server, Fault]) -> list[Mapping[str, Any]]:
    """Read and check each server's INFO. Cluster nodes that fail are added to ``down``."""
    found: list[Mapping[str, Any]] = []
    failure: Fault | None = None
    servers = await place.servers()
    for server in (*servers, *place.sentinels) if isinstance(place, Primary) else servers:
        if secret_of(server.client) and (way := exposed(server.client)):
            log.warning("Redis at %s %s: %s", server.name, *way)
    for server in servers:
        try:
            facts = await server.facts("append*")
            check(facts, server.name, cluster=place.kind == "cluster")
            found.append(facts)
        except Fault as fault:
            failure = down[server] = fault
            if place.kind == "cluster":
                log.warning("%s: what is there can't be used until it is back", fault)
    if not found and failure is not None:
        raise failure
    return found


async def _rehearse(place: Place, layout: Layout, name: str) -> None:
    """Send now, not with a job held, all that will ever be sent, in one round trip.

    With a session of one's own, number 0, and a VM that is called nothing and gets no value. What
    is not here was sent before: INFO, and what finds the servers; SUBSCRIBE comes next.
    """
    me = f"{name}.0"
    key = layout.session(me)
    commit = layout.commit("", ABSENT, None, (me, me))
    append = layout.append("", b"", me)
    commands: list[Command] = [
        ("SET", key, session_value("0", 1000, ""), "PX", 1000),
        ("GET", key),
        ("PEXPIRE", key, 1000),
        ("PTTL", key),
        ("TIME",),
        ("SCAN", 0, "MATCH", layout.vms + b"*", "COUNT", 1),
        (*(layout.publish or ("PUBLISH",)), layout.session(name), b""),
        ("PING",),
        ("DEL", layout.vm("")),
        # Last, as a script is refused without the name of what it may not do.
        ("EVAL", COMMIT.text, *commit),
        ("EVALSHA", COMMIT.digest, *commit),
        ("EVAL", APPEND.text, *append),
        ("EVALSHA", APPEND.digest, *append),
        ("EVAL", SETTLE.text, 1, key, 1),
        ("EVALSHA", SETTLE.digest, 1, key, 2),
        ("EVAL", OVERDUE.text, 1, key, 2000),
        ("EVALSHA", OVERDUE.digest, 1, key, 2000),
        ("DEL", key),
    ]
    if place.kind == "cluster":
        commands.append(("ASKING",))
    replies = await place.exchange(commands, change=True)
    for command, reply in zip(commands, replies, strict=True):
        if isinstance(reply, Fault):
            text = f"{reply.text} (in rehearsing {command[0]})"
            raise Fault(text, reply.advice, why=reply.why, unfit=reply.unfit)


def check(facts: Mapping[str, Any], name: str, *, cluster: bool = False) -> None:
    """Refuse a server (its INFO) that can't keep the store's word. Raises `ConfigError`."""
    where = f"Redis at {name}"
    version = str(facts.get("redis_version", "0"))
    primary = f"{facts.get('master_host')}:{facts.get('master_port')}"
    replica = facts.get("role") != "master"
    if cluster and replica:  # as it just said that it is none: somebody moves the cluster about
        raise Fault(f"{where} is a replica of {primary} by now")
    wrong = ""
    if numbers(version) < OLDEST:
        wrong = f"is version {version}: {OLDEST[0]}.{OLDEST[1]} or later is needed"
    elif "sentinel" in (facts.get("redis_mode"), facts.get("server_mode")):  # Valkey's name
        wrong = "is a sentinel: name it in redis.sentinel.hosts"
    elif replica:
        wrong = f"is a replica of {primary}: point redis.url at the primary"
    elif facts.get("cluster_enabled") and not cluster:
        wrong = "is a node of a Redis Cluster: name it in redis.cluster.hosts"
    elif policy := evicting(facts):
        wrong = f"{policy}: {NO_EVICTION}"
    if wrong:
        raise ConfigError(f"{where} {wrong}")
    if not facts.get("aof_enabled"):
        log.warning(
            "%s has no append-only file: jobs that are held when it restarts are forgotten; "
            "set appendonly yes",
            where,
        )


def numbers(version: str) -> tuple[int, ...]:
    """The first two numbers of a version."""
    return tuple(int(part) for part in version.split(".")[:2] if part.isdigit())
