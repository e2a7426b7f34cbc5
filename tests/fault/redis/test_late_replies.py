"""A reply whose caller has stopped waiting never answers a later command on that connection.

Redis answers a BLPOP only when the test pushes a value, so no test depends on a delay.
"""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from math import inf
from unittest.mock import patch

import pytest

from distjob._util import clock, deadline
from distjob.backend.connection import StoreError
from distjob.backend.runtime import run_sync
from distjob.store import ABSENT, Woken
from distjob_redis.client import batching, blocking
from support.aio import settle
from support.backends.redis import connection_of
from support.wait import until

on_threads = pytest.mark.parametrize("api", ["threads"])
on_asyncio = pytest.mark.parametrize("api", ["asyncio"])


class Link:
    """Sends commands on the connections of a store, and decides when the slow one is answered."""

    def __init__(self, store, proxy, admin, key):
        self.store, self.server = store, connection_of(store).router
        self._proxy, self._admin, self._key = proxy, admin, key
        self.run = store._thread.run if hasattr(store, "_thread") else run_sync
        self.slow_commands = [("BLPOP", key, 0), ("ECHO", "also late")]

    def send(self, commands, seconds=inf):
        async def exchange():
            with deadline.suspended():
                deadline.wait_until(clock.monotonic() + seconds)
                return await self.server.exchange(commands)

        return self.run(exchange())

    def has_sent(self, word):
        return any(word in start for start in self._proxy.request_starts)

    def miss_deadline(self):
        with pytest.raises(StoreError, match="no reply"):
            self.send(self.slow_commands, 0.0)

    def pass_timeout(self):
        """Advance the clock of the store's event loop, and let the timers that are due run."""

        async def advance():
            loop = asyncio.get_running_loop()
            loop.time = lambda time=loop.time: time() + 2 * self.server.timeout
            await settle()

        self.run(advance())

    def answer_late(self):
        until(lambda: self.has_sent(b"BLPOP"))
        self._admin.pipeline().rpush(self._key, "late").expire(self._key, 60).execute()

    def check_next_command(self):
        """Send a command before the late reply arrives, and check that it gets its own."""
        # The proxy records only the start of what it reads at once, which could hide the command.
        until(lambda: self.has_sent(b"BLPOP"))
        with ThreadPoolExecutor(1) as pool:
            replies = pool.submit(self.send, [("ECHO", "next")])
            try:
                until(lambda: replies.done() or self.has_sent(b"next"))
            finally:
                self.answer_late()
            assert replies.result() == [b"next"]


@pytest.fixture
def link(connect, proxy, admin, fresh_namespace):
    store = connect(f"redis://{proxy.address}/0", ttl=60, timeout=60)
    link = Link(store, proxy, admin, f"late:{fresh_namespace}")
    with joining_workers():
        link.send([("PING",)])  # the pool now has an idle connection
    return link


@contextmanager
def joining_workers():
    """After the block, wait for the threads that it has started to read replies or to connect."""
    before = set(threading.enumerate())
    yield
    until(lambda: all(new.name != "distjob-redis" for new in {*threading.enumerate()} - before))


def test_reply_after_the_callers_deadline_answers_no_other_command(link):
    link.miss_deadline()
    link.check_next_command()


def test_connection_is_used_again_once_all_its_late_replies_are_read(link):
    before = link.send([("CLIENT", "ID")])
    with joining_workers():
        link.miss_deadline()
        link.answer_late()
    assert link.send([("CLIENT", "ID")]) == before


@on_threads
def test_reply_after_the_stores_timeout_answers_no_other_command(link):
    with patch.object(link.server, "timeout", 0.001), joining_workers():
        link.miss_deadline()
    link.check_next_command()


@on_asyncio
def test_timeout_ends_a_connection_only_while_a_reply_is_due(link, connect, pool):
    other, session = connect(), link.store.open_session(60, "me")
    before = link.send([("CLIENT", "ID")])
    link.store.receive(session, 0)
    link.pass_timeout()
    assert link.send([("CLIENT", "ID")]) == before
    other.commit("vm", ABSENT, b"value", other.open_session(60, "other"), [session])
    assert [type(event) for event in link.store.receive(session, 60)] == [Woken]

    late = pool.submit(link.send, link.slow_commands)
    until(lambda: link.has_sent(b"BLPOP"))
    link.pass_timeout()
    assert "no reply" in str(late.exception())
    link.check_next_command()


@on_threads
def test_reply_that_no_thread_can_discard_answers_no_other_command(link):
    with patch.object(batching, "run_in_thread", return_value=False):
        link.miss_deadline()
    link.check_next_command()


@on_threads
def test_idle_connection_with_an_unread_reply_is_not_used(link):
    connection = link.server.slots.idle[-1].connection
    connection.send_command("ECHO", "unread")
    until(connection.can_read)
    assert link.send([("ECHO", "next")]) == [b"next"]


@on_threads
def test_reply_to_an_interrupted_call_answers_no_other_command(link):
    """A signal handler raises between the send and the read, where redis-py does not notice it."""
    interrupt = patch.object(blocking, "left", side_effect=KeyboardInterrupt)
    with interrupt, pytest.raises(KeyboardInterrupt):
        link.send(link.slow_commands)
    link.check_next_command()


@on_threads
def test_reply_to_a_failed_batch_answers_no_other_command(link):
    link.server.drop_connections()  # without an idle connection, a worker sends the commands
    failure = patch.object(batching, "_read_reply", side_effect=OSError)
    with failure, joining_workers(), pytest.raises(StoreError):
        link.send(link.slow_commands)
    link.check_next_command()


@on_asyncio
def test_reply_to_a_cancelled_call_answers_no_other_command(link):
    async def cancel_call():
        call = asyncio.create_task(link.server.exchange(link.slow_commands))
        await asyncio.to_thread(until, lambda: link.has_sent(b"BLPOP"))
        call.cancel()
        await asyncio.wait([call])

    link.run(cancel_call())
    link.check_next_command()
