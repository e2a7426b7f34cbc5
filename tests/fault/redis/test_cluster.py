"""The Redis store on a cluster whose nodes die and change places, and whose slots move."""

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
from support.backends.redis import TTL, Connect, asking, in_step, source_of
from support.backends.redis_cluster import PATIENCE, VMS, connecting, on_different_nodes, slot_of
from support.servers import RedisCluster, RedisServer, wait_for


@pytest.fixture
def connect(redis_cluster: RedisCluster, fresh_namespace: str, world: str) -> Iterator[Connect]:
    with connecting(redis_cluster, fresh_namespace, world) as connect:
        yield connect


class Counting:
    """Threads that count up in VMs of a shard, and know what they have counted."""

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
        me = store.open_session(60.0, "counter")
        mine = VMS[number :: len(self._stores)]  # nobody else writes there: each commit is known
        versions, counts = dict.fromkeys(mine, ABSENT), dict.fromkeys(mine, 0)
        while not self._stop.is_set():
            for vm in mine:
                value = b"%d" % (counts[vm] + 1)
                try:
                    reply = store.commit(vm, versions[vm], value, me, ())
                except BackendUnavailable as error:
                    found, in_doubt = try_until(lambda: store.read(vm)), error.unanswered  # noqa: B023
                    applied = found.value == value
                    if applied > in_doubt or (not applied and found.version != versions[vm]):
                        msg = f"{error} was answered by {found} in the place of {versions[vm]}"
                        raise AssertionError(msg) from error
                    versions[vm] = found.version
                    counts[vm] += applied
                    continue
                assert isinstance(reply, Committed), reply
                assert reply.version > versions[vm]
                versions[vm] = reply.version
                counts[vm] += 1
            with self._lock:
                self.counted += len(mine)
        for vm in mine:
            held = try_until(lambda: store.read(vm))  # noqa: B023
            assert held.value == b"%d" % counts[vm], "a commit was lost, or made twice"

    def goes_on(self) -> None:
        """Return when it has counted all VMs anew."""
        before = self.counted
        wait_for(lambda: self.counted > before + 2 * len(VMS) or self._failed(), "more commits")

    def end(self) -> None:
        self._stop.set()
        for one in self._running:
            one.result(PATIENCE)
        self._pool.shutdown()

    def _failed(self) -> bool:
        return any(one.done() for one in self._running)


# -- nodes and slots that move ------------------------------------------------------------------


def test_no_commit_is_lost_or_made_twice_while_a_slot_moves(
    connect: Connect, redis_cluster: RedisCluster, fresh_namespace: str
) -> None:
    store = connect()
    counting = Counting(connect)
    counting.goes_on()
    slot = slot_of(store)
    old = redis_cluster.owner(slot)
    new = next(node for node in redis_cluster.primaries() if node is not old)
    move(redis_cluster, slot, old, new, between=lambda: threading.Event().wait(0.3))
    counting.goes_on()
    counting.end()
    assert redis_cluster.owner(slot) is new
    with asking(new) as client:
        assert client.exists(f"distjob:{{{fresh_namespace}:0}}:version")


def move(
    cluster: RedisCluster,
    slot: int,
    old: RedisServer,
    new: RedisServer,
    between: Callable[[], object] = lambda: None,
) -> None:
    """What redis-cli --cluster reshard does."""
    with asking(old) as source, asking(new) as target:
        ids: list[Any] = [one.execute_command("CLUSTER MYID") for one in (source, target)]
        target.execute_command("CLUSTER SETSLOT", slot, "IMPORTING", ids[0])
        source.execute_command("CLUSTER SETSLOT", slot, "MIGRATING", ids[1])
        while keys := source.execute_command("CLUSTER GETKEYSINSLOT", slot, 3):
            source.execute_command("MIGRATE", new.host, new.port, "", 0, 5000, "KEYS", *keys)
            between()
            between = lambda: None  # noqa: E731
        for one in (target, source):
            one.execute_command("CLUSTER SETSLOT", slot, "NODE", ids[1])
    for node in cluster.primaries():
        with asking(node) as client:
            client.execute_command("CLUSTER SETSLOT", slot, "NODE", ids[1])


def test_no_commit_is_lost_or_made_twice_in_an_orderly_fail_over(
    connect: Connect, redis_cluster: RedisCluster
) -> None:
    counting = Counting(connect)
    counting.goes_on()
    redis_cluster.fail_over()
    counting.goes_on()
    counting.end()


