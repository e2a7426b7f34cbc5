"""The Redis store on asyncio: its connection is cut, hangs, or can't be made."""

from __future__ import annotations

import asyncio
import threading
from typing import Any

import pytest
from redis.credentials import CredentialProvider

from distjob import clock
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Missed, Woken
from distjob.testing.contract.faults.proxy import Proxy
from distjob_redis import ClusterSettings, RedisRecipe, RedisSettings
from distjob_redis.client import aio as aio_client
from support.backends.redis import TTL, connected_async, source_of
from support.backends.redis_aio import MANY, asking, at_once, committed, on_loop, opened, result
from support.servers import RedisCluster, RedisServer


def test_a_lost_connection_leaves_all_unanswered_and_the_next_one_serves(
    proxy: Proxy, redis_server: RedisServer, fresh_namespace: str
) -> None:
    async def test() -> None:
        async with opened(proxy.port, fresh_namespace) as store:
            me = await store.open_session(TTL, "me")
            proxy.drop_next_reply(to=b"EVALSHA")
            replies = await at_once(store, me, MANY)
            assert all(isinstance(one, BackendUnavailable) for one in replies)
            assert all(one.unanswered for one in replies)
            again = await at_once(store, me, MANY)
            assert not any(isinstance(one, Exception) for one in again)
            versions = {(await store.read(f"vm-{n}")).version for n in range(MANY)}
            assert len(versions) == MANY

    on_loop(test)


def test_what_was_not_sent_goes_out_on_the_next_connection(
    proxy: Proxy, fresh_namespace: str
) -> None:
    """Though the loss of the old one was not looked at yet."""

    async def test() -> None:
        async with opened(proxy.port, fresh_namespace) as store:
            me = await store.open_session(TTL, "me")
            proxy.stall()
            sent = asyncio.create_task(result(store.commit("sent", ABSENT, b"x", me, ())))
            await asyncio.sleep(0.05)
            (server,) = await source_of(store).router.servers()
            server._wire._writer.transport.abort()
            proxy.flow()
            assert isinstance(await store.commit("not yet", ABSENT, b"x", me, ()), Committed)
            assert (await sent).unanswered

    on_loop(test)


class _Moody(CredentialProvider):
    """A provider of credentials that may fail, or hang."""

    def __init__(self) -> None:
        self.error: Exception | None = None
        self.asked = asyncio.Event()
        self.answers = asyncio.Event()
        self.answers.set()

    def make(self, module: Any, options: dict[str, Any]) -> Any:
        self.client = module.Redis(**options, credential_provider=self)
        return self.client

    async def get_credentials_async(self) -> tuple[str, str]:
        self.asked.set()
        await self.answers.wait()
        if self.error is not None:
            raise self.error
        return "default", "any"


def test_credentials_that_can_not_be_had_once(proxy: Proxy, fresh_namespace: str) -> None:
    async def test() -> None:
        moody = _Moody()
        async with opened(proxy.port, fresh_namespace, kind=RedisRecipe, make=moody.make) as store:
            me = await store.open_session(TTL, "me")
            moody.error = RuntimeError("token service: 503")
            proxy.cut()
            for told in await asyncio.gather(*(result(store.read("vm")) for _ in range(3))):
                assert "RuntimeError: token service: 503" in str(told)
            with pytest.raises(BackendUnavailable, match="503"):
                await store.receive(me, 5.0)
            moody.error = None
            await committed(store, "vm", me, me)
            assert Missed() in await store.receive(me, 5.0)

    on_loop(test)


def test_a_connection_whose_greeting_was_cancelled_is_not_used(
    proxy: Proxy, fresh_namespace: str
) -> None:
    """Redis-py puts it back into the pool as if it had logged in."""

    async def test() -> None:
        moody = _Moody()
        async with opened(proxy.port, fresh_namespace, kind=RedisRecipe, make=moody.make) as store:
            me = await store.open_session(TTL, "me")
            moody.answers.clear()
            proxy.cut()
            moody.asked.clear()
            receiving = asyncio.create_task(store.receive(me, 5.0))
            await moody.asked.wait()
            receiving.cancel()
            await asyncio.wait([receiving])
            idle = moody.client.connection_pool._available_connections
            assert not any(connection.is_connected for connection in idle)
            moody.answers.set()
            assert Missed() in await store.receive(me, 5.0)

    on_loop(test)


