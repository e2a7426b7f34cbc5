"""The asyncio Redis store when its connection is cut, hangs or cannot be opened.

An error is ``unanswered`` if the request may have been applied. The event `Missed` says that
wake-ups (messages about changed records) may be lost.
"""

from __future__ import annotations

import asyncio
import errno
import threading
from typing import Any

import pytest
from redis.credentials import CredentialProvider

from distjob._util import clock
from distjob.backend.connection import StoreError
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Missed, Woken
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import ClusterSettings, RedisSettings
from distjob_redis.client import aio as aio_client
from distjob_redis.client.aio import AsyncServer
from distjob_redis.settings import _WithFactory
from support.backends.redis import TTL, StreamingProvider, connection_of, open_async_store
from support.backends.redis_aio import (
    TASK_COUNT,
    async_store,
    commit_concurrently,
    committed,
    raw_client,
    result_or_error,
    run_on_loop,
)
from support.servers import RedisCluster, RedisServer


def test_lost_connection_fails_all_sent_commits_and_then_reconnects(
    proxy: Proxy, redis_server: RedisServer, fresh_namespace: str
) -> None:
    async def test() -> None:
        async with async_store(proxy.port, fresh_namespace) as store:
            session = await store.open_session(TTL, "me")
            proxy.drop_next_reply(to=b"EVALSHA")
            replies = await commit_concurrently(store, session, TASK_COUNT)
            assert all(isinstance(reply, BackendUnavailable) for reply in replies)
            assert all(reply.unanswered for reply in replies)
            retried = await commit_concurrently(store, session, TASK_COUNT)
            assert not any(isinstance(reply, Exception) for reply in retried)
            versions = {(await store.read(f"vm-{n}")).version for n in range(TASK_COUNT)}
            assert len(versions) == TASK_COUNT

    run_on_loop(test)


def test_unsent_command_is_sent_on_the_next_connection(proxy: Proxy, fresh_namespace: str) -> None:
    """The command is queued before the store has noticed the loss of the old connection."""

    async def test() -> None:
        async with async_store(proxy.port, fresh_namespace) as store:
            session = await store.open_session(TTL, "me")
            proxy.stall()
            sent = asyncio.create_task(
                result_or_error(store.commit("sent", ABSENT, b"x", session, ()))
            )
            await asyncio.sleep(0.05)
            (server,) = await connection_of(store).router.servers()
            server.pipeline.wire._transport.abort()
            proxy.flow()
            assert isinstance(await store.commit("not yet", ABSENT, b"x", session, ()), Committed)
            assert (await sent).unanswered

    run_on_loop(test)


@pytest.mark.parametrize("code", ["LOADING", "NOAUTH"])
def test_reply_that_redis_py_counts_as_a_connection_error_rejects_only_its_command(
    redis_server: RedisServer, fresh_namespace: str, code: str
) -> None:
    """Otherwise the write after it would be reported as rejected, although Redis has applied it."""

    async def test() -> None:
        async with async_store(redis_server.port, fresh_namespace) as store:
            (server,) = await connection_of(store).router.servers()
            reject = "EVAL", f"return redis.error_reply('{code} not now')", 0
            write = "SET", fresh_namespace, "x", "EX", 60
            [rejected], [written] = await asyncio.gather(
                *(server.send([command], is_write=True) for command in (reject, write))
            )
            assert (rejected.applied, written) == ("no", b"OK")

    run_on_loop(test)


def test_tcp_timeout_is_not_taken_for_a_nil_reply(proxy: Proxy, fresh_namespace: str) -> None:
    async def test() -> None:
        async with async_store(proxy.port, fresh_namespace) as store:
            (server,) = await connection_of(store).router.servers()
            await server.send([("PING",)], is_write=False)
            proxy.stall()
            read = asyncio.create_task(server.send([("GET", fresh_namespace)], is_write=False))
            while not server.pipeline.sent:
                await asyncio.sleep(0)
            stream = server.pipeline.wire._connection._reader
            stream.set_exception(OSError(errno.ETIMEDOUT, "Connection timed out"))
            with pytest.raises(StoreError):
                await read
            proxy.flow()

    run_on_loop(test)


