"""Calls share the open connections, and a fault of one connection leaves the others open."""

from __future__ import annotations

import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from math import inf

import pytest
import redis

import distjob
from distjob._util import clock, deadline
from distjob.backend.connection import StoreError
from distjob.backend.runtime import run_sync
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Missed, Woken
from distjob.testing.contract import committed, try_until
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import ClusterSettings, RedisSettings, SentinelSettings
from distjob_redis.client import batching
from distjob_redis.settings import _WithFactory
from support.backends.redis import (
    commit_and_wake,
    connection_of,
    open_store,
    raw_client,
    run_command,
)
from support.interrupts import interrupt
from support.servers import free_port
from support.wait import until

LONG = 300.0
"""A TTL or timeout that never ends during a test."""
TIMEOUT = 30.0


def named(module, options):
    return module.Redis(**options, client_name="tested")


def connection_ids(node):
    with raw_client(node) as admin:
        return {client["id"] for client in admin.client_list() if client["name"] == "tested"}


@pytest.fixture
def own_admin(own):
    with redis.Redis.from_url(own.start(), protocol=2) as admin:
        yield admin


@pytest.mark.parametrize("lost", ["commands", "renewals"])
@pytest.mark.parametrize("obstacle", ["maxclients", "password", "silence"])
def test_last_connection_serves_commands_and_renewals(
    own, own_admin, api, lost, obstacle, monkeypatch, caplog
):
    section = RedisSettings(url=own.server.url, timeout=LONG)
    with (
        Proxy((own.server.host, own.server.port)) as silent,
        closing(open_store(api, section, "test", LONG)) as store,
        ThreadPoolExecutor(20) as pool,
    ):
        session = store.open_session(LONG, "me")
        until(lambda: len(own_admin.client_list("normal")) == 3)
        _, commands, renewals = sorted(int(c["id"]) for c in own_admin.client_list("normal"))
        if obstacle == "maxclients":
            own_admin.config_set("maxclients", 1)
        elif obstacle == "password":
            own_admin.config_set("requirepass", "new")
        else:
            silent.stall()
            options = connection_of(store).router.client.connection_pool.connection_kwargs
            monkeypatch.setitem(options, "port", silent.port)
        own_admin.client_kill_filter(_id=commands if lost == "commands" else renewals)

        def use(vm):
            committed(store, vm, vm.encode(), session)
            return store.keep_alive(session) and store.read(vm).value == vm.encode()

        assert all(pool.map(use, map(str, range(40)), timeout=TIMEOUT))
        assert caplog.text.count("cannot open another connection") <= 2


def test_waiter_gets_its_job_although_its_subscription_cannot_be_reopened(own, own_admin, pool):
    settings = {"redis": {"url": own.server.url}, "disposable": True}
    with distjob.connect(settings) as holder, distjob.connect(settings) as waiter:
        with holder.begin("vm", "modify"):
            own_admin.config_set("maxclients", 1)
            own_admin.client_kill_filter(_type="pubsub")
            waiting = pool.submit(waiter.begin, "vm", "modify", wait=TIMEOUT)
            until(lambda: holder.status("vm").waiters)
        waiting.result().end()


def test_session_opens_although_the_subscription_cannot_be_reopened(
    own, own_admin, api, monkeypatch
):
    monkeypatch.setattr("distjob.backend.subscriptions.LONGEST_PAUSE", 0.0)
    with closing(open_store(api, RedisSettings(url=own.server.url), "test", LONG)) as store:
        earlier = store.open_session(LONG, "me")
        own_admin.config_set("maxclients", 1)
        own_admin.client_kill_filter(_type="pubsub")
        with pytest.raises(BackendUnavailable):
            store.receive(earlier, TIMEOUT)
        session = store.open_session(LONG, "me")
        commit_and_wake(store, session)
        own_admin.config_set("maxclients", 100)
        assert Missed() in store.receive(session, TIMEOUT)


class Busy:
    """A blocking store whose only connection for commands waits for a reply until `release`."""

    def __init__(self, store, admin, pool):
        self.server, self._admin, self._pool = connection_of(store).router, admin, pool
        admin.config_set("maxclients", 1)
        self.first = pool.submit(self.execute, "BLPOP", "gate", 0)
        until(lambda: admin.info("clients")["blocked_clients"])

    def execute(self, *command, seconds=inf):
        deadline.wait_until(clock.monotonic() + seconds)
        try:
            return run_sync(self.server.execute(*command, is_write=True))
        finally:
            deadline.wait_until(inf)

    def queue(self, *command, seconds=inf):
        before = len(self.server.batcher.queue)
        call = self._pool.submit(self.execute, *command, seconds=seconds)
        until(lambda: len(self.server.batcher.queue) > before)
        return call

    def release(self):
        self._admin.rpush("gate", "open")


@pytest.fixture
def busy(own, own_admin):
    section = RedisSettings(url=own.server.url, timeout=TIMEOUT)
    with (
        ThreadPoolExecutor(30) as pool,
        closing(open_store("threads", section, "test", LONG)) as store,
    ):
        yield Busy(store, own_admin, pool)


