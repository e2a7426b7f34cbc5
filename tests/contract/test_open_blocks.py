"""A closed client renews its session for as long as a block is open, on every store."""

from __future__ import annotations

import asyncio
import inspect
import threading
from contextlib import suppress

import pytest

from distjob import Client, ClientClosed
from distjob.drivers.aio import _keepers
from support.sessions import shorten_intervals
from support.wait import until
from tools.replay import EVENT_TIMEOUT


def work_in_a_block(jobs, entered, may_exit):
    """Start a thread or a task that holds a job until ``may_exit`` is set."""

    def work():
        with suppress(ClientClosed), jobs.begin("vm", "modify", limits={"pool": 1}):
            entered.set()
            may_exit.wait(EVENT_TIMEOUT)

    async def work_in_a_task(client):
        with suppress(ClientClosed):
            async with client.begin("vm", "modify", limits={"pool": 1}):
                entered.set()
                await asyncio.to_thread(may_exit.wait, EVENT_TIMEOUT)

    if isinstance(jobs, Client):
        threading.Thread(target=work).start()
        return None
    return jobs.apply(lambda client: [asyncio.create_task(work_in_a_task(client))])


def count_renewals(store, monkeypatch):
    """Return a list that gets the reply to each later renewal."""
    replies, keep_alive = [], store.keep_alive

    def renew(session):
        replies.append(keep_alive(session))
        return replies[-1]

    async def renew_in_a_task(session):
        replies.append(await keep_alive(session))
        return replies[-1]

    is_async = inspect.iscoroutinefunction(store.close)
    monkeypatch.setattr(store, "keep_alive", renew_in_a_task if is_async else renew)
    return replies


@pytest.mark.second_tier
def test_closed_client_renews_its_session_until_the_block_is_left(clients, monkeypatch):
    jobs, other = (clients(name, ttl=10 * EVENT_TIMEOUT) for name in "ab")
    entered, may_exit = threading.Event(), threading.Event()
    _task = work_in_a_block(jobs, entered, may_exit)
    assert entered.wait(EVENT_TIMEOUT)
    state, renewals = jobs._state, count_renewals(jobs._store, monkeypatch)
    shorten_intervals(jobs)
    earlier_keepers = set(_keepers)

    try:
        jobs.close() if isinstance(jobs, Client) else jobs.apply(lambda client: client.close())
        until(lambda: len(renewals) > 2)
        assert all(renewals)
        assert other.try_begin("vm", "modify") is None
        assert [holder.alive for holder in other.resource("pool").holders] == [True]
    finally:
        may_exit.set()

    other.begin("vm", "modify", limits={"pool": 1}, wait=EVENT_TIMEOUT).end()
    until(lambda: state.store_closed and _keepers <= earlier_keepers)  # the task outlasts the flag
