"""The Redis store on a cluster during fail-overs and slot migrations.

A slot is a Redis Cluster hash slot; each shard of a namespace uses one. `connect` opens the store
of one shard. The event `Missed` says that wake-ups (messages about changed records) may be lost.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from distjob import Client
from distjob.errors import BackendUnavailable, LeaseLost, OutcomeUnknown
from distjob.rules.jobs import Job
from distjob.store import ABSENT, Committed, Missed, Store, Woken
from distjob.testing.contract import committed, try_until
from support.backends.redis import TTL, Connect, connection_of, raw_client, wait_for_replication
from support.backends.redis_cluster import (
    VMS,
    WAIT_TIMEOUT,
    shard_opener,
    shards_on_different_nodes,
    slot_of,
)
from support.servers import RedisCluster, RedisServer, wait_for


@pytest.fixture
def connect(redis_cluster: RedisCluster, fresh_namespace: str, api: str) -> Iterator[Connect]:
    with shard_opener(redis_cluster, fresh_namespace, api) as connect:
        yield connect


class CounterThreads:
    """Threads that increment counters in the VMs of one shard and check every outcome."""

    def __init__(self, connect: Connect, threads: int = 4) -> None:
        self._stores = [connect() for _ in range(threads)]
        self._stop = threading.Event()
        self._pool = ThreadPoolExecutor(threads)
        self.counted = 0
        self._lock = threading.Lock()
        self._running = [
            self._pool.submit(self._count, store, number)
            for number, store in enumerate(self._stores)
        ]

    def _count(self, store: Store, number: int) -> None:
        session = store.open_session(60.0, "counter")
        own_vms = VMS[number :: len(self._stores)]  # no other thread writes these VMs
        versions, counts = dict.fromkeys(own_vms, ABSENT), dict.fromkeys(own_vms, 0)
        while not self._stop.is_set():
            for vm in own_vms:
                value = b"%d" % (counts[vm] + 1)
                try:
                    reply = store.commit(vm, versions[vm], value, session, ())
                except BackendUnavailable as error:
                    # `unanswered`: the commit may have been applied despite the error.
                    found, in_doubt = try_until(lambda: store.read(vm)), error.unanswered  # noqa: B023
                    applied = found.value == value
                    # Fail if a commit that was reported as not applied was applied, or if the
                    # version changed without it.
                    if applied > in_doubt or (not applied and found.version != versions[vm]):
                        msg = f"after {error}: read {found}, expected version {versions[vm]}"
                        raise AssertionError(msg) from error
                    versions[vm] = found.version
                    counts[vm] += applied
                    continue
                assert isinstance(reply, Committed), reply
                assert reply.version > versions[vm]
                versions[vm] = reply.version
                counts[vm] += 1
            with self._lock:
                self.counted += len(own_vms)
        for vm in own_vms:
            stored = try_until(lambda: store.read(vm))  # noqa: B023
            assert stored.value == b"%d" % counts[vm], "a commit was lost or applied twice"

    def wait_for_progress(self) -> None:
        """Wait until the counters have advanced by two more rounds, or a thread has failed."""
        before = self.counted
        wait_for(lambda: self.counted > before + 2 * len(VMS) or self._failed(), "more commits")

    def end(self) -> None:
        self._stop.set()
        for future in self._running:
            future.result(WAIT_TIMEOUT)
        self._pool.shutdown()

    def _failed(self) -> bool:
        return any(future.done() for future in self._running)


# -- slot migration and fail-over ---------------------------------------------------------------


def test_no_commit_is_lost_or_repeated_while_a_slot_migrates(
    connect: Connect, redis_cluster: RedisCluster, fresh_namespace: str
) -> None:
    store = connect()
    counters = CounterThreads(connect)
    counters.wait_for_progress()
    slot = slot_of(store)
    old = redis_cluster.owner(slot)
    new = next(node for node in redis_cluster.primaries() if node is not old)
    migrate_slot(redis_cluster, slot, old, new, between=lambda: threading.Event().wait(0.3))
    counters.wait_for_progress()
    counters.end()
    assert redis_cluster.owner(slot) is new
    with raw_client(new) as client:
        assert client.exists(f"distjob:{{{fresh_namespace}:0}}:version")


def migrate_slot(
    cluster: RedisCluster,
    slot: int,
    old: RedisServer,
    new: RedisServer,
    between: Callable[[], object] = lambda: None,
) -> None:
    """Migrate a slot like ``redis-cli --cluster reshard``. ``between`` runs once, midway."""
    with raw_client(old) as source, raw_client(new) as target:
        ids: list[Any] = [client.execute_command("CLUSTER MYID") for client in (source, target)]
        target.execute_command("CLUSTER SETSLOT", slot, "IMPORTING", ids[0])
        source.execute_command("CLUSTER SETSLOT", slot, "MIGRATING", ids[1])
        # Move three keys at a time, so that the slot is split between the nodes for a while.
        while keys := source.execute_command("CLUSTER GETKEYSINSLOT", slot, 3):
            # The empty key selects the KEYS form; 0 is the database, 5000 the timeout in ms.
            source.execute_command("MIGRATE", new.host, new.port, "", 0, 5000, "KEYS", *keys)
            between()
            between = lambda: None  # noqa: E731
        for client in (target, source):
            client.execute_command("CLUSTER SETSLOT", slot, "NODE", ids[1])
    for node in cluster.primaries():
        with raw_client(node) as client:
            client.execute_command("CLUSTER SETSLOT", slot, "NODE", ids[1])


def test_no_commit_is_lost_or_repeated_in_a_planned_fail_over(
    connect: Connect, redis_cluster: RedisCluster
) -> None:
    counters = CounterThreads(connect)
    counters.wait_for_progress()
    redis_cluster.fail_over()
    counters.wait_for_progress()
    counters.end()


def test_wake_ups_follow_a_migrated_slot(connect: Connect, redis_cluster: RedisCluster) -> None:
    store, other = connect(), connect()
    session, other_session = store.open_session(TTL, "me"), other.open_session(TTL, "you")
    vm = VMS[0]
    version = committed(other, vm, b"one", other_session, session)
    assert store.receive(session, 5.0) == [Woken(vm, version, b"one")]
    slot = slot_of(store)
    old = redis_cluster.owner(slot)
    new = next(node for node in redis_cluster.primaries() if node is not old)

    def check_during_migration() -> None:
        """Single-key commands find their key on either node."""
        assert store.read(vm).version == version
        assert [vm for vm, _ in store.scan()] == [vm]
        assert store.keep_alive(session)
        assert other.keep_alive(other_session)

    migrate_slot(redis_cluster, slot, old, new, between=check_during_migration)
    assert list(store.receive(session, 5.0)) == [Missed()]
    version = try_until(lambda: committed(other, vm, b"two", other_session, session))
    assert list(store.receive(session, 5.0)) == [Woken(vm, version, b"two")]


def test_scan_works_while_a_node_without_the_slot_is_down(
    connect: Connect, redis_cluster: RedisCluster
) -> None:
    store = connect(timeout=5.0)
    committed(store, "vm", b"x", store.open_session(60.0, "me"))
    owner = redis_cluster.owner(slot_of(store))
    unused = next(node for node in redis_cluster.primaries() if node is not owner)
    redis_cluster.replica_of(unused).kill()
    unused.kill()
    assert [vm for vm, _ in store.scan()] == ["vm"]


def test_scan_finds_a_vm_that_migrates_during_the_scan(
    connect: Connect, redis_cluster: RedisCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The VM moves to the first node of the slot map, which must not be scanned first."""
    stores = [connect(shard) for shard in shards_on_different_nodes(connect, redis_cluster)]
    router: Any = connection_of(stores[0]).router
    first = next(
        node
        for node in redis_cluster.primaries()
        if (node.host, node.port) == router._primaries[0].address
    )
    store = next(store for store in stores if redis_cluster.owner(slot_of(store)) is not first)
    committed(store, "vm", b"x", store.open_session(TTL, "me"))
    slot, source, moved = slot_of(store), connection_of(store), threading.Event()
    read_entries = source._read_entries

    async def read_then_migrate(keys: Any) -> Any:
        found = await read_entries(keys)
        if not moved.is_set():
            moved.set()
            migrate_slot(redis_cluster, slot, redis_cluster.owner(slot), first)
        return found

    monkeypatch.setattr(source, "_read_entries", read_then_migrate)
    assert [vm for vm, _ in store.scan()] == ["vm"]
    assert redis_cluster.owner(slot) is first


