"""The Redis store on a primary that dies, is replaced while it works, or comes back as one."""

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
    asking,
    connected,
    in_step,
    opened_in,
    source_of,
)
from support.servers import DEPLOY, RedisSentinel, RedisServer, wait_for
from support.servers.plan import process_plan
from support.servers.redis_one import redis_process

PATIENCE = 30.0


@pytest.fixture
def connect(redis_sentinel: RedisSentinel, fresh_namespace: str, world: str) -> Iterator[Connect]:
    hosts = tuple(f"{host}:{port}" for host, port in redis_sentinel.sentinels)
    with contextlib.ExitStack() as closing:

        def connect(ttl: float = TTL, name: str = redis_sentinel.name) -> Store:
            sentinel = SentinelSettings(hosts=hosts, name=name)
            settings = RedisSettings(sentinel=sentinel, timeout=1.0)
            store = opened_in(world, settings, fresh_namespace, ttl)
            closing.callback(store.close)
            return store

        yield connect


def die(sentinel: RedisSentinel) -> RedisServer:
    """Kill the primary; returns it when another has taken over."""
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


def held_by(node: RedisServer, namespace: str, vm: str) -> bytes | None:
    with asking(node) as client:
        found = client.get(f"distjob:{{{namespace}}}:vm:{vm}")
    assert found is None or isinstance(found, bytes)
    return found


def test_a_killed_primary_is_replaced(connect: Connect, redis_sentinel: RedisSentinel) -> None:
    store, other = connect(), connect()
    me, you = store.open_session(30.0, "me"), other.open_session(30.0, "you")
    last = committed(store, "vm", b"x", me)
    in_step(redis_sentinel.primary())
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(store.receive, me, 20.0)
        die(redis_sentinel)
        with pytest.raises(BackendUnavailable):
            waiting.result(PATIENCE)
    assert list(try_until(lambda: store.receive(me, 5.0))) == [Missed()]
    assert try_until(lambda: store.keep_alive(me))
    again = try_until(lambda: committed(other, "vm", b"y", you, me))
    assert again > last
    assert list(store.receive(me, 5.0)) == [Woken("vm", again, b"y")]


def test_a_late_announcement_of_the_current_primary_is_ignored(
    connect: Connect, redis_sentinel: RedisSentinel
) -> None:
    """So is the fail-over of another primary that the same sentinels watch."""
    store = connect()
    me = store.open_session(30.0, "me")
    primary = redis_sentinel.primary()
    place: Any = source_of(store).router
    place._on_switch(f"{redis_sentinel.name} 127.0.0.1 1 {primary.host} {primary.port}".encode())
    place._on_switch(b"another 127.0.0.1 1 127.0.0.1 2")
    assert list(store.receive(me, 0.0)) == []
    version = committed(store, "vm", b"x", me, me)
    assert list(store.receive(me, PATIENCE)) == [Woken("vm", version, b"x")]


def test_a_primary_that_is_replaced_while_it_works_is_left_at_once(
    connect: Connect, redis_sentinel: RedisSentinel, fresh_namespace: str
) -> None:
    """It is not told for seconds, and goes on taking writes that will be lost."""
    store = connect()
    me = store.open_session(30.0, "me")
    committed(store, "vm", b"x", me)
    assert list(store.receive(me, 0.0)) == []
    in_step(redis_sentinel.primary())
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(receive_across_failover, store, me)
        new = redis_sentinel.fail_over()
        assert list(waiting.result(PATIENCE)) == [Missed()]
    version = committed(store, "vm", b"y", me)
    assert held_by(new, fresh_namespace, "vm") == b"%d:y" % version


def test_the_old_primary_is_not_used_until_all_replicas_follow_the_new_one(
    tmp_path: Path, fresh_namespace: str, world: str
) -> None:
    """Which may take minutes. The sentinel that leads the fail-over names both until then."""
    with contextlib.ExitStack() as stack:
        old, new, slow = [started(stack, tmp_path / name) for name in "abc"]
        for replica in (new, slow):
            replica.ask("REPLICAOF", old.host, str(old.port))
        slow.ask("CONFIG", "SET", "replica-priority", "0")
        watcher = started(stack, tmp_path / "sentinel", sentinel=True)
        for words in (
            ("MONITOR", "distjob", old.host, str(old.port), "1"),
            ("SET", "distjob", "failover-timeout", "60000"),
        ):
            watcher.ask("SENTINEL", *words)
        with asking(watcher) as client:
            wait_for(lambda: len(client.sentinel_slaves("distjob")) == 2, "known replicas")
        sentinel = SentinelSettings(hosts=(watcher.address,), name="distjob")
        store = opened_in(world, RedisSettings(sentinel=sentinel), fresh_namespace)
        stack.callback(store.close)
        me = store.open_session(60.0, "me")
        committed(store, "vm", b"x", me)
        wait_for(lambda: held_by(new, fresh_namespace, "vm") is not None, "a replica in step")

        slow.ask("CONFIG", "SET", "masterauth", "refused by the new one")
        wait_for(lambda: watcher.ask("SENTINEL", "FAILOVER", "distjob").startswith("+OK"), "begun")
        with asking(watcher) as client:
            named: Any = client.sentinel_get_master_addr_by_name
            wait_for(lambda: int(named("distjob")[1]) == new.port, "the new primary")
        assert store.keep_alive(me)
        version = committed(store, "vm", b"y", me)
        assert held_by(new, fresh_namespace, "vm") == b"%d:y" % version
        with asking(old) as client:
            assert client.role()[0] == b"master", "it would have taken that, too"


