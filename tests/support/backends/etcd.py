"""Helpers for the etcd backend's tests: open a store, reach its internals, and collect events."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial
from typing import Any, cast

from distjob._util import clock
from distjob.backend.runtime import run_sync
from distjob.backend.tasks import Tasks
from distjob.backend.wrappers import Blocking
from distjob.config import opening
from distjob.errors import BackendUnavailable
from distjob.ranges import Stage
from distjob.store import AsyncStore, Committed, Ended, Event, Store
from distjob.testing.contract.ranges import list_all, put, with_ranges
from distjob.testing.sync_adapter import LoopThread, OnLoop
from distjob_etcd import EtcdSettings
from distjob_etcd.settings import _WithClient
from distjob_etcd.store_connection import EtcdStoreConnection
from distjob_etcd.subscription import EtcdSubscription
from support.wait import until

TTL = 10.0


def open_etcd(section: EtcdSettings, namespace: str, ttl: float = TTL) -> Blocking:
    """Open a blocking etcd store with the settings in ``section``."""
    return cast("Blocking", opening.connect("etcd", section, namespace, ttl))


async def open_async_etcd(section: EtcdSettings, namespace: str, ttl: float = TTL) -> AsyncStore:
    """Open an asyncio etcd store on the running event loop."""
    return await opening.connect_async("etcd", section, namespace, ttl)


def connection_of(store: Any) -> EtcdStoreConnection:
    """Return the `EtcdStoreConnection` that a blocking or asyncio store wraps."""
    inner = getattr(store, "operations", None) or getattr(store, "store", store)
    store_connection = inner.connection
    assert isinstance(store_connection, EtcdStoreConnection)
    return store_connection


def subscription_of(store: Any) -> EtcdSubscription:
    """Return the store's `EtcdSubscription`, which owns the watch stream."""
    return connection_of(store)._subscription


def ping(subscription: EtcdSubscription) -> None:
    """Send a ping on the watch stream of a blocking or asyncio store."""
    if isinstance(subscription._runtime, Tasks):
        asyncio.run_coroutine_threadsafe(subscription.prod(), subscription._runtime._loop).result()
    else:
        run_sync(subscription.prod())


def commit_waking(store: Store, author: str, *wake: str, value: bytes = b"woken") -> int:
    """Commit ``value`` to "vm" and wake the sessions in ``wake``, or the author if none is given.

    Returns:
        The record's new version.
    """
    reply = store.commit("vm", store.read("vm").version, value, author, wake or (author,))
    assert isinstance(reply, Committed)
    return reply.version


def check_ranges_and_stages(store: Store) -> None:
    """Use each operation of `distjob.ranges` in a namespace that is at the first stage."""
    ranged, session = with_ranges(store), store.open_session(TTL, "me")
    stored = {name: put(ranged, "r", name, b"x" * 30_000, session) for name in "abcdefgh"}
    assert dict(list_all(ranged, "r", limit=5)) == stored
    assert ranged.read_stage() is Stage.RESERVED_NAMES
    for stage in (Stage.MOVING, Stage.RANGES):
        ranged.advance_stage(stage)
        assert ranged.read_stage() is stage


def check_end_is_reported(store: Store, session: str, other: Store) -> None:
    """Check that ``session`` of ``store`` learns of the end of a new session of ``other``."""
    awaited = other.open_session(60.0, "other")
    assert store.remaining([awaited])[awaited] > 0
    other.close_session(awaited)
    received(store, session, Ended(awaited))


def received(store: Store, session: str, last: Event, timeout: float = 20.0) -> list[Event]:
    """Collect the session's events until ``last`` arrives, retrying on `BackendUnavailable`."""
    deadline = clock.monotonic() + timeout
    events: list[Event] = []

    def has_arrived() -> bool:
        assert clock.monotonic() < deadline, events
        try:
            events.extend(store.receive(session, 1.0))
        except BackendUnavailable:
            return False
        return last in events

    until(has_arrived, timeout)
    return events


@contextlib.contextmanager
def store_on_channel(
    api: str, address: str, namespace: str, *, timeout: float = 5.0, **options: Any
) -> Iterator[Store]:
    """Yield a store on a user's channel to ``address``, which is created with ``options``."""
    import grpc.aio  # late, because the other helpers work without grpcio

    if api != "asyncio":
        with grpc.insecure_channel(address, **options) as channel:
            section = _WithClient(client=channel, timeout=timeout)
            with contextlib.closing(open_etcd(section, namespace, 60.0)) as store:
                yield store
        return

    async def open_channel() -> Any:
        return grpc.aio.insecure_channel(address, **options)

    with contextlib.closing(LoopThread()) as loop:
        channel = loop.run(open_channel())
        section = _WithClient(client=channel, timeout=timeout)
        try:
            connect = partial(open_async_etcd, section, namespace, 60.0)
            with contextlib.closing(OnLoop(connect, loop)) as store:
                yield store
        finally:
            loop.run(channel.close())
