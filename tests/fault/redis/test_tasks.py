"""The asyncio Redis store: many tasks share one connection and its round trips."""

from __future__ import annotations

import asyncio
import contextlib
import gc
from pathlib import Path
from typing import Any

import pytest
import redis.asyncio
from redis._parsers import _AsyncRESP2Parser

from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Missed, Woken
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import ClusterSettings, RedisSettings, SentinelSettings
from distjob_redis.settings import _WithFactory
from support.backends.redis import TTL, open_async_store
from support.backends.redis_aio import (
    TASK_COUNT,
    async_store,
    commit_concurrently,
    committed,
    raw_client,
    result_or_error,
    run_on_loop,
)
from support.servers import RedisCluster, RedisSentinel, RedisServer


def test_cancellation_while_connecting_is_not_lost(
    redis_server: RedisServer, fresh_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Python 3.11's `asyncio.wait_for`, used by redis-py, can swallow a cancellation.

    Closing the store, as a cancelled `connect` does, would then hang.
    """
    send_packed_command = redis.asyncio.Connection._send_packed_command

    async def send_then_cancel(connection: redis.asyncio.Connection, command: Any) -> None:
        await send_packed_command(connection, command)
        for task in asyncio.all_tasks():
            if "distjob-redis" in task.get_name():  # the connection task
                task.cancel()

    async def test() -> None:
        with pytest.raises(BackendUnavailable):
            async with async_store(redis_server.port, fresh_namespace):
                pass

    monkeypatch.setattr(redis.asyncio.Connection, "_send_packed_command", send_then_cancel)
    run_on_loop(test)


def test_commits_share_a_connection_and_round_trips(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    async def test() -> None:
        async with raw_client(redis_server) as admin:
            before = {client["id"] for client in await admin.client_list()}
            async with async_store(redis_server.port, fresh_namespace) as store:
                session = await store.open_session(TTL, "me")
                reads = (await admin.info("stats")).get("total_reads_processed")
                replies = await commit_concurrently(store, session, TASK_COUNT)
                after = (await admin.info("stats")).get("total_reads_processed")
                assert all(isinstance(reply, Committed) for reply in replies)
                store_clients = [
                    client for client in await admin.client_list() if client["id"] not in before
                ]
                subscribed = [client for client in store_clients if client["sub"] != "0"]
                # One for the commits, one for renewals, and the subscription.
                assert (len(store_clients), len(subscribed)) == (3, 1)
                if reads is not None:
                    # The server needed few socket reads, so the commits were pipelined.
                    assert after - reads < 20
            async with asyncio.timeout(5.0):  # the server notices the disconnect slightly later
                while {client["id"] for client in await admin.client_list()} != before:
                    await asyncio.sleep(0.01)

    run_on_loop(test)


@pytest.mark.parametrize("parser", ["hiredis", "Python"])
def test_store_works_with_each_parser(
    redis_server: RedisServer,
    fresh_namespace: str,
    monkeypatch: pytest.MonkeyPatch,
    parser: str,
) -> None:
    extra: dict[str, Any] = {}
    if parser == "Python":
        monkeypatch.setattr("redis.asyncio.connection.HIREDIS_AVAILABLE", False, raising=False)
        extra["parser_class"] = _AsyncRESP2Parser

    def make(module: Any, options: dict[str, Any]) -> Any:
        pool = module.ConnectionPool(**options | extra)
        return module.Redis.from_pool(pool)

    async def test() -> None:
        async with async_store(
            redis_server.port, fresh_namespace, kind=_WithFactory, make=make
        ) as store:
            session = await store.open_session(TTL, "me \N{SNOWMAN}")
            replies = await commit_concurrently(store, session, TASK_COUNT, b"x" * 5000)
            assert all(isinstance(reply, Committed) for reply in replies)
            assert {vm async for vm, _ in store.scan()} == {f"vm-{n}" for n in range(TASK_COUNT)}
            assert (await store.read("nobody's")).version == ABSENT
            version = await committed(store, "vm", session, session)
            assert list(await store.receive(session, 5.0)) == [Woken("vm", version, b"x")]
            assert list(await store.receive(session, 0.1)) == []
            assert await store.keep_alive(session)

    run_on_loop(test)


def test_lost_connection_is_reported(proxy: Proxy, fresh_namespace: str) -> None:
    async def test() -> None:
        async with async_store(proxy.port, fresh_namespace, timeout=0.5) as store:
            session = await store.open_session(TTL, "me")
            proxy.drop_next_reply(to=b"EVALSHA")
            for outcome in await commit_concurrently(store, session, TASK_COUNT):
                assert isinstance(outcome, BackendUnavailable)
                # `unanswered`: the commit may have been applied.
                assert outcome.unanswered
            proxy.cut()
            assert Missed() in await store.receive(session, 5.0)
            version = await committed(store, "vm", session, session)
            assert list(await store.receive(session, 5.0)) == [Woken("vm", version, b"x")]
            proxy.stall()
            started = clock.monotonic()
            assert isinstance(await result_or_error(store.read("vm")), BackendUnavailable)
            assert clock.monotonic() - started < 2.0
            proxy.flow()

    run_on_loop(test)


@pytest.mark.parametrize("kind", ["url", "sentinel", "cluster"])
def test_close_leaves_no_connection(
    kind: str, request: pytest.FixtureRequest, fresh_namespace: str
) -> None:
    async def test() -> None:
        before = count_sockets()
        for _ in range(3):
            store = await open_async_store(settings_of(kind, request), fresh_namespace)
            session = await store.open_session(TTL, "me")
            await commit_concurrently(store, session, TASK_COUNT)
            assert await store.keep_alive(session)
            version = await committed(store, "vm", session, session)
            assert list(await store.receive(session, 5.0)) == [Woken("vm", version, b"x")]
            assert count_sockets() > before
            await store.close()
            # Transports close their sockets in later iterations of the event loop.
            for _ in range(5):
                await asyncio.sleep(0)
            assert count_sockets() == before
            assert len(asyncio.all_tasks()) == 1

    settings_of(kind, request)  # starts the servers
    run_on_loop(test)


def settings_of(kind: str, request: pytest.FixtureRequest) -> RedisSettings:
    """Return the settings for the topology ``kind``, and start its servers if necessary."""
    if kind == "url":
        return RedisSettings(url=request.getfixturevalue("redis_server").url)
    if kind == "sentinel":
        deployment: RedisSentinel = request.getfixturevalue("redis_sentinel")
        hosts = tuple(f"{host}:{port}" for host, port in deployment.sentinels)
        return RedisSettings(sentinel=SentinelSettings(hosts=hosts, name=deployment.name))
    nodes: RedisCluster = request.getfixturevalue("redis_cluster")
    hosts = tuple(f"{host}:{port}" for host, port in nodes.startup)
    return RedisSettings(cluster=ClusterSettings(hosts=hosts))


def count_sockets() -> int:
    """Return the number of open sockets in this process."""
    gc.collect()  # closes the sockets that other tests have leaked
    found = 0
    for file in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            found += str(file.readlink()).startswith("socket:")
    return found


def test_replies_match_requests_after_script_flush(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    async def test() -> None:
        async with (
            async_store(redis_server.port, fresh_namespace) as store,
            raw_client(redis_server) as admin,
        ):
            session = await store.open_session(TTL, "me")
            await admin.script_flush()
            replies = await commit_concurrently(store, session, TASK_COUNT)
            assert all(isinstance(reply, Committed) for reply in replies)
            found = [await store.read(f"vm-{n}") for n in range(TASK_COUNT)]
            assert [value.version for value in found] == [reply.version for reply in replies]

    run_on_loop(test)