def test_sentinels_of_several_primaries_are_refused(
    tmp_path: Path, fresh_namespace: str, world: str
) -> None:
    """Two controllers could follow different sentinels, and both would be granted the same job."""
    with contextlib.ExitStack() as stack:

        def watched(name: str, count: int) -> list[str]:
            """So many sentinels that know each other, and watch a server of their own."""
            primary = started(stack, tmp_path / name)
            watchers = [
                started(stack, tmp_path / f"{name}{number}", sentinel=True)
                for number in range(count)
            ]
            for one in watchers:
                one.ask("SENTINEL", "MONITOR", "distjob", primary.host, str(primary.port), "1")
            for one in watchers:
                with asking(one) as client:
                    others: Any = client.sentinel_sentinels
                    wait_for(lambda: len(others("distjob")) == count - 1, "known sentinels")  # noqa: B023
            return [one.address for one in watchers]

        def opens(*hosts: str) -> None:
            sentinel = SentinelSettings(hosts=hosts, name="distjob")
            opened_in(world, RedisSettings(sentinel=sentinel), fresh_namespace).close()

        (first, second), (third, _), (alone,) = watched("a", 2), watched("b", 2), watched("c", 1)
        for hosts in ((first, third), (third, second, first)):
            with pytest.raises(BackendUnavailable, match="two servers are named as the primary"):
                opens(*hosts)
        with pytest.raises(BackendUnavailable, match="knows 0 others, but needs 1"):
            opens(alone, third)
        opens(alone, first, second)


def started(stack: contextlib.ExitStack, folder: Path, *, sentinel: bool = False) -> RedisServer:
    """A process of the test's own."""
    folder.mkdir()
    config = folder / "redis.conf"
    config.touch()
    server = redis_process(
        process_plan("redis"), folder, *(["--sentinel"] if sentinel else []), config=config
    )
    stack.callback(server.kill)
    server.wait_until_ready()
    return server


def test_an_alarm_that_comes_while_the_sentinels_are_asked_is_heeded(
    connect: Connect, redis_sentinel: RedisSentinel, fresh_namespace: str
) -> None:
    """They did not know of the new primary when they answered."""
    store = connect()
    me = store.open_session(30.0, "me")
    committed(store, "vm", b"x", me)
    in_step(redis_sentinel.primary())
    place: Any = source_of(store).router
    named, new = place._majority_address, list[RedisServer]()

    def others_hear_of_it() -> None:
        new.append(redis_sentinel.fail_over())
        wait_for(lambda: place._switch_count, "the sentinels' alarm")

    async def then_another() -> Any:
        found = await named()
        if not new:
            await place._world.aside(others_hear_of_it)
        return found

    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(store.receive, me, PATIENCE)
        place._majority_address = then_another
        store.keep_alive(me)
        version = committed(store, "vm", b"y", me)
        assert held_by(new[0], fresh_namespace, "vm") == b"%d:y" % version
        store.interrupt()
        waiting.exception(PATIENCE)  # that it can't listen there any more, perhaps


def test_a_renewal_finds_the_new_primary(
    connect: Connect, redis_sentinel: RedisSentinel, fresh_namespace: str
) -> None:
    store = connect()
    me = store.open_session(30.0, "me")
    in_step(redis_sentinel.primary())
    new = redis_sentinel.fail_over()
    assert try_until(lambda: store.keep_alive(me))
    version = committed(store, "vm", b"y", me)
    assert held_by(new, fresh_namespace, "vm") == b"%d:y" % version


