"""The ZooKeeper store on asyncio: lost connections, server failures and shutdown.

`run_scenario` runs a coroutine with a timeout. The fixture `proxy_hosts` is the address of the
fault proxy. An error is ``unanswered`` if the request may have been applied.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from typing import TYPE_CHECKING, Any

import pytest

from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Ended
from distjob.testing.tcp_proxy import Proxy
from distjob_zookeeper.layout import Layout
from support.backends.zookeeper import TTL, kazoo_of
from support.backends.zookeeper_aio import (
    EVENT_TIMEOUT,
    committed,
    connect,
    connected,
    run_scenario,
    start_commits,
    try_until,
)
from support.servers import ZookeeperCluster, wait_for

if TYPE_CHECKING:
    from kazoo.client import KazooClient


# -- lost connections and sessions ----------------------------------------------------------------


@pytest.mark.parametrize("applied", [True, False])
def test_commits_in_flight_on_a_lost_connection_are_reported_as_unanswered(
    proxy: Proxy, proxy_hosts: str, fresh_namespace: str, applied: bool
) -> None:
    async def steps() -> None:
        async with connected(proxy_hosts, fresh_namespace) as store:
            session = await store.open_session(TTL, "me")
            (proxy.drop_next_reply if applied else proxy.drop_next_request)(b"/vm/")
            replies = await asyncio.gather(
                *(store.commit(f"vm-{n}", ABSENT, b"x", session, ()) for n in range(50)),
                return_exceptions=True,
            )
            lost = [reply for reply in replies if isinstance(reply, BackendUnavailable)]
            assert lost
            assert any(error.unanswered for error in lost)
            assert await try_until(lambda: store.keep_alive(session))
            for number, reply in enumerate(replies):
                record = await store.read(f"vm-{number}")
                if isinstance(reply, Committed):
                    assert record.version == reply.version
                elif isinstance(reply, BackendUnavailable) and not reply.unanswered:
                    assert record.version == ABSENT
                await committed(store, f"vm-{number}", session)

    run_scenario(steps())


def test_session_that_is_not_renewed_ends_and_both_clients_are_notified(
    hosts: str, fresh_namespace: str
) -> None:
    async def steps() -> None:
        async with (
            connected(hosts, fresh_namespace) as store,
            connected(hosts, fresh_namespace) as other,
        ):
            observer_session = await other.open_session(TTL, "watching")
            session = await store.open_session(0.5, "me")
            receiving = asyncio.create_task(store.receive(session, EVENT_TIMEOUT))
            async with asyncio.timeout(EVENT_TIMEOUT):
                while (remaining := (await other.remaining([session]))[session]) > 0:
                    await asyncio.sleep(remaining)
            assert await other.receive(observer_session, EVENT_TIMEOUT) == [Ended(session=session)]
            assert await receiving == [Ended(session=session)]
            assert not await store.keep_alive(session)

    run_scenario(steps())


def test_no_acknowledged_commit_is_lost_when_the_leader_dies_under_load(
    zookeeper_cluster: ZookeeperCluster, fresh_namespace: str
) -> None:
    async def steps() -> None:
        async with connected(zookeeper_cluster.hosts, fresh_namespace) as store:
            session = await store.open_session(60.0, "me")

            async def count(vm: str) -> int:
                """Try 20 compare-and-set increments, and return how many were acknowledged."""
                acknowledged = 0
                for _ in range(20):
                    record = await try_until(lambda: store.read(vm))
                    value = b"%d" % (int(record.value or b"0") + 1)
                    with contextlib.suppress(BackendUnavailable):
                        reply = await store.commit(vm, record.version, value, session, ())
                        acknowledged += isinstance(reply, Committed)
                return acknowledged

            counting = [asyncio.create_task(count(f"vm-{n}")) for n in range(20)]
            await asyncio.sleep(0.1)
            await asyncio.to_thread(zookeeper_cluster.leader().kill)
            acknowledged = await asyncio.gather(*counting)
            assert await try_until(lambda: store.keep_alive(session))
            for number, times in enumerate(acknowledged):
                record = await try_until(lambda n=number: store.read(f"vm-{n}"))
                # A commit that was not acknowledged may still have been applied.
                assert times <= int(record.value or b"0") <= 20

    run_scenario(steps())


# -- shutdown -------------------------------------------------------------------------------------


def test_responses_after_the_event_loop_has_closed_log_no_warning(
    proxy: Proxy,
    proxy_hosts: str,
    fresh_namespace: str,
    admin: KazooClient,
    layout: Layout,
    caplog: pytest.LogCaptureFixture,
) -> None:
    clients: list[Any] = []

    async def steps() -> None:
        store = await connect(proxy_hosts, fresh_namespace)
        clients.append(kazoo_of(store))
        session = await store.open_session(TTL, "me")
        proxy.stall()
        # `start_commits` starts 20 commits and returns their tasks once all are in flight.
        for commit in await start_commits(store, session, 20):
            commit.cancel()
        receiving = asyncio.create_task(store.receive(session, EVENT_TIMEOUT))
        await asyncio.sleep(0)
        receiving.cancel()
        await asyncio.wait([receiving])
        # The store is deliberately left open, so that the loop closes first.

    with caplog.at_level(logging.WARNING):
        run_scenario(steps())
        proxy.flow()
        wait_for(lambda: len(admin.get_children(layout.vms)) == 20, "all applied")
        clients[0].stop()
        clients[0].close()
    assert [record for record in caplog.records if record.name != "asyncio"] == []


@pytest.mark.usefixtures("no_thread_left")
def test_reconnect_and_close_log_nothing(
    proxy: Proxy, proxy_hosts: str, fresh_namespace: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def steps() -> None:
        async with connected(proxy_hosts, fresh_namespace) as store:
            proxy.cut()
            await try_until(lambda: store.read("vm"))

    with caplog.at_level(logging.INFO):
        run_scenario(steps())
    assert [record for record in caplog.records if record.name != "asyncio"] == []