def test_queued_calls_take_one_round_trip_and_get_their_own_replies(busy, own_admin, caplog):
    calls = [busy.queue("ECHO", number) for number in range(20)]
    until(lambda: "cannot open another connection" in caplog.text)
    before = own_admin.info("stats")["total_reads_processed"]
    busy.release()
    assert [int(call.result()) for call in calls] == list(range(20))
    assert own_admin.info("stats")["total_reads_processed"] - before == 3  # with RPUSH and INFO


def test_write_that_gives_up_in_the_queue_is_never_sent(busy):
    with pytest.raises(StoreError) as caught:
        busy.execute("SET", "key", "late", seconds=0.05)
    assert caught.value.applied == "no"
    busy.release()
    assert busy.execute("GET", "key") is None


def test_deadline_of_a_sent_write_leaves_it_in_doubt_and_spares_its_batch(busy):
    patient, hasty = busy.queue("BLPOP", "gate", 0), busy.queue("INCR", "key", seconds=2)
    busy.release()
    assert hasty.exception().applied == "unknown"
    busy.release()
    assert patient.result() == [b"gate", b"open"]
    assert busy.execute("GET", "key") == b"1"


def test_reply_that_ends_a_batch_leaves_the_later_writes_in_doubt(busy, own_admin):
    before = busy.queue("INCR", "key")
    rejected = busy.queue("EVAL", "return redis.error_reply('LOADING the dataset')", 0)
    after = busy.queue("INCR", "key")
    busy.release()
    assert before.result() == 1
    assert (rejected.exception().applied, after.exception().applied) == ("no", "unknown")
    assert own_admin.get("key") == b"2"


def test_queued_call_times_out_if_no_connection_answers(busy):
    busy.server.timeout = 0.1
    with pytest.raises(StoreError):
        busy.execute("PING")
    assert not busy.first.done()


def test_calls_work_when_no_thread_can_be_started(busy, own_admin, monkeypatch):
    monkeypatch.setattr(batching, "run_in_thread", lambda _: False)
    calls = [busy.queue("ECHO", number) for number in range(3)]
    busy.release()
    assert [int(call.result()) for call in calls] == [0, 1, 2]
    own_admin.config_set("maxclients", 100)
    busy.server.drop_connections()
    assert busy.execute("PING") == b"PONG"


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited", "ignore::ResourceWarning")
def test_interrupted_call_does_not_affect_the_calls_that_share_its_connection(
    busy, own_admin, pool, monkeypatch
):
    monkeypatch.setattr("distjob_redis.client.pool.MAX_CONNECTIONS", 1)
    own_admin.config_set("maxclients", 100)
    busy.release()
    busy.first.result()
    stop = threading.Event()

    def echo(start):
        for number in count(start, 2):
            assert int(busy.execute("ECHO", number)) == number
            if stop.is_set():
                return

    others = [pool.submit(echo, start) for start in range(2)]
    try:
        errors = [interrupt(lambda: busy.execute("ECHO", -1), point) for point in range(150)]
    finally:
        stop.set()
    assert [other.result(TIMEOUT) for other in others] == [None, None]
    assert any(errors)
    errors.clear()
    gc.collect()


def test_call_on_a_lone_idle_connection_starts_no_thread(connect, monkeypatch):
    store = connect(ttl=LONG)
    monkeypatch.delattr(batching, "start_thread")
    assert store.read("vm").version == ABSENT


def test_frozen_sentinel_closes_no_connection_to_other_servers(
    redis_sentinel, api, fresh_namespace
):
    frozen, *healthy = *redis_sentinel.watchers, redis_sentinel.primary()
    hosts = tuple(node.address for node in redis_sentinel.watchers)
    section = _WithFactory(sentinel=SentinelSettings(hosts=hosts), make=named)
    with closing(open_store(api, section, fresh_namespace, LONG)) as store:
        session = try_until(lambda: store.open_session(LONG, "me"))
        before = [connection_ids(node) for node in healthy]
        frozen.pause()
        try:
            assert store.keep_alive(session)
        finally:
            frozen.resume()
        assert Missed() not in store.receive(session, 0.5)  # subscribes on that sentinel again
        version = commit_and_wake(store, session)
        assert list(store.receive(session, TIMEOUT)) == [Woken("vm", version, b"woken")]
        assert all(map(set.issubset, before, map(connection_ids, healthy)))


@pytest.mark.third_tier
def test_node_keeps_its_connections_while_the_cluster_is_down(own, api):
    own.start("--cluster-enabled", "yes", "--cluster-port", str(free_port()))
    run_command(own.server, "CLUSTER", "ADDSLOTS", *range(16384))
    until(lambda: "cluster_state:ok" in own.server.ask("CLUSTER", "INFO"))
    section = _WithFactory(cluster=ClusterSettings(hosts=(own.server.address,)), make=named)
    with closing(open_store(api, section, "test", LONG)) as store:
        before = connection_ids(own.server)
        run_command(own.server, "CLUSTER", "DELSLOTS", 0)  # as if its node had failed
        until(lambda: "cluster_state:fail" in own.server.ask("CLUSTER", "INFO"))
        for _ in range(2):
            with pytest.raises(BackendUnavailable, match="CLUSTER INFO"):
                store.read("vm")
        assert connection_ids(own.server) == before
