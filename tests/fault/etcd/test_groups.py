"""Group commit: commits of different VMs that wait for the connection together share a request.

A `Batch` makes that happen on a blocking and on an asyncio store: it cuts the connection, and
starts its commits while the proxy delays the new one. The members of a group get the same version,
which is how the tests recognize a group. The author is the session that commits.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Iterator,
    Sequence,
)
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, TypeVar

import pytest

from distjob import Job, aio
from distjob._util import clock
from distjob._util.deadline import suspended, wait_until
from distjob.errors import BackendUnavailable
from distjob.store import (
    ABSENT,
    AsyncStore,
    Committed,
    Gone,
    Reply,
    Settled,
    Stale,
    Store,
    Versioned,
)
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from distjob_etcd import EtcdSettings
from distjob_etcd.client.group import MAX_MEMBER_BYTES, MAX_MEMBERS
from distjob_etcd.connecting import parse_version
from support.backends.etcd import connection_of, open_async_etcd
from support.servers import EtcdNode
from support.servers.etcd_fixtures import grpc_proxy
from support.servers.plan import process_plan
from support.wait import until

T = TypeVar("T")
Connect = Callable[..., Store]
Spawn = Callable[..., EtcdNode]
LONG = 60.0
"""A timeout, and a TTL, that does not pass during a test."""
VMS = [f"vm-{number}" for number in range(6)]


class Batch:
    """A store behind a fault proxy, whose commits wait together until `send`."""

    def __init__(self, store: Store, proxy: Proxy, pool: ThreadPoolExecutor) -> None:
        self.store, self.proxy, self._pool = store, proxy, pool
        self.author = store.open_session(LONG, "me")
        self._channel: Any = connection_of(store).cluster.members[0].channel
        self._futures: list[Future[Reply]] = []

    def add(
        self,
        vm: str,
        expected: int = ABSENT,
        value: bytes | None = b"x",
        author: str = "",
        wake: Collection[str] = (),
    ) -> Future[Reply]:
        """Start a commit, and return when it waits for the connection."""
        if not self._futures:
            self.proxy.cut()
            self.proxy.stall()
            until(lambda: not self._channel._shared.usable)
        commit = vm, expected, value, author or self.author, wake
        self._futures.append(self._pool.submit(self.store.commit, *commit))
        until(lambda: self._waiting() == len(self._futures))
        return self._futures[-1]

    def send(self) -> list[Future[Reply]]:
        """Let the store connect, and return the commits that were added."""
        futures, self._futures = self._futures, []
        self.proxy.flow()
        return futures

    def replies(self) -> list[Reply]:
        return [future.result() for future in self.send()]

    def _waiting(self) -> int:
        connection = self._channel._shared
        queued = sum(len(calls) for *_, calls in list(connection.wire._waiting.batches))
        return queued + len(getattr(connection, "_commands", ()))


MakeBatch = Callable[[EtcdNode], Batch]


@pytest.fixture
def batch_on(connect: Connect) -> Iterator[MakeBatch]:
    """Yield a function that creates a `Batch` for a server."""
    with ThreadPoolExecutor(len(VMS) + 2) as pool, contextlib.ExitStack() as stack:

        def batch_on(node: EtcdNode) -> Batch:
            proxy = stack.enter_context(Proxy((node.host, node.port)))
            store = connect(proxy.address, ttl=4 * LONG, timeout=LONG)
            stack.callback(store.close)
            return Batch(store, proxy, pool)

        yield batch_on


@pytest.fixture
def batch(batch_on: MakeBatch, etcd_server: EtcdNode) -> Batch:
    return batch_on(etcd_server)


def versions(replies: Sequence[object]) -> list[int]:
    """Assert that all commits succeeded, and return their versions."""
    assert all(isinstance(reply, Committed) for reply in replies), replies
    return [reply.version for reply in replies if isinstance(reply, Committed)]


@pytest.mark.parametrize("server", ["usual", "newer", "grpc-proxy"])
def test_each_member_gets_its_own_reply(
    batch_on: MakeBatch, server: str, request: pytest.FixtureRequest, tmp_path: Any
) -> None:
    fixture = request.getfixturevalue
    node = fixture("spawn_newer_etcd")() if server == "newer" else fixture("etcd_server")
    with contextlib.ExitStack() as stack:
        if server == "grpc-proxy":
            node = stack.enter_context(grpc_proxy(process_plan("etcd"), node.address, tmp_path))
        batch = batch_on(node)
        store = batch.store
        [old] = versions([store.commit("taken", ABSENT, b"old", batch.author, ())])
        ended = store.open_session(LONG, "ended")
        store.close_session(ended)
        batch.add("first", value=b"1")
        batch.add("taken")
        batch.add("refused", author=ended)
        batch.add("last", value=b"2")
        first, taken, refused, last = batch.replies()
        assert (taken, refused) == (Stale(old, b"old"), Gone(frozenset({ended})))
        [new] = set(versions([first, last]))
        assert dict(store.scan()) == {
            "first": Versioned(new, b"1"),
            "taken": Versioned(old, b"old"),
            "last": Versioned(new, b"2"),
        }
        for vm in ("first", "taken", "last"):
            batch.add(vm, new, None)
        first, taken, last = batch.replies()
        [newest] = set(versions([first, last]))
        assert old < new < newest
        assert taken == Stale(old, b"old")
        assert [vm for vm, _ in store.scan()] == ["taken"]


@pytest.mark.parametrize("value", [b"new", None])
@pytest.mark.second_tier
def test_only_one_of_two_commits_of_a_vm_succeeds(batch: Batch, value: bytes | None) -> None:
    """In one group, etcd would compare the version of both before it applies either."""
    [version] = versions([batch.store.commit("vm", ABSENT, b"old", batch.author, ())])
    batch.add("vm", version, value)
    batch.add("vm", version, value)
    assert {type(reply) for reply in batch.replies()} == {Committed, Stale}


def test_large_commits_and_those_that_write_a_session_key_go_alone(batch: Batch) -> None:
    batch.add("small-1")
    batch.add("small-2")
    batch.add("large", value=bytes(MAX_MEMBER_BYTES))
    batch.add("wakes", wake=(batch.author,))
    batch.add("absent-1", value=None)
    batch.add("absent-2", value=None)
    first, *others = versions(batch.replies())
    assert first == others[0]
    assert len(set(others)) == len(others)


@pytest.mark.second_tier
def test_lost_reply_leaves_the_outcome_of_every_member_unknown(
    batch: Batch, connect: Connect
) -> None:
    other = connect()
    batch.proxy.swallow_replies(to=b"/vm/vm-")
    futures = [batch.add(vm) for vm in VMS]
    batch.send()
    until(lambda: other.read(VMS[0]).value is not None)
    batch.proxy.cut()
    assert all(failed(future.result).unanswered for future in futures)
    assert dict(other.scan()) == dict.fromkeys(VMS, other.read(VMS[0]))


@pytest.mark.parametrize("settled", [False, True])
def test_late_group_is_applied_only_without_settle(
    batch: Batch, etcd_server: EtcdNode, settled: bool
) -> None:
    batch.proxy.hold_next_request(holding=b"/vm/vm-")
    for vm in VMS:
        batch.add(vm)
    futures = batch.send()
    assert batch.proxy.holding.wait(LONG)
    batch.proxy.cut()
    assert all(failed(future.result).unanswered for future in futures)
    if settled:
        batch.store.settle(batch.author)
    before = int(etcd_server.status()["raftAppliedIndex"])
    batch.proxy.release()
    until(lambda: int(etcd_server.status()["raftAppliedIndex"]) > before)
    assert [vm for vm, _ in batch.store.scan()] == ([] if settled else VMS)


@pytest.mark.second_tier
def test_settle_covers_commits_that_wait_for_their_group(batch: Batch, connect: Connect) -> None:
    """The store learns the new settle number while the commits wait, as from its own `settle`."""
    for vm in VMS:
        batch.add(vm)
    connect().settle(batch.author)
    connection_of(batch.store)._settle_numbers.learn(batch.author, 2)
    assert batch.replies() == [Settled()] * len(VMS)
    assert list(batch.store.scan()) == []


@pytest.mark.parametrize("flag", ["--max-txn-ops=8", "--max-request-bytes=4000"])
def test_groups_shrink_to_the_limits_of_the_server(
    spawn_etcd: Spawn, fresh_namespace: str, flag: str
) -> None:
    async def steps() -> None:
        async with connected(spawn_etcd(flag).address, fresh_namespace) as (store, author):
            for attempt in range(6):
                commits = (
                    store.commit(f"{attempt}-{n}", ABSENT, b"x", author, ()) for n in range(40)
                )
                granted = versions(await asyncio.gather(*commits))
                assert attempt or len(set(granted)) == 40  # the first group was rejected
            assert len(set(granted)) <= 21

    asyncio.run(steps())


@pytest.mark.parametrize("release", ["spawn_etcd", "spawn_newer_etcd"])
def test_full_server_rejects_grouped_puts_and_accepts_grouped_deletions(
    batch_on: MakeBatch, release: str, request: pytest.FixtureRequest
) -> None:
    node = request.getfixturevalue(release)("--quota-backend-bytes=2000000")
    batch = batch_on(node)
    store, author = batch.store, batch.author
    held = {vm: versions([store.commit(vm, ABSENT, b"x", author, ())])[0] for vm in VMS[:3]}
    with pytest.raises(BackendUnavailable, match="NOSPACE"):  # noqa: PT012
        for number in range(3000):
            store.commit(f"big-{number}", ABSENT, bytes(100_000), author, ())
    puts = [batch.add(vm) for vm in VMS[3:]]
    deletions = [batch.add(vm, version, None) for vm, version in held.items()]
    batch.send()
    for put in puts:
        error = failed(put.result)
        assert ("NOSPACE" in str(error), error.unanswered) == (True, False)
    assert [store.read(vm).value for vm in VMS[3:]] == [None] * 3
    version = parse_version(node.version)
    if (3, 4, 20) <= version < (3, 5) or version >= (3, 5, 7):  # others reject every transaction
        assert len(set(versions([deletion.result() for deletion in deletions]))) == 1


# -- asyncio --------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def connected(address: str, namespace: str) -> AsyncIterator[tuple[AsyncStore, str]]:
    """Yield an asyncio store and a session."""
    settings = EtcdSettings(endpoints=(address,), timeout=LONG)
    store = await open_async_etcd(settings, namespace, 4 * LONG)
    try:
        yield store, await store.open_session(LONG, "me")
    finally:
        await store.close()


def test_first_task_sends_at_once_and_the_others_share_requests(
    etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    async def steps() -> None:
        async with connected(etcd_server.address, fresh_namespace) as (store, author):
            vms = [f"vm-{number}" for number in range(1 + 2 * MAX_MEMBERS)]
            commits = (store.commit(vm, ABSENT, b"x", author, ()) for vm in vms)
            granted = versions(await asyncio.gather(*commits))
            sizes = [granted.count(version) for version in dict.fromkeys(granted)]
            assert sizes == [1, MAX_MEMBERS, MAX_MEMBERS]

    asyncio.run(steps())


@pytest.mark.parametrize("sent", [False, True], ids=["waiting", "sent"])
@pytest.mark.parametrize("how", ["cancelled", "timed out"])
def test_member_that_gives_up_does_not_affect_the_others(
    proxy: Proxy, fresh_namespace: str, how: str, sent: bool
) -> None:
    async def steps() -> None:
        async with connected(proxy.address, fresh_namespace) as (store, author):
            channel: Any = connection_of(store).cluster.members[0].channel
            if not sent:  # the commits have to wait for a new connection
                channel._shared.retire()
            proxy.stall()

            async def commit(vm: str) -> Any:
                with suspended():
                    if (vm, how) == ("impatient", "timed out"):
                        wait_until(clock.monotonic() + 0.5)
                    return await store.commit(vm, ABSENT, b"x", author, ())

            vms = ["first", "impatient", *VMS]
            first, impatient, *others = (asyncio.create_task(commit(vm)) for vm in vms)
            for _ in range(2):  # the tasks run, and then the connection writes
                await asyncio.sleep(0)
            if how == "cancelled":
                impatient.cancel()
            await asyncio.wait([impatient])
            if how == "timed out":
                assert failed(impatient.result).unanswered is sent
            assert not any(task.done() for task in others)
            proxy.flow()
            assert isinstance(await first, Committed)
            [version] = set(versions(await asyncio.gather(*others)))
            assert (await store.read("impatient")).version == (version if sent else ABSENT)

    asyncio.run(steps())


def test_jobs_begin_and_end_although_the_reply_to_their_group_is_lost(
    proxy: Proxy, etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    etcd = {"endpoints": [proxy.address], "timeout": LONG}
    settings = {
        "namespace": fresh_namespace,
        "etcd": etcd,
        "session": {"ttl": 4 * LONG},
        "disposable": True,
    }

    async def losing_the_reply(other: AsyncStore, calls: Iterable[Awaitable[T]]) -> list[T]:
        """Run ``calls``, and cut the connection once etcd has applied the last one."""
        before = await other.read(VMS[-1])
        proxy.swallow_replies(to=VMS[-1].encode())
        results = asyncio.gather(*calls)
        while await other.read(VMS[-1]) == before:
            assert not results.done()
        proxy.cut()
        return await results

    async def steps() -> None:
        direct = connected(etcd_server.address, fresh_namespace)
        async with aio.connect(settings) as jobs, direct as (other, _):
            begins = (jobs.begin(vm, Job.MODIFY, wait=LONG) for vm in VMS)
            leases = await losing_the_reply(other, begins)
            assert leases[-1].token == leases[-2].token
            for vm, lease in zip(VMS, leases, strict=True):
                status = await jobs.status(vm)
                assert [holder.token for holder in status.holders] == [lease.token]
                assert not status.waiters
            await losing_the_reply(other, (lease.end() for lease in leases))
            assert [entry async for entry in other.scan()] == []

    asyncio.run(steps())