def test_a_moved_slot_is_heard_at_its_new_node(
    connect: Connect, redis_cluster: RedisCluster
) -> None:
    store, other = connect(), connect()
    me, you = store.open_session(TTL, "me"), other.open_session(TTL, "you")
    vm = VMS[0]
    version = committed(other, vm, b"one", you, me)
    assert store.receive(me, 5.0) == [Woken(vm, version, b"one")]
    slot = slot_of(store)
    old = redis_cluster.owner(slot)
    new = next(node for node in redis_cluster.primaries() if node is not old)

    def half_way() -> None:
        """What asks for one key only finds it, here or there."""
        assert store.read(vm).version == version
        assert [vm for vm, _ in store.scan()] == [vm]
        assert store.keep_alive(me)
        assert other.keep_alive(you)

    move(redis_cluster, slot, old, new, between=half_way)
    assert list(store.receive(me, 5.0)) == [Missed()]
    version = try_until(lambda: committed(other, vm, b"two", you, me))
    assert list(store.receive(me, 5.0)) == [Woken(vm, version, b"two")]


def test_a_vm_is_found_that_moves_while_all_nodes_are_looked_through(
    connect: Connect, redis_cluster: RedisCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To the node that was looked through first, unless that is the one it comes from."""
    stores = [connect(shard) for shard in on_different_nodes(connect, redis_cluster)]
    place: Any = source_of(stores[0]).router
    first = next(
        node
        for node in redis_cluster.primaries()
        if (node.host, node.port) == place._primaries[0].address
    )
    store = next(store for store in stores if redis_cluster.owner(slot_of(store)) is not first)
    committed(store, "vm", b"x", store.open_session(TTL, "me"))
    slot, source, moved = slot_of(store), source_of(store), threading.Event()
    look = source._read_entries

    async def then_move(keys: Any) -> Any:
        found = await look(keys)
        if not moved.is_set():
            moved.set()
            move(redis_cluster, slot, redis_cluster.owner(slot), first)
        return found

    monkeypatch.setattr(source, "_read_entries", then_move)
    assert [vm for vm, _ in store.scan()] == ["vm"]
    assert redis_cluster.owner(slot) is first


def test_a_killed_primary_is_replaced(connect: Connect, redis_cluster: RedisCluster) -> None:
    store, other = connect(), connect()
    me = store.open_session(3 * TTL, "me")
    last = committed(store, "vm", b"x", me)
    assert list(store.receive(me, 0.0)) == []
    dying = redis_cluster.owner(slot_of(store))
    in_step(dying)
    dying.kill()
    assert Missed() in try_until(lambda: store.receive(me, 20.0))
    assert try_until(lambda: store.keep_alive(me))
    you = try_until(lambda: other.open_session(TTL, "you"))
    version = try_until(lambda: committed(other, "vm", b"y", you, me))
    assert version > last
    assert list(store.receive(me, 5.0)) == [Woken("vm", version, b"y")]


def test_clients_go_on_through_a_fail_over(connect: Connect, redis_cluster: RedisCluster) -> None:
    """The whole client: what is begun is one's own, tokens rise, and nothing is left behind."""
    tokens: dict[str, list[int]] = {vm: [] for vm in VMS[:8]}
    holders = dict.fromkeys(tokens, 0)
    done = threading.Event()

    def work(number: int) -> None:
        with Client(connect(ttl=6.0), controller=f"c{number}", ttl=6.0) as jobs:
            while not done.is_set():
                for vm, seen in tokens.items():
                    # The old primary keeps its clients waiting, perhaps for longer than the TTL.
                    with contextlib.suppress(BackendUnavailable, OutcomeUnknown, LeaseLost):
                        lease = jobs.begin(vm, Job.MODIFY)
                        holders[vm] += 1
                        assert holders[vm] == 1
                        seen.append(lease.token)
                        holders[vm] -= 1
                        lease.end()

    with ThreadPoolExecutor(2) as pool:
        working = [pool.submit(work, number) for number in range(2)]
        wait_for(lambda: all(len(seen) > 5 for seen in tokens.values()), "jobs")
        redis_cluster.fail_over()
        before = {vm: len(seen) for vm, seen in tokens.items()}
        wait_for(
            lambda: all(len(seen) > before[vm] + 5 for vm, seen in tokens.items()), "more jobs"
        )
        done.set()
        for one in working:
            one.result(PATIENCE)
    for seen in tokens.values():
        assert seen == sorted(set(seen))
    assert list(connect().scan()) == []
