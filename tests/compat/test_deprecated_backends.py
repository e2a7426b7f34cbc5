"""Third-party backends for 0.1.0, whose stores have neither ``append`` nor ``settle``."""

from __future__ import annotations

import asyncio
import importlib
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

import distjob
from distjob import BackendUnavailable, Client, Job
from distjob._compat.store import AsyncStoreAdapter, StoreAdapter
from distjob.aio import AsyncClient
from distjob.backend import Backend
from distjob.config import backends, load, open_backend
from distjob.store import ABSENT, Committed, Gone
from distjob.testing.contract import StoreContract
from distjob.testing.sync_adapter import OnLoop
from support.memory_store_0_1_0 import MemoryServer, MemoryStore
from support.wait import until

pytestmark = pytest.mark.filterwarnings("ignore:distjob.(offloop|both).*:DeprecationWarning")


def off_loop() -> Any:
    return importlib.import_module("distjob.offloop").OffLoop


class OldAsyncStore:
    """An asyncio store with only the methods of 0.1.0."""

    def __init__(self, store: MemoryStore) -> None:
        self._store = off_loop()(store)

    def __getattr__(self, name: str) -> Any:
        if name in ("append", "settle"):
            raise AttributeError(name)
        return getattr(self._store, name)


class LossyStore(MemoryStore):
    """Loses the reply to the next commit. The commit is applied at once, or kept in ``delayed``."""

    lose_next: str = ""
    delayed: Callable[[], object]

    def commit(self, *args: Any) -> Any:
        mode, self.lose_next = self.lose_next, ""
        commit = super().commit
        if not mode:
            return commit(*args)
        self.delayed = lambda: commit(*args)
        if mode == "applied":
            self.delayed()
        raise BackendUnavailable("no reply", unanswered=True)


@pytest.fixture
def server() -> MemoryServer:
    return MemoryServer()


class TestAdapter(StoreContract):
    @pytest.fixture
    def connect(self, server):
        return lambda: StoreAdapter(MemoryStore(server))


@pytest.mark.third_tier
class TestOldStoreWithoutAdapter(StoreContract):
    """As the documentation of 0.1.0 told the author of a backend to write it."""

    @pytest.fixture
    def connect(self, server):
        return lambda: MemoryStore(server)


@pytest.mark.third_tier
@pytest.mark.filterwarnings("ignore:a store without append:DeprecationWarning")
class TestAsyncAdapter(StoreContract):
    @pytest.fixture
    def connect(self, server):
        stores = []

        async def open_store() -> Any:
            return OldAsyncStore(MemoryStore(server))

        def connect():
            stores.append(OnLoop(open_store))
            return stores[-1]

        yield connect
        for store in stores:
            store.close()


class Section(msgspec.Struct, frozen=True):
    pass


@pytest.fixture
def install(monkeypatch: pytest.MonkeyPatch) -> Callable[..., Backend]:
    """Return a function that installs a backend called "old" with the given fields."""

    def install(**fields: Any) -> Backend:
        with pytest.warns(DeprecationWarning, match="pass source=") as caught:
            backend = Backend(settings=Section, **fields)
        assert caught[0].filename == __file__
        point = SimpleNamespace(name="old", value="old:backend", module="old", load=lambda: backend)
        monkeypatch.setattr(backends, "entry_points", lambda: [point])
        return backend

    return install


def test_backend_with_connect_serves_both_apis(install, server):
    async def connect_async(settings, namespace, ttl):
        return OldAsyncStore(MemoryStore(server))

    install(connect=lambda *_: MemoryStore(server), connect_async=connect_async)

    async def program() -> None:
        async with distjob.aio.connect({"backend": "old"}) as jobs:
            assert await jobs.try_begin("vm", Job.MODIFY) is None
            await (await jobs.begin("other", Job.MODIFY)).end()

    with distjob.connect({"backend": "old"}) as jobs, jobs.begin("vm", Job.MODIFY):
        asyncio.run(program())


def test_backend_without_connect_async_is_refused_on_asyncio(install, server):
    install(connect=lambda *_: MemoryStore(server))

    async def program() -> None:
        await distjob.aio.connect({"backend": "old"})

    with pytest.raises(distjob.ConfigError, match="does not support asyncio"):
        asyncio.run(program())


def test_examine_receives_the_backends_own_store(install, server):
    store = MemoryStore(server)
    backend = install(connect=lambda *_: store, examine=lambda examined: [examined])
    assert backend.examine(open_backend(load({"backend": "old"}))) == [store]