class _FlakyProvider(CredentialProvider):
    """A provider of credentials that may fail, or hang."""

    def __init__(self) -> None:
        self.error: Exception | None = None
        self.called = asyncio.Event()
        self.unblocked = asyncio.Event()
        self.unblocked.set()

    def make(self, module: Any, options: dict[str, Any]) -> Any:
        self.client = module.Redis(**options, credential_provider=self)
        return self.client

    async def get_credentials_async(self) -> tuple[str, str]:
        self.called.set()
        await self.unblocked.wait()
        if self.error is not None:
            raise self.error
        return "default", "any"


def test_credential_provider_error_is_reported_and_recovered_from(
    proxy: Proxy, fresh_namespace: str
) -> None:
    async def test() -> None:
        provider = _FlakyProvider()
        async with async_store(
            proxy.port, fresh_namespace, kind=_WithFactory, make=provider.make
        ) as store:
            session = await store.open_session(TTL, "me")
            provider.error = RuntimeError("token service: 503")
            proxy.cut()
            for outcome in await asyncio.gather(
                *(result_or_error(store.read("vm")) for _ in range(3))
            ):
                assert "RuntimeError: token service: 503" in str(outcome)
            with pytest.raises(BackendUnavailable, match="503"):
                await store.receive(session, 5.0)
            provider.error = None
            await committed(store, "vm", session, session)
            assert Missed() in await store.receive(session, 5.0)

    run_on_loop(test)


def test_connection_with_a_cancelled_login_is_not_reused(
    proxy: Proxy, fresh_namespace: str
) -> None:
    """redis-py returns such a connection to the pool as if its login had finished."""

    async def test() -> None:
        provider = _FlakyProvider()
        async with async_store(
            proxy.port, fresh_namespace, kind=_WithFactory, make=provider.make
        ) as store:
            session = await store.open_session(TTL, "me")
            provider.unblocked.clear()
            proxy.cut()
            provider.called.clear()
            receiving = asyncio.create_task(store.receive(session, 5.0))
            await provider.called.wait()
            receiving.cancel()
            await asyncio.wait([receiving])
            idle = provider.client.connection_pool._available_connections
            assert not any(connection.is_connected for connection in idle)
            provider.unblocked.set()
            assert Missed() in await store.receive(session, 5.0)

    run_on_loop(test)


