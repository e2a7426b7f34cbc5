"""When a Redis client opens connections, how many, and when it closes them."""

from __future__ import annotations

import asyncio
import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from math import inf

import pytest
import redis
import redis.asyncio
from redis.credentials import CredentialProvider

import distjob
from distjob._util import clock, deadline
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT
from distjob_redis import RedisSettings
from distjob_redis.layout import Layout
from support.backends.redis import connection_of, open_store, with_arguments
from support.interrupts import interrupt
from support.wait import until

LONG = 300.0
"""A TTL with which no session is renewed during a test."""
TIMEOUT = 30.0


@contextmanager
def time_limit(seconds):
    deadline.wait_until(clock.monotonic() + seconds)
    try:
        yield
    finally:
        deadline.wait_until(inf)


def read_within(store, seconds):
    with time_limit(seconds):
        return store.read("vm")


def test_call_without_a_wait_opens_a_connection_although_the_timeout_is_long(
    redis_server, fresh_namespace
):
    section = {"url": redis_server.url, "timeout": 60}
    settings = {
        "redis": section,
        "namespace": fresh_namespace,
        "session": {"ttl": LONG},
        "disposable": True,
    }
    with distjob.connect(settings) as jobs:
        connection_of(jobs._router.route("vm").store).router.drop_connections()
        jobs.try_begin("vm", "modify").end()


def test_close_opens_a_connection_to_end_a_lost_session(redis_server, admin, fresh_namespace):
    section = {"url": redis_server.url, "timeout": 60}
    settings = {
        "redis": section,
        "namespace": fresh_namespace,
        "session": {"ttl": LONG},
        "disposable": True,
    }
    with distjob.connect(settings) as jobs:
        connection = jobs._router.route("vm")
        state, key = connection.state, Layout(fresh_namespace).session(connection.state.session.id)
        with connection.runner.lock:  # no new session opens between the loss and the close
            state.close()
            state.lose_session(state.session, "its renewals got no reply")
        connection_of(connection.store).router.drop_connections()
        assert admin.exists(key)
    assert not admin.exists(key)


class SlowProvider(CredentialProvider):
    """Credentials from a service that answers only while ``answering`` is set."""

    def __init__(self):
        self.answering, self.calls = threading.Event(), 0
        self.answering.set()

    def get_credentials(self):
        self.calls += 1
        self.answering.wait()
        return "default", "any"

    async def get_credentials_async(self):
        return await asyncio.to_thread(self.get_credentials)


@pytest.mark.parametrize("hung", ["server", "credentials"])
def test_deadline_ends_the_wait_for_a_connection_and_the_next_call_gets_it(
    connect, proxy, hung, api
):
    provider = SlowProvider()
    store = connect(
        f"redis://{proxy.address}", LONG, 60, with_arguments(api, credential_provider=provider)
    )
    proxy.cut()
    proxy.stall() if hung == "server" else provider.answering.clear()
    with ThreadPoolExecutor(1) as pool:
        try:
            calls = provider.calls
            while provider.calls == calls:  # the first call may still find the old connection
                with pytest.raises(BackendUnavailable):
                    pool.submit(read_within, store, 0.5).result(TIMEOUT)
        finally:
            proxy.flow()
            provider.answering.set()
    if api == "threads":
        until(lambda: connection_of(store).router.slots.idle)
    calls = provider.calls
    assert read_within(store, 20).version == ABSENT
    assert provider.calls == calls


def test_burst_opens_few_connections_and_a_renewal_closes_the_spare_ones(
    own, fresh_namespace, monkeypatch
):
    section = RedisSettings(url=own.start("--maxclients", "30"), timeout=60)
    with (
        redis.Redis.from_url(own.server.url, protocol=2) as admin,
        closing(open_store("threads", section, fresh_namespace, LONG)) as store,
        ThreadPoolExecutor(60) as pool,
    ):
        session, before = store.open_session(LONG, "me"), len(admin.client_list())
        admin.execute_command("CLIENT", "PAUSE", 60_000, "WRITE")
        calls = []
        for _ in range(60):  # one by one, because calls that wait together share a connection
            calls.append(pool.submit(store.read, "vm"))
            until(lambda: admin.info("clients")["blocked_clients"] >= min(len(calls), 16))
        until(lambda: all(call.running() or call.done() for call in calls))
        admin.execute_command("CLIENT", "UNPAUSE")
        assert {call.result().version for call in calls} == {ABSENT}
        monkeypatch.setattr("distjob_redis.client.pool.IDLE_TIMEOUT", LONG)
        assert store.keep_alive(session)
        assert len(admin.client_list()) == before + 15
        monkeypatch.setattr("distjob_redis.client.pool.IDLE_TIMEOUT", 0)
        assert store.keep_alive(session)
        until(lambda: len(admin.client_list()) == before)


# An exception can come between the creation of a coroutine or a socket and its first use.
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited", "ignore::ResourceWarning")
@pytest.mark.parametrize("connected", [True, False])
def test_interrupted_call_frees_its_connection_while_its_exception_is_kept(
    redis_server, fresh_namespace, connected, monkeypatch
):
    monkeypatch.setattr("distjob_redis.client.pool.MAX_CONNECTIONS", 1)
    errors = []
    section = RedisSettings(url=redis_server.url)
    with closing(open_store("threads", section, fresh_namespace, LONG)) as store:
        while True:
            assert store.read("vm").version == ABSENT
            if not connected:
                connection_of(store).router.drop_connections()
            with time_limit(TIMEOUT):
                error = interrupt(lambda: store.read("vm"), len(errors))
            if error is None:
                break
            errors.append(error)
    assert len(errors) > 50
    errors.clear()
    gc.collect()