def test_off_loop_runs_a_blocking_store_for_an_asyncio_client(server):
    async def program() -> None:
        store = await off_loop().connect(lambda: MemoryStore(server))
        async with AsyncClient(store) as jobs, jobs.begin("vm", Job.MODIFY):
            assert not (await jobs.status("vm")).idle

    asyncio.run(program())


def test_blocking_makes_a_store_from_coroutines(server):
    both = importlib.import_module("distjob.both")
    store = MemoryStore(server)

    class Verbs:
        guarantees, interrupt = store.guarantees, store.interrupt

        async def scan(self):
            for entry in store.scan():
                yield entry

        def __getattr__(self, name):
            async def call(*args):
                return getattr(store, name)(*args)

            return call

    with old_client(both.Blocking(Verbs())) as jobs, jobs.begin("vm", Job.MODIFY):
        assert [status.vm for status in jobs.list()] == ["vm"]


def old_client(store: Any, **options: Any) -> Client:
    with pytest.warns(DeprecationWarning, match=r"without append\(\) and settle\(\)") as caught:
        client = Client(store, **options)
    assert caught[0].filename == __file__
    return client


@pytest.fixture
def other(server: MemoryServer) -> Iterator[Client]:
    with old_client(MemoryStore(server)) as client:
        yield client


def test_contending_clients_never_overlap(server):
    holders: list[int] = []
    counts: list[int] = []

    def work(jobs: Client) -> None:
        with jobs:
            for _ in range(15):
                with jobs.begin("vm", Job.MODIFY) as lease:
                    holders.append(lease.token)
                    time.sleep(0.001)
                    counts.append(len(holders))
                    holders.remove(lease.token)

    clients = [old_client(MemoryStore(server)) for _ in range(6)]
    threads = [threading.Thread(target=work, args=(client,)) for client in clients]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert counts == [1] * 90


def test_lost_reply_to_an_applied_commit_keeps_the_session(server):
    store = LossyStore(server)
    with old_client(store) as jobs, jobs.begin("kept", Job.MODIFY) as kept:
        store.lose_next = "applied"
        lease = jobs.begin("vm", Job.MODIFY)
        store.lose_next = "applied"
        lease.end()
        kept.check(ask=True)


def test_commit_in_doubt_frees_other_jobs_only_after_their_leases_are_lost(
    manual_clock, server, request
):
    server._clock = manual_clock.monotonic
    other = request.getfixturevalue("other")
    store = LossyStore(server)
    with old_client(store, ttl=1.0) as jobs, ThreadPoolExecutor(1) as pool:
        kept = jobs.begin("kept", Job.MODIFY)

        def was_lost_before_the_next_grant() -> bool:
            with other.begin("kept", Job.MODIFY, wait=20):
                return kept.lost

        next_holder = pool.submit(was_lost_before_the_next_grant)
        until(lambda: other.status("kept").waiters)
        store.lose_next = "delayed"
        jobs._state.ttl = 10.0  # for the next session
        manual_clock.run()
        jobs.begin("vm", Job.MODIFY, wait=20).end()  # succeeds in a new session
        assert next_holder.result()
        assert isinstance(store.delayed(), Gone)
        assert other.status("vm").idle


def test_settle_neither_returns_nor_ends_the_session_while_a_commit_can_be_applied(server):
    store = LossyStore(server)
    adapter = StoreAdapter(store)
    session = adapter.open_session(30.0, "test")
    store.lose_next = "delayed"
    with pytest.raises(BackendUnavailable):
        adapter.commit("vm", ABSENT, b"value", session, ())
    for call in (adapter.settle, adapter.keep_alive):
        with pytest.raises(BackendUnavailable, match="left to expire"):
            call(session)
    assert adapter.remaining([session])[session] > 0
    assert isinstance(store.delayed(), Committed)
    assert adapter.keep_alive(session)
    adapter.settle(session)


def test_cancelled_commit_is_in_doubt(server):
    class HangingStore(OldAsyncStore):
        async def commit(self, *args):
            await asyncio.Event().wait()

    async def program() -> None:
        adapter = AsyncStoreAdapter(HangingStore(MemoryStore(server)))
        session = await adapter.open_session(30.0, "test")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(adapter.commit("vm", ABSENT, b"value", session, ()), 0.01)
        with pytest.raises(BackendUnavailable):
            await adapter.settle(session)
        await adapter.close_session(session)
        await adapter.settle(session)
        await adapter.close()

    asyncio.run(program())
