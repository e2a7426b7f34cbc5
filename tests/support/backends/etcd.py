"""Helpers for the etcd backend's tests: open a store, reach its internals, and collect events."""

from __future__ import annotations

import asyncio
from typing import Any, cast

from distjob._util import clock
from distjob.backend.opened import Blocking
from distjob.backend.tasks import Tasks
from distjob.backend.world import now
from distjob.config import backends
from distjob.errors import BackendUnavailable
from distjob.store import AsyncStore, Committed, Event, Store
from distjob_etcd import EtcdSettings
from distjob_etcd.feed import EtcdFeed
from distjob_etcd.source import EtcdSource
from support.wait import until

TTL = 10.0


def open_etcd(section: EtcdSettings, namespace: str, ttl: float = TTL) -> Blocking:
    """Open a blocking etcd store with the settings in ``section``."""
    return cast("Blocking", backends.connect("etcd", section, namespace, ttl))


async def open_async_etcd(section: EtcdSettings, namespace: str, ttl: float = TTL) -> AsyncStore:
    """Open an asyncio etcd store on the running event loop."""
    return await backends.connect_async("etcd", section, namespace, ttl)


def source_of(store: Any) -> EtcdSource:
    """Return the `EtcdSource` that a blocking or asyncio store wraps."""
    inner = getattr(store, "verbs", None) or getattr(store, "store", store)
    source = inner.source
    assert isinstance(source, EtcdSource)
    return source


def feed_of(store: Any) -> EtcdFeed:
    """Return the store's `EtcdFeed`, which owns the watch stream."""
    return source_of(store)._feed


def ping(feed: EtcdFeed) -> None:
    """Send a ping on the watch stream of a blocking or asyncio store."""
    if isinstance(feed._world, Tasks):
        asyncio.run_coroutine_threadsafe(feed.prod(), feed._world._loop).result()
    else:
        now(feed.prod())


def commit_waking(store: Store, author: str, *wake: str, value: bytes = b"woken") -> int:
    """Commit ``value`` to "vm" and wake the sessions in ``wake``, or the author if none is given.

    Returns:
        The record's new version.
    """
    reply = store.commit("vm", store.read("vm").version, value, author, wake or (author,))
    assert isinstance(reply, Committed)
    return reply.version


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