def test_connection_that_closes_during_the_login_is_released(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    """The user's connect function cuts the connection."""

    async def test() -> None:
        clients = []
        cut = True

        async def on_connect_then_cut(connection: Any) -> None:
            await connection.on_connect()
            if cut:
                connection._writer.transport.abort()
                await asyncio.sleep(0)

        def make(module: Any, options: dict[str, Any]) -> Any:
            clients.append(module.Redis(**options, redis_connect_func=on_connect_then_cut))
            return clients[-1]

        with pytest.raises(BackendUnavailable):
            async with async_store(
                redis_server.port, fresh_namespace, kind=_WithFactory, make=make
            ):
                pass
        assert not clients[0].connection_pool._in_use_connections
        cut = False
        async with async_store(
            redis_server.port, fresh_namespace, kind=_WithFactory, make=make
        ) as store:
            assert (await store.read("vm")).version == ABSENT

    run_on_loop(test)


def test_connection_cut_while_the_loop_is_blocked_fails_no_command(
    proxy: Proxy, fresh_namespace: str
) -> None:
    """A command that was not sent yet goes out on the next connection."""

    async def test() -> None:
        async with async_store(proxy.port, fresh_namespace) as store:
            session = await store.open_session(TTL, "me")
            for _ in range(3):
                proxy.cut()  # the store cannot notice this until the event loop runs again
                replies = await commit_concurrently(store, session, TASK_COUNT)
                assert not any(isinstance(reply, Exception) for reply in replies)

    run_on_loop(test)


def test_unreachable_server_fails_all_requests_together(
    proxy: Proxy, fresh_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The requests share one connection attempt, instead of each waiting for its own timeout."""
    attempts = []
    open_connection = AsyncServer.open_connection

    def count_requests(server):
        attempts.append(server)
        return open_connection(server)

    async def test() -> None:
        async with async_store(proxy.port, fresh_namespace, timeout=0.5) as store:
            session = await store.open_session(TTL, "me")
            proxy.refuse()
            replies = await commit_concurrently(store, session, TASK_COUNT)
            assert all(isinstance(reply, BackendUnavailable) for reply in replies)
            assert not any(reply.unanswered for reply in replies)
            proxy.accept()
            proxy.stall()  # TCP connects, but the login gets no reply
            monkeypatch.setattr(AsyncServer, "open_connection", count_requests)
            replies = await commit_concurrently(store, session, TASK_COUNT)
            assert len(attempts) == 1
            assert all(isinstance(reply, BackendUnavailable) for reply in replies)
            proxy.flow()
            replies = await commit_concurrently(store, session, 1)
            assert isinstance(replies[0], Committed | BackendUnavailable)

    run_on_loop(test)


def test_blocked_loop_does_not_time_out_a_reply_that_has_arrived(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    async def test() -> None:
        async with async_store(redis_server.port, fresh_namespace, timeout=0.2) as store:
            session = await store.open_session(TTL, "me")
            tasks = [asyncio.create_task(store.commit("vm", ABSENT, b"x", session, ()))]
            for _ in range(3):
                await asyncio.sleep(0)  # lets the command be sent
            threading.Event().wait(0.5)
            assert isinstance(await tasks[0], Committed)

    run_on_loop(test)


def test_connection_with_old_credentials_is_replaced_after_its_last_reply(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    """redis-py's pool would re-authenticate the connection only when the store releases it."""
    provider = StreamingProvider()

    def make(module: Any, options: dict[str, Any]) -> Any:
        return module.Redis(**options, credential_provider=provider, max_connections=1)

    async def test() -> None:
        async with (
            async_store(redis_server.port, fresh_namespace, kind=_WithFactory, make=make) as store,
            raw_client(redis_server) as admin,
        ):
            session = await store.open_session(TTL, "me")
            before = {client["id"] for client in await admin.client_list()}
            tasks = [
                asyncio.create_task(commit_concurrently(store, session, TASK_COUNT))
                for _ in range(2)
            ]
            await asyncio.sleep(0)
            await provider.send_token(object())
            tasks.append(asyncio.create_task(commit_concurrently(store, session, TASK_COUNT)))
            for task in tasks:
                assert not any(isinstance(reply, Exception) for reply in await task)
            # If the new connection is slow to open, the old one serves the calls meanwhile.
            async with asyncio.timeout(20):
                while before <= (after := {client["id"] for client in await admin.client_list()}):
                    await asyncio.sleep(0.01)
            assert (len(before - after), len(after - before)) == (1, 1)

    run_on_loop(test)


# -- receiving ------------------------------------------------------------------------------------


def test_subscription_with_too_many_unread_messages_reports_missed(
    redis_server: RedisServer, fresh_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(aio_client, "MAX_UNREAD_BYTES", 10_000)

    async def test() -> None:
        async with async_store(redis_server.port, fresh_namespace) as store:
            session = await store.open_session(TTL, "me")
            for number in range(TASK_COUNT):
                await store.commit(f"vm-{number}", ABSENT, b"x" * 100, session, (session,))
            events: list[Any] = []
            while Missed() not in events:
                outcome = await result_or_error(store.receive(session, 5.0))
                if not isinstance(outcome, BackendUnavailable):
                    events += outcome
            assert len(events) < TASK_COUNT / 2
            version = await committed(store, "vm", session, session)
            assert list(await store.receive(session, 5.0)) == [Woken("vm", version, b"x")]

    run_on_loop(test)


def test_hung_cluster_fails_all_requests_together(
    redis_cluster: RedisCluster, fresh_namespace: str
) -> None:
    async def test() -> None:
        hosts = tuple(f"{host}:{port}" for host, port in redis_cluster.startup)
        settings = RedisSettings(cluster=ClusterSettings(hosts=hosts), timeout=0.3)
        store = await open_async_store(settings, fresh_namespace)
        session = await store.open_session(60.0, "me")
        await commit_concurrently(store, session, TASK_COUNT)
        for node in redis_cluster.nodes:
            node.pause()
        try:
            for _ in range(2):  # the second round must refresh the slot map first
                started = clock.monotonic()
                replies = await commit_concurrently(store, session, TASK_COUNT)
                assert clock.monotonic() - started < 10.0
                assert all(isinstance(reply, BackendUnavailable) for reply in replies)
        finally:
            for node in redis_cluster.nodes:
                node.resume()
        await store.close()

    run_on_loop(test)