def test_session_and_wake_ups_survive_a_killed_primary(
    connect: Connect, redis_cluster: RedisCluster
) -> None:
    store, other = connect(), connect()
    session = store.open_session(3 * TTL, "me")
    last = committed(store, "vm", b"x", session)
    assert list(store.receive(session, 0.0)) == []
    dying = redis_cluster.owner(slot_of(store))
    wait_for_replication(dying)
    dying.kill()
    assert Missed() in try_until(lambda: store.receive(session, 20.0))
    assert try_until(lambda: store.keep_alive(session))
    other_session = try_until(lambda: other.open_session(TTL, "you"))
    version = try_until(lambda: committed(other, "vm", b"y", other_session, session))
    assert version > last
    assert list(store.receive(session, 5.0)) == [Woken("vm", version, b"y")]


def test_clients_keep_working_through_a_fail_over(
    connect: Connect, redis_cluster: RedisCluster
) -> None:
    """Jobs stay exclusive, tokens increase, and no record remains."""
    tokens: dict[str, list[int]] = {vm: [] for vm in VMS[:8]}
    holders = dict.fromkeys(tokens, 0)
    done = threading.Event()

    def work(number: int) -> None:
        with Client(connect(ttl=6.0), controller=f"c{number}", ttl=6.0) as jobs:
            while not done.is_set():
                for vm, seen in tokens.items():
                    # The old primary blocks its clients, possibly for longer than the TTL.
                    with contextlib.suppress(BackendUnavailable, OutcomeUnknown, LeaseLost):
                        lease = jobs.begin(vm, Job.MODIFY)
                        holders[vm] += 1
                        assert holders[vm] == 1
                        seen.append(lease.token)
                        holders[vm] -= 1
                        lease.end()

    with ThreadPoolExecutor(2) as pool:
        futures = [pool.submit(work, number) for number in range(2)]
        wait_for(lambda: all(len(seen) > 5 for seen in tokens.values()), "jobs")
        redis_cluster.fail_over()
        before = {vm: len(seen) for vm, seen in tokens.items()}
        wait_for(
            lambda: all(len(seen) > before[vm] + 5 for vm, seen in tokens.items()), "more jobs"
        )
        done.set()
        for future in futures:
            future.result(WAIT_TIMEOUT)
    for seen in tokens.values():
        assert seen == sorted(set(seen))
    assert list(connect().scan()) == []
