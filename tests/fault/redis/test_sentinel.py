"""The Redis store behind sentinels, with a primary that dies, is replaced or comes back.

The event `Missed` says that wake-ups (messages about changed records) may be lost. A record is
stored as "version:value". ``watchers`` are the sentinel processes.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
import redis

from distjob import Client
from distjob.errors import BackendUnavailable, ConfigError, LeaseLost, OutcomeUnknown
from distjob.rules.jobs import Job
from distjob.store import Event, Missed, Store, Woken
from distjob.testing.contract import committed, try_until
from distjob_redis import RedisSettings, SentinelSettings
from support.backends.redis import (
    SECRET,
    TTL,
    Connect,
    connection_of,
    open_blocking_store,
    open_store,
    raw_client,
    shipped_rules,
    wait_for_replication,
)
from support.closing import closing_all
from support.servers import RedisSentinel, RedisServer, wait_for
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process

WAIT_TIMEOUT = 30.0


@pytest.fixture
def connect(redis_sentinel: RedisSentinel, fresh_namespace: str, api: str) -> Iterator[Connect]:
    hosts = tuple(f"{host}:{port}" for host, port in redis_sentinel.sentinels)

    def connect(ttl: float = TTL, name: str = redis_sentinel.name) -> Store:
        sentinel = SentinelSettings(hosts=hosts, name=name)
        settings = RedisSettings(sentinel=sentinel, timeout=1.0)
        return open_store(api, settings, fresh_namespace, ttl)

    yield from closing_all(connect)


def kill_primary(sentinel: RedisSentinel) -> RedisServer:
    """Kill the primary, wait for the fail-over, and return the old primary."""
    old = sentinel.primary()
    old.kill()
    wait_for(lambda: sentinel.primary() is not old, "another primary")
    return old


def receive_across_failover(store: Store, session: str) -> Sequence[Event]:
    """Receive events. Retry only while a majority of the sentinels has not seen the fail-over."""
    while True:
        try:
            return store.receive(session, 20.0)
        except BackendUnavailable as error:
            if "sentinels agree" not in str(error):
                raise


def stored_value(node: RedisServer, namespace: str, vm: str) -> bytes | None:
    with raw_client(node) as client:
        found = client.get(f"distjob:{{{namespace}}}:vm:{vm}")
    assert found is None or isinstance(found, bytes)
    return found


def test_session_and_wake_ups_survive_a_killed_primary(
    connect: Connect, redis_sentinel: RedisSentinel
) -> None:
    store, other = connect(), connect()
    session, other_session = store.open_session(30.0, "me"), other.open_session(30.0, "you")
    last = committed(store, "vm", b"x", session)
    wait_for_replication(redis_sentinel.primary())
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(store.receive, session, 20.0)
        kill_primary(redis_sentinel)
        with pytest.raises(BackendUnavailable):
            waiting.result(WAIT_TIMEOUT)
    assert list(try_until(lambda: store.receive(session, 5.0))) == [Missed()]
    assert try_until(lambda: store.keep_alive(session))
    version = try_until(lambda: committed(other, "vm", b"y", other_session, session))
    assert version > last
    assert list(store.receive(session, 5.0)) == [Woken("vm", version, b"y")]


def test_a_late_announcement_of_the_current_primary_is_ignored(
    connect: Connect, redis_sentinel: RedisSentinel
) -> None:
    """A fail-over of another primary that the same sentinels monitor is ignored too."""
    store = connect()
    session = store.open_session(30.0, "me")
    primary = redis_sentinel.primary()
    router: Any = connection_of(store).router
    # A +switch-master message is "name old-host old-port new-host new-port".
    router._on_switch(f"{redis_sentinel.name} 127.0.0.1 1 {primary.host} {primary.port}".encode())
    router._on_switch(b"another 127.0.0.1 1 127.0.0.1 2")
    assert list(store.receive(session, 0.0)) == []
    version = committed(store, "vm", b"x", session, session)
    assert list(store.receive(session, WAIT_TIMEOUT)) == [Woken("vm", version, b"x")]


def test_store_leaves_a_running_primary_as_soon_as_it_is_replaced(
    connect: Connect, redis_sentinel: RedisSentinel, fresh_namespace: str
) -> None:
    """The old primary keeps accepting writes for seconds, and these are lost."""
    store = connect()
    session = store.open_session(30.0, "me")
    committed(store, "vm", b"x", session)
    assert list(store.receive(session, 0.0)) == []
    wait_for_replication(redis_sentinel.primary())
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(receive_across_failover, store, session)
        new = redis_sentinel.fail_over()
        assert list(waiting.result(WAIT_TIMEOUT)) == [Missed()]
    version = committed(store, "vm", b"y", session)
    assert stored_value(new, fresh_namespace, "vm") == b"%d:y" % version


def test_new_primary_is_used_before_all_replicas_follow_it(
    tmp_path: Path, fresh_namespace: str, api: str
) -> None:
    """They can take minutes to follow. Meanwhile the leading sentinel reports both addresses."""
    with contextlib.ExitStack() as stack:
        old, new, slow = [start_process(stack, tmp_path / name) for name in "abc"]
        for replica in (new, slow):
            replica.ask("REPLICAOF", old.host, str(old.port))
        # Priority 0 keeps this replica from being promoted.
        slow.ask("CONFIG", "SET", "replica-priority", "0")
        watcher = start_process(stack, tmp_path / "sentinel", sentinel=True)
        for words in (
            ("MONITOR", "distjob", old.host, str(old.port), "1"),
            ("SET", "distjob", "failover-timeout", "60000"),
        ):
            watcher.ask("SENTINEL", *words)
        with raw_client(watcher) as client:
            wait_for(lambda: len(client.sentinel_slaves("distjob")) == 2, "known replicas")
        sentinel = SentinelSettings(hosts=(watcher.address,), name="distjob")
        store = open_store(api, RedisSettings(sentinel=sentinel), fresh_namespace)
        stack.callback(store.close)
        session = store.open_session(60.0, "me")
        committed(store, "vm", b"x", session)
        wait_for(lambda: stored_value(new, fresh_namespace, "vm") is not None, "replication")

        # A wrong password keeps this replica from following the new primary.
        slow.ask("CONFIG", "SET", "masterauth", "refused by the new one")
        wait_for(lambda: watcher.ask("SENTINEL", "FAILOVER", "distjob").startswith("+OK"), "begun")
        with raw_client(watcher) as client:
            get_primary: Any = client.sentinel_get_master_addr_by_name
            wait_for(lambda: int(get_primary("distjob")[1]) == new.port, "the new primary")
        assert store.keep_alive(session)
        version = committed(store, "vm", b"y", session)
        assert stored_value(new, fresh_namespace, "vm") == b"%d:y" % version
        with raw_client(old) as client:
            assert client.role()[0] == b"master", "the old primary must still accept writes"


def test_sentinels_of_several_primaries_are_refused(
    tmp_path: Path, fresh_namespace: str, api: str
) -> None:
    """Two controllers could follow different sentinels, and both would be granted the same job."""
    with contextlib.ExitStack() as stack:

        def start_group(name: str, count: int) -> list[str]:
            """Start a primary and ``count`` sentinels that monitor it. Return their addresses."""
            primary = start_process(stack, tmp_path / name)
            watchers = [
                start_process(stack, tmp_path / f"{name}{number}", sentinel=True)
                for number in range(count)
            ]
            for watcher in watchers:
                watcher.ask("SENTINEL", "MONITOR", "distjob", primary.host, str(primary.port), "1")
            for watcher in watchers:
                with raw_client(watcher) as client:
                    others: Any = client.sentinel_sentinels
                    wait_for(lambda: len(others("distjob")) == count - 1, "known sentinels")  # noqa: B023
            return [watcher.address for watcher in watchers]

        def open_and_close(*hosts: str) -> None:
            sentinel = SentinelSettings(hosts=hosts, name="distjob")
            open_store(api, RedisSettings(sentinel=sentinel), fresh_namespace).close()

        (first, second), (third, _), (alone,) = (
            start_group("a", 2),
            start_group("b", 2),
            start_group("c", 1),
        )
        for hosts in ((first, third), (third, second, first)):
            with pytest.raises(BackendUnavailable, match="two servers are named as the primary"):
                open_and_close(*hosts)
        with pytest.raises(BackendUnavailable, match="knows 0 others, but needs 1"):
            open_and_close(alone, third)
        open_and_close(alone, first, second)


def start_process(
    stack: contextlib.ExitStack, folder: Path, *, sentinel: bool = False
) -> RedisServer:
    """Start a Redis server or a sentinel that is killed when ``stack`` closes."""
    folder.mkdir()
    config = folder / "redis.conf"
    config.touch()
    server = redis_process(
        process_plan("redis"), folder, *(["--sentinel"] if sentinel else []), config=config
    )
    stack.callback(server.kill)
    server.wait_until_ready()
    return server


def test_switch_message_during_discovery_triggers_another_discovery(
    connect: Connect, redis_sentinel: RedisSentinel, fresh_namespace: str
) -> None:
    """The first discovery is outdated: the sentinels replied before the fail-over."""
    store = connect()
    session = store.open_session(30.0, "me")
    committed(store, "vm", b"x", session)
    wait_for_replication(redis_sentinel.primary())
    router: Any = connection_of(store).router
    get_primary, new = router._majority_address, list[RedisServer]()

    def fail_over_and_wait() -> None:
        new.append(redis_sentinel.fail_over())
        wait_for(lambda: router._switch_count, "the +switch-master message")

    async def discover_then_fail_over() -> Any:
        found = await get_primary()
        if not new:
            # `run_blocking` runs a blocking function without blocking the event loop.
            await router._runtime.run_blocking(fail_over_and_wait)
        return found

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(store.receive, session, WAIT_TIMEOUT)
        router._majority_address = discover_then_fail_over
        store.keep_alive(session)
        version = committed(store, "vm", b"y", session)
        assert stored_value(new[0], fresh_namespace, "vm") == b"%d:y" % version
        store.interrupt()
        waiting.exception(WAIT_TIMEOUT)  # the old subscription may have failed


def test_a_renewal_finds_the_new_primary(
    connect: Connect, redis_sentinel: RedisSentinel, fresh_namespace: str
) -> None:
    store = connect()
    session = store.open_session(30.0, "me")
    wait_for_replication(redis_sentinel.primary())
    new = redis_sentinel.fail_over()
    assert try_until(lambda: store.keep_alive(session))
    version = committed(store, "vm", b"y", session)
    assert stored_value(new, fresh_namespace, "vm") == b"%d:y" % version


def test_old_primary_that_restarts_as_a_primary_is_not_used(
    connect: Connect, redis_sentinel: RedisSentinel, fresh_namespace: str
) -> None:
    store = connect()  # idle, so it does not notice the fail-over
    session = store.open_session(60.0, "me")
    wait_for_replication(redis_sentinel.primary())
    old = kill_primary(redis_sentinel)
    old.start()
    with raw_client(old) as client:
        assert client.role()[0] == b"master"
    version = try_until(lambda: committed(store, "vm", b"x", session))
    assert stored_value(redis_sentinel.primary(), fresh_namespace, "vm") == b"%d:x" % version
    assert stored_value(old, fresh_namespace, "vm") is None


def test_renewal_needs_a_majority_of_the_sentinels(
    connect: Connect, redis_sentinel: RedisSentinel
) -> None:
    """The unreachable sentinels may have promoted another server."""
    store = connect()
    session = store.open_session(60.0, "me")
    first, second, _ = redis_sentinel.watchers
    first.kill()
    assert store.keep_alive(session)
    second.kill()
    with pytest.raises(BackendUnavailable, match=r"1 of 3 sentinels.*2 are needed"):
        store.keep_alive(session)
    with pytest.raises(BackendUnavailable, match="sentinels"):
        connect()
    second.start()
    assert try_until(lambda: store.keep_alive(session))


def test_clients_keep_working_when_the_primary_is_killed(
    connect: Connect, redis_sentinel: RedisSentinel
) -> None:
    """No token is repeated, and no record remains."""
    tokens: list[int] = []
    done, lock = threading.Event(), threading.Lock()

    def work(number: int) -> None:
        with Client(connect(ttl=6.0), controller=f"c{number}", ttl=6.0) as jobs:
            while not done.is_set():
                with contextlib.suppress(BackendUnavailable, OutcomeUnknown, LeaseLost):
                    lease = jobs.begin("vm", Job.MODIFY)
                    with lock:
                        tokens.append(lease.token)
                    lease.end()

    with ThreadPoolExecutor(2) as pool:
        futures = [pool.submit(work, number) for number in range(2)]
        wait_for(lambda: len(tokens) > 20, "jobs")
        kill_primary(redis_sentinel)
        before = len(tokens)
        wait_for(lambda: len(tokens) > before + 20, "more jobs")
        done.set()
        for future in futures:
            future.result(WAIT_TIMEOUT)
    assert len(set(tokens)) == len(tokens)
    assert list(connect().scan()) == []


def test_unknown_primary_name_is_refused(connect: Connect) -> None:
    with pytest.raises(ConfigError, match=r"redis\.sentinel\.name"):
        connect(name="nobody")


def test_data_servers_configured_as_sentinels_are_refused(redis_sentinel: RedisSentinel) -> None:
    hosts = tuple(node.address for node in redis_sentinel.redises)
    settings = RedisSettings(sentinel=SentinelSettings(hosts=hosts))
    with pytest.raises(ConfigError, match="not a sentinel"):
        open_blocking_store(settings, "ns")


def test_sentinel_configured_as_a_standalone_server_is_refused(
    redis_sentinel: RedisSentinel,
) -> None:
    host, port = redis_sentinel.sentinels[0]
    settings = RedisSettings(url=f"redis://{host}:{port}")
    with pytest.raises(ConfigError, match=r"redis\.sentinel\.hosts"):
        open_blocking_store(settings, "ns")


def test_documented_sentinel_acl_user_can_follow_a_fail_over(
    redis_sentinel: RedisSentinel,
    fresh_namespace: str,
    api: str,
    caplog: pytest.LogCaptureFixture,
    request: pytest.FixtureRequest,
) -> None:
    """Without SUBSCRIBE it gets a warning, and without SENTINEL it is refused."""
    rules = shipped_rules("sentinel.users.acl")
    hosts = tuple(f"{host}:{port}" for host, port in redis_sentinel.sentinels)
    section = RedisSettings(
        sentinel=SentinelSettings(
            hosts=hosts, name=redis_sentinel.name, user="distjob", password=SECRET
        )
    )
    watchers = [redis.Redis(host=host, port=port) for host, port in redis_sentinel.sentinels]
    try:
        for watcher in watchers:
            watcher.execute_command("ACL", "SETUSER", "distjob", "reset", f">{SECRET}", *rules)
        store = open_store(api, section, fresh_namespace)
        request.addfinalizer(store.close)
        session = store.open_session(TTL, "me")
        assert list(store.receive(session, 0.0)) == []
        assert store.keep_alive(session)
        wait_for_replication(redis_sentinel.primary())
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(receive_across_failover, store, session)
            redis_sentinel.fail_over()
            assert list(waiting.result(WAIT_TIMEOUT)) == [Missed()]
        store.close()
        for watcher in watchers:
            watcher.execute_command("ACL", "SETUSER", "distjob", "-subscribe")
        open_store(api, section, fresh_namespace).close()
        assert caplog.text.count("subscribe") >= len(watchers)
        assert "detected late" in caplog.text
        for watcher in watchers:
            watcher.execute_command("ACL", "SETUSER", "distjob", "-sentinel|master", "-sentinel")
        with pytest.raises(ConfigError, match=r"(?i)sentinel"):
            open_store(api, section, fresh_namespace)
    finally:
        for watcher in watchers:
            watcher.execute_command("ACL", "DELUSER", "distjob")
            watcher.close()
