"""The Redis store on asyncio: many tasks share one connection, and its round trips."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from pathlib import Path
from typing import Any

import pytest
import redis.asyncio
from redis._parsers import _AsyncRESP2Parser, _AsyncRESP3Parser

from distjob import clock
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Missed, Woken
from distjob.testing.contract.faults.proxy import Proxy
from distjob_redis import ClusterSettings, RedisRecipe, RedisSettings, SentinelSettings
from distjob_redis.client import wire
from support.backends.redis import TTL, connected_async
from support.backends.redis_aio import MANY, asking, at_once, committed, on_loop, opened, result
from support.servers import RedisCluster, RedisSentinel, RedisServer


def test_a_cancellation_is_not_lost_while_it_connects(
    redis_server: RedisServer, fresh_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`asyncio.wait_for` of Python 3.11, in redis-py, loses one that comes as a command is sent.
    Who closed the store, as a cancelled `connect` does, then waited for ever.
    """
    sent = redis.asyncio.Connection._send_packed_command

    async def cancelled(connection: redis.asyncio.Connection, command: Any) -> None:
        await sent(connection, command)
        for task in asyncio.all_tasks():
            if "distjob-redis" in task.get_name():  # the one that connects
                task.cancel()

    async def steps() -> None:
        with pytest.raises(BackendUnavailable):
            async with opened(redis_server.port, fresh_namespace):
                pass

    monkeypatch.setattr(redis.asyncio.Connection, "_send_packed_command", cancelled)
    on_loop(steps)


def test_commits_share_a_connection_and_round_trips(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    async def test() -> None:
        async with asking(redis_server) as admin:
            before = {one["id"] for one in await admin.client_list()}
            async with opened(redis_server.port, fresh_namespace) as store:
                me = await store.open_session(TTL, "me")
                reads = (await admin.info("stats")).get("total_reads_processed")
                replies = await at_once(store, me, MANY)
                after = (await admin.info("stats")).get("total_reads_processed")
                assert all(isinstance(reply, Committed) for reply in replies)
                ours = [one for one in await admin.client_list() if one["id"] not in before]
                subscribed = [one for one in ours if one["sub"] != "0"]
                assert (len(ours), len(subscribed)) == (2, 1)
                if reads is not None:
                    assert after - reads < 20
            async with asyncio.timeout(5.0):  # the server hears of the end a moment later
                while {one["id"] for one in await admin.client_list()} != before:
                    await asyncio.sleep(0.01)

    on_loop(test)


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("by", ["hiredis", "public names", "redis-py's parser"])
def test_with_and_without_hiredis_and_private_names(
    redis_server: RedisServer,
    fresh_namespace: str,
    monkeypatch: pytest.MonkeyPatch,
    protocol: int,
    by: str,
) -> None:
    more: dict[str, Any] = {}
    if by != "hiredis":
        monkeypatch.setattr(wire, "_private_streams", lambda _: None)
    if by == "redis-py's parser":
        monkeypatch.setattr(wire, "hiredis", None)
        monkeypatch.setattr("redis.asyncio.connection.HIREDIS_AVAILABLE", False, raising=False)
        more["parser_class"] = _AsyncRESP2Parser if protocol == 2 else _AsyncRESP3Parser

    def make(module: Any, options: dict[str, Any]) -> Any:
        pool = module.ConnectionPool(**options | {"protocol": protocol} | more)
        return module.Redis.from_pool(pool)

    async def test() -> None:
        async with opened(redis_server.port, fresh_namespace, kind=RedisRecipe, make=make) as store:
            me = await store.open_session(TTL, "me \N{SNOWMAN}")
            replies = await at_once(store, me, MANY, b"x" * 5000)
            assert all(isinstance(reply, Committed) for reply in replies)
            assert {vm async for vm, _ in store.scan()} == {f"vm-{n}" for n in range(MANY)}
            assert (await store.read("nobody's")).version == ABSENT
            version = await committed(store, "vm", me, me)
            assert list(await store.receive(me, 5.0)) == [Woken("vm", version, b"x")]
            assert list(await store.receive(me, 0.1)) == []
            assert await store.keep_alive(me)

    on_loop(test)


def test_by_public_names_a_lost_connection_is_unanswered_and_missed(
    proxy: Proxy, fresh_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wire, "_private_streams", lambda _: None)

    async def test() -> None:
        async with opened(proxy.port, fresh_namespace, timeout=0.5) as store:
            me = await store.open_session(TTL, "me")
            proxy.drop_next_reply(to=b"EVALSHA")
            for told in await at_once(store, me, MANY):
                assert isinstance(told, BackendUnavailable)
                assert told.unanswered
            proxy.cut()
            assert Missed() in await store.receive(me, 5.0)
            version = await committed(store, "vm", me, me)
            assert list(await store.receive(me, 5.0)) == [Woken("vm", version, b"x")]
            proxy.stall()
            begun = clock.monotonic()
            assert isinstance(await result(store.read("vm")), BackendUnavailable)
            assert clock.monotonic() - begun < 2.0
            proxy.flow()

    on_loop(test)


@pytest.mark.parametrize("kind", ["url", "sentinel", "cluster"])
def test_close_leaves_no_connection(
    kind: str, request: pytest.FixtureRequest, fresh_namespace: str
) -> None:
    async def test() -> None:
        before = sockets()
        for _ in range(3):
            store = await connected_async(settings_of(kind, request), fresh_namespace)
            me = await store.open_session(TTL, "me")
            await at_once(store, me, MANY)
            assert await store.keep_alive(me)
            version = await committed(store, "vm", me, me)
            assert list(await store.receive(me, 5.0)) == [Woken("vm", version, b"x")]
            assert sockets() > before
            await store.close()
            for _ in range(5):
                await asyncio.sleep(0)
            assert sockets() == before
            assert len(asyncio.all_tasks()) == 1

    settings_of(kind, request)  # starts it
    on_loop(test)


def settings_of(kind: str, request: pytest.FixtureRequest) -> RedisSettings:
    if kind == "url":
        return RedisSettings(url=request.getfixturevalue("redis_server").url)
    if kind == "sentinel":
        there: RedisSentinel = request.getfixturevalue("redis_sentinel")
        hosts = tuple(f"{host}:{port}" for host, port in there.sentinels)
        return RedisSettings(sentinel=SentinelSettings(hosts=hosts, name=there.name))
    nodes: RedisCluster = request.getfixturevalue("redis_cluster")
    hosts = tuple(f"{host}:{port}" for host, port in nodes.startup)
    return RedisSettings(cluster=ClusterSettings(hosts=hosts))


def sockets() -> int:
    """How many this process has."""
    gc.collect()  # those of other tests that nobody closed
    found = 0
    for file in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            found += str(file.readlink()).startswith("socket:")
    return found


def test_replies_stay_in_step_when_a_script_was_forgotten(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    async def test() -> None:
        async with opened(redis_server.port, fresh_namespace) as store, asking(redis_server) as it:
            me = await store.open_session(TTL, "me")
            await it.script_flush()
            replies = await at_once(store, me, MANY)
            assert all(isinstance(reply, Committed) for reply in replies)
            found = [await store.read(f"vm-{n}") for n in range(MANY)]
            assert [one.version for one in found] == [reply.version for reply in replies]

    on_loop(test)