def test_a_connection_that_ends_as_it_is_made_goes_back(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    """The user's own greeting cuts it: the pool has nothing in use then."""

    async def test() -> None:
        clients = []
        cut = True

        async def greet(connection: Any) -> None:
            await connection.on_connect()
            if cut:
                connection._writer.transport.abort()
                await asyncio.sleep(0)

        def make(module: Any, options: dict[str, Any]) -> Any:
            clients.append(module.Redis(**options, redis_connect_func=greet))
            return clients[-1]

        with pytest.raises(BackendUnavailable):
            async with opened(redis_server.port, fresh_namespace, kind=RedisRecipe, make=make):
                pass
        assert not clients[0].connection_pool._in_use_connections
        cut = False
        async with opened(redis_server.port, fresh_namespace, kind=RedisRecipe, make=make) as store:
            assert (await store.read("vm")).version == ABSENT

    on_loop(test)


def test_a_connection_cut_while_the_loop_was_held_up_costs_nothing(
    proxy: Proxy, fresh_namespace: str
) -> None:
    """A command that was not sent yet goes out on the next connection."""

    async def test() -> None:
        async with opened(proxy.port, fresh_namespace) as store:
            me = await store.open_session(TTL, "me")
            for _ in range(3):
                proxy.cut()  # and the loop has had no turn since
                replies = await at_once(store, me, MANY)
                assert not any(isinstance(one, Exception) for one in replies)

    on_loop(test)


def test_who_can_not_be_reached_is_told_to_all_at_once(proxy: Proxy, fresh_namespace: str) -> None:
    async def test() -> None:
        async with opened(proxy.port, fresh_namespace, timeout=0.5) as store:
            me = await store.open_session(TTL, "me")
            proxy.refuse()
            replies = await at_once(store, me, MANY)
            assert all(isinstance(one, BackendUnavailable) for one in replies)
            assert not any(one.unanswered for one in replies)
            proxy.accept()
            proxy.stall()  # connected to, but never greeted
            begun = clock.monotonic()
            replies = await at_once(store, me, MANY)
            assert clock.monotonic() - begun < 3.0
            assert all(isinstance(one, BackendUnavailable) for one in replies)
            proxy.flow()
            replies = await at_once(store, me, 1)
            assert isinstance(replies[0], Committed | BackendUnavailable)

    on_loop(test)


def test_a_loop_that_is_held_up_loses_no_reply(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    async def test() -> None:
        async with opened(redis_server.port, fresh_namespace, timeout=0.2) as store:
            me = await store.open_session(TTL, "me")
            tasks = [asyncio.create_task(store.commit("vm", ABSENT, b"x", me, ()))]
            for _ in range(3):
                await asyncio.sleep(0)  # it has been sent
            threading.Event().wait(0.5)
            assert isinstance(await tasks[0], Committed)

    on_loop(test)


def test_a_connection_with_old_credentials_is_left_when_all_is_answered(
    redis_server: RedisServer, fresh_namespace: str
) -> None:
    """redis-py marks it so; a pool would log in anew when it gets it back."""

    async def test() -> None:
        async with (
            opened(redis_server.port, fresh_namespace) as store,
            asking(redis_server) as admin,
        ):
            me = await store.open_session(TTL, "me")
            before = {one["id"] for one in await admin.client_list()}
            tasks = [asyncio.create_task(at_once(store, me, MANY)) for _ in range(2)]
            await asyncio.sleep(0)
            (server,) = await source_of(store).router.servers()
            for one in server.client.connection_pool._in_use_connections:
                one.set_re_auth_token(object())
            tasks.append(asyncio.create_task(at_once(store, me, MANY)))
            for task in tasks:
                assert not any(isinstance(one, Exception) for one in await task)
            after = {one["id"] for one in await admin.client_list()}
            assert (len(before - after), len(after - before)) == (1, 1)

    on_loop(test)


# -- receiving ------------------------------------------------------------------------------------


def test_one_who_never_receives_is_cut_off_and_told_so(
    redis_server: RedisServer, fresh_namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(aio_client, "MAX_UNREAD_BYTES", 10_000)

    async def test() -> None:
        async with opened(redis_server.port, fresh_namespace) as store:
            me = await store.open_session(TTL, "me")
            for number in range(MANY):
                await store.commit(f"vm-{number}", ABSENT, b"x" * 100, me, (me,))
            events: list[Any] = []
            while Missed() not in events:
                told = await result(store.receive(me, 5.0))
                if not isinstance(told, BackendUnavailable):
                    events += told
            assert len(events) < MANY / 2
            version = await committed(store, "vm", me, me)
            assert list(await store.receive(me, 5.0)) == [Woken("vm", version, b"x")]

    on_loop(test)


def test_a_cluster_that_hangs_is_given_up_by_all_at_once(
    redis_cluster: RedisCluster, fresh_namespace: str
) -> None:
    async def test() -> None:
        hosts = tuple(f"{host}:{port}" for host, port in redis_cluster.startup)
        settings = RedisSettings(cluster=ClusterSettings(hosts=hosts), timeout=0.3)
        store = await connected_async(settings, fresh_namespace)
        me = await store.open_session(60.0, "me")
        await at_once(store, me, MANY)
        for node in redis_cluster.nodes:
            node.pause()
        try:
            for _ in range(2):  # the second time, the map of slots is in doubt
                begun = clock.monotonic()
                replies = await at_once(store, me, MANY)
                assert clock.monotonic() - begun < 10.0
                assert all(isinstance(one, BackendUnavailable) for one in replies)
        finally:
            for node in redis_cluster.nodes:
                node.resume()
        await store.close()

    on_loop(test)