def test_an_old_primary_that_comes_back_as_one_is_not_used(
    connect: Connect, redis_sentinel: RedisSentinel, fresh_namespace: str
) -> None:
    store = connect()  # idle, so that it notices nothing
    me = store.open_session(60.0, "me")
    in_step(redis_sentinel.primary())
    old = die(redis_sentinel)
    old.start()
    with asking(old) as client:
        assert client.role()[0] == b"master"
    version = try_until(lambda: committed(store, "vm", b"x", me))
    assert held_by(redis_sentinel.primary(), fresh_namespace, "vm") == b"%d:x" % version
    assert held_by(old, fresh_namespace, "vm") is None


def test_nothing_is_renewed_without_most_of_the_sentinels(
    connect: Connect, redis_sentinel: RedisSentinel
) -> None:
    """Those that can't be reached may have made another the primary."""
    store = connect()
    me = store.open_session(60.0, "me")
    first, second, _ = redis_sentinel.watchers
    first.kill()
    assert store.keep_alive(me)
    second.kill()
    with pytest.raises(BackendUnavailable, match=r"1 of 3 sentinels.*2 are needed"):
        store.keep_alive(me)
    with pytest.raises(BackendUnavailable, match="sentinels"):
        connect()
    second.start()
    assert try_until(lambda: store.keep_alive(me))


def test_clients_go_on_through_the_death_of_the_primary(
    connect: Connect, redis_sentinel: RedisSentinel
) -> None:
    """The whole client: tokens rise, and nothing is left behind."""
    tokens: list[int] = []
    done, turn = threading.Event(), threading.Lock()

    def work(number: int) -> None:
        with Client(connect(ttl=6.0), controller=f"c{number}", ttl=6.0) as jobs:
            while not done.is_set():
                with contextlib.suppress(BackendUnavailable, OutcomeUnknown, LeaseLost):
                    lease = jobs.begin("vm", Job.MODIFY)
                    with turn:
                        tokens.append(lease.token)
                    lease.end()

    with ThreadPoolExecutor(2) as pool:
        working = [pool.submit(work, number) for number in range(2)]
        wait_for(lambda: len(tokens) > 20, "jobs")
        die(redis_sentinel)
        before = len(tokens)
        wait_for(lambda: len(tokens) > before + 20, "more jobs")
        done.set()
        for one in working:
            one.result(PATIENCE)
    assert len(set(tokens)) == len(tokens)
    assert list(connect().scan()) == []


def test_a_name_that_no_sentinel_knows(connect: Connect) -> None:
    with pytest.raises(ConfigError, match=r"redis\.sentinel\.name"):
        connect(name="nobody")


def test_servers_in_the_place_of_sentinels(redis_sentinel: RedisSentinel) -> None:
    hosts = tuple(node.address for node in redis_sentinel.redises)
    settings = RedisSettings(sentinel=SentinelSettings(hosts=hosts))
    with pytest.raises(ConfigError, match="not a sentinel"):
        connected(settings, "ns")


def test_a_sentinel_in_the_place_of_a_server(redis_sentinel: RedisSentinel) -> None:
    host, port = redis_sentinel.sentinels[0]
    settings = RedisSettings(url=f"redis://{host}:{port}")
    with pytest.raises(ConfigError, match=r"redis\.sentinel\.hosts"):
        connected(settings, "ns")


def test_a_user_at_the_sentinels_as_in_the_file(
    redis_sentinel: RedisSentinel,
    fresh_namespace: str,
    world: str,
    caplog: pytest.LogCaptureFixture,
    request: pytest.FixtureRequest,
) -> None:
    """It may ask for the primary, and be told of another; doctor needs no more."""
    words = (DEPLOY / "sentinel.users.acl").read_text(encoding="utf-8").split()
    rules = [word for word in words[2:] if not word.startswith(">")]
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
        store = opened_in(world, section, fresh_namespace)
        request.addfinalizer(store.close)
        me = store.open_session(TTL, "me")
        assert list(store.receive(me, 0.0)) == []
        assert store.keep_alive(me)
        in_step(redis_sentinel.primary())
        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(receive_across_failover, store, me)
            redis_sentinel.fail_over()
            assert list(waiting.result(PATIENCE)) == [Missed()]
        store.close()
        for watcher in watchers:
            watcher.execute_command("ACL", "SETUSER", "distjob", "-subscribe")
        opened_in(world, section, fresh_namespace).close()
        assert caplog.text.count("subscribe") >= len(watchers)
        assert "detected late" in caplog.text
        for watcher in watchers:
            watcher.execute_command("ACL", "SETUSER", "distjob", "-sentinel|master", "-sentinel")
        with pytest.raises(ConfigError, match=r"(?i)sentinel"):
            opened_in(world, section, fresh_namespace)
    finally:
        for watcher in watchers:
            watcher.execute_command("ACL", "DELUSER", "distjob")
            watcher.close()
