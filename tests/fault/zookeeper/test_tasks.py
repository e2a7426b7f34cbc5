"""The ZooKeeper store on asyncio: concurrent tasks and cancellation.

`run_scenario` runs a coroutine with a timeout. The fixture `proxy_hosts` is the address of the
fault proxy.
"""

from __future__ import annotations

import asyncio
import threading
from typing import TYPE_CHECKING

from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Missed, Woken
from distjob.testing.tcp_proxy import Proxy
from distjob_zookeeper.group import MAX_MEMBER_BYTES
from distjob_zookeeper.layout import Layout
from support.backends.zookeeper import TTL, connection_of, kazoo_of
from support.backends.zookeeper_aio import (
    EVENT_TIMEOUT,
    committed,
    connected,
    run_scenario,
    try_until,
)

if TYPE_CHECKING:
    from kazoo.client import KazooClient


# -- concurrency ----------------------------------------------------------------------------------


def test_concurrent_commits_share_one_connection_and_start_no_thread(
    hosts: str, fresh_namespace: str
) -> None:
    async def steps() -> None:
        async with connected(hosts, fresh_namespace, 30.0, timeout=30.0) as store:
            session = await store.open_session(60.0, "me")
            receiving = asyncio.create_task(store.receive(session, 60.0))
            before, max_threads = threading.active_count(), 0
            pipelined, value = 0, bytes(MAX_MEMBER_BYTES)  # too large for a group
            commits = [
                asyncio.create_task(store.commit(f"vm-{n}", ABSENT, value, session, ()))
                for n in range(500)
            ]
            while any(not commit.done() for commit in commits):
                # A loop that never sleeps keeps the GIL from kazoo's thread (CPython issue 52194).
                await asyncio.sleep(0.001)
                max_threads = max(max_threads, threading.active_count())
                # kazoo's `_pending` holds the requests that were sent and have no response yet.
                pipelined = max(pipelined, len(kazoo_of(store)._pending))
            replies = await asyncio.gather(*commits)
            assert max_threads == before
            assert pipelined > 10
            assert len({reply.version for reply in replies}) == 500
            assert {vm async for vm, _ in store.scan()} == {f"vm-{n}" for n in range(500)}
            await asyncio.gather(*(store.keep_alive(session) for _ in range(50)))
            store.interrupt()
            assert await receiving == []

    run_scenario(steps())


def test_unresponsive_server_does_not_block_the_event_loop(
    proxy: Proxy, proxy_hosts: str, fresh_namespace: str
) -> None:
    """There are more requests than kazoo's signal pipe can hold. The excess is never sent."""

    async def steps() -> None:
        async with connected(proxy_hosts, fresh_namespace, timeout=6.0) as store:
            session = await store.open_session(30.0, "me")
            proxy.stall()
            started, longest_pause = clock.monotonic(), 0.0
            commits = [
                asyncio.create_task(store.commit(f"vm-{n}", ABSENT, b"x" * 20_000, session, ()))
                for n in range(1000)
            ]
            while any(not commit.done() for commit in commits):
                last = clock.monotonic()
                await asyncio.sleep(0.01)
                longest_pause = max(longest_pause, clock.monotonic() - last)
            assert clock.monotonic() - started < 20
            assert longest_pause < 4, "the event loop was blocked"
            errors = [commit.exception() for commit in commits]
            assert all(isinstance(error, BackendUnavailable) for error in errors)
            # True if the commit may have been applied, and False if it was never sent.
            unanswered = [getattr(error, "unanswered", None) for error in errors]
            assert unanswered[0] is True
            assert unanswered[-1] is False
            proxy.flow()
            assert await try_until(lambda: store.keep_alive(session))
            await try_until(lambda: committed(store, "vm-999", session))

    run_scenario(steps())


def test_renewal_does_not_queue_behind_commits(hosts: str, fresh_namespace: str) -> None:
    async def steps() -> None:
        async with connected(hosts, fresh_namespace, 30.0, timeout=30.0) as store:
            session = await store.open_session(60.0, "me")
            commits = [
                asyncio.create_task(store.commit(f"vm-{n}", ABSENT, b"x", session, ()))
                for n in range(1000)
            ]
            await asyncio.sleep(0)
            assert await store.keep_alive(session)
            # The renewal has overtaken a large part of the 1000 commits.
            assert sum(commit.done() for commit in commits) < 700
            assert all(isinstance(reply, Committed) for reply in await asyncio.gather(*commits))

    run_scenario(steps())


# -- cancellation ---------------------------------------------------------------------------------


def test_cancelled_open_session_leaves_no_node(
    proxy: Proxy, proxy_hosts: str, admin: KazooClient, fresh_namespace: str, layout: Layout
) -> None:
    async def steps() -> None:
        async with connected(proxy_hosts, fresh_namespace) as store:
            proxy.swallow_replies(to=b"cancelled owner")
            opening = asyncio.create_task(store.open_session(TTL, "cancelled owner"))
            while not admin.get_children(layout.sessions):
                await asyncio.sleep(0.01)
            opening.cancel()
            await asyncio.wait([opening])
            proxy.cut()
            other = await try_until(lambda: store.open_session(TTL, "other"))
            for folder in (layout.sessions, layout.heartbeats, layout.wakes):
                assert admin.get_children(folder) == [other]

    run_scenario(steps())


def test_missed_is_reported_even_if_the_first_receive_was_cancelled(
    proxy: Proxy, proxy_hosts: str, hosts: str, fresh_namespace: str
) -> None:
    """The watch that the cancelled call set still fires, which could hide the gap in the events."""

    async def steps() -> None:
        async with (
            connected(proxy_hosts, fresh_namespace) as store,
            connected(hosts, fresh_namespace) as other,
        ):
            session, other_session = (
                await store.open_session(TTL, "me"),
                await other.open_session(TTL, "you"),
            )
            client, subscription = kazoo_of(store), connection_of(store)._sessions.subscription
            proxy.cut()
            await try_until(lambda: store.read("vm"))
            proxy.stall()
            receiving = asyncio.create_task(store.receive(session, EVENT_TIMEOUT))
            while not client._pending:
                await asyncio.sleep(0.01)
            receiving.cancel()
            await asyncio.wait([receiving])
            proxy.flow()
            version = await committed(other, "vm", other_session, session)
            while not subscription._events:
                await asyncio.sleep(0.01)
            events = [
                *await store.receive(session, EVENT_TIMEOUT),
                *await store.receive(session, 0.0),
            ]
            # `Missed` tells the client that wake-ups may have been lost.
            assert set(map(type, events)) == {Missed, Woken}
            assert Woken(vm="vm", version=version, value=b"x") in events

    run_scenario(steps())
