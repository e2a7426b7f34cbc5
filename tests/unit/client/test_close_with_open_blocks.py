"""A closed client keeps the jobs under which threads or tasks still work, and only those.

tests/contract/test_open_blocks.py shows on each store that the session is renewed meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from distjob import Client, ClientClosed, DistjobError, LeaseLost, NotOwner, connect
from distjob._clients.base import OpenBlocks
from distjob.aio import AsyncClient
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.cli import python
from support.sessions import LONG_TTL, shorten_intervals
from support.shards import Shards, async_sharded_client, sharded_client
from support.wait import until, until_async
from tools.replay import EVENT_TIMEOUT

BEGINS = {
    "sync": (lambda jobs: jobs.begin("a", "modify"), "VM 'a'", ["a"]),
    "limits": (
        lambda jobs: jobs.begin("a", "modify", limits={"pool": 1}),
        "VM 'a', resource 'pool'",
        ["a", "pool"],
    ),
    "async": (lambda jobs: jobs.begin_async("a", "backup"), "VM 'a'", ["a"]),
    "many": (
        lambda jobs: jobs.begin_many({"b": "modify", "a": "backup"}),
        "VM 'a', VM 'b'",
        ["a", "b"],
    ),
    "resource": (lambda jobs: jobs.acquire("pool"), "resource 'pool'", ["pool"]),
}


def open_blocks(caplog):
    """Return the names in each warning about open blocks."""
    texts = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    found = (text.partition("still work on ")[2] for text in texts)
    return [text.partition(". ")[0] for text in found if text]


class Stores:
    """One store or several shards, with a client that shows what is locked."""

    def __init__(self, has_shards):
        self._shards = Shards(3) if has_shards else None
        self._server = MemoryServer()
        self.other = self.blocking()

    def blocking(self):
        if self._shards:
            return sharded_client(self._shards.opens)
        return Client(MemoryStore(self._server))

    def asyncio(self):
        if self._shards:
            return async_sharded_client(self._shards.opens_async)
        return AsyncClient(AsyncMemoryStore(self._server))

    def locked(self):
        """Return the VMs and resources with a living holder or waiter."""
        with ThreadPoolExecutor(1) as pool:  # a blocking client warns in an event loop
            vms, resources = pool.submit(
                lambda: (self.other.list(), self.other.resources())
            ).result()
        named = [(each.vm, each) for each in vms] + [(each.name, each) for each in resources]
        return sorted(
            name
            for name, status in named
            if any(job.alive and not job.left for job in (*status.holders, *status.waiters))
        )


@pytest.fixture(params=[False, True], ids=["one store", "shards"])
def stores(request):
    stores = Stores(request.param)
    with stores.other:
        yield stores
    until(lambda: "distjob-close" not in [thread.name for thread in threading.enumerate()])


class Block(threading.Thread):
    """A thread that is in the block of a job until `leave`."""

    def __init__(self, begin):
        super().__init__(daemon=True)
        self._begin, self._entered, self._may_exit = begin, threading.Event(), threading.Event()
        self.error = None
        self.start()
        assert self._entered.wait(EVENT_TIMEOUT)

    def run(self):
        try:
            with self._begin() as self.lease:
                self._entered.set()
                self._may_exit.wait(EVENT_TIMEOUT)
        except DistjobError as error:
            self.error = error

    def leave(self):
        self._may_exit.set()
        self.join()
        return self.error


@pytest.mark.parametrize(("begin", "names", "locked"), BEGINS.values(), ids=BEGINS)
def test_job_of_another_thread_stays_until_its_block_is_left(stores, begin, names, locked, caplog):
    jobs = stores.blocking()
    block = Block(lambda: begin(jobs))
    without_block = jobs.begin("without a block", "modify")
    jobs.close()
    assert stores.locked() == locked
    jobs.close()  # a second close does not wait either

    assert block.lease.lost
    assert without_block.lost
    assert stores.locked() == locked
    assert isinstance(block.leave(), (ClientClosed, LeaseLost))
    until(lambda: stores.locked() == [])
    assert ", ".join(sorted(open_blocks(caplog))) == names  # each shard has its own warning


@pytest.mark.parametrize(("begin", "names", "locked"), BEGINS.values(), ids=BEGINS)
def test_job_of_another_task_stays_until_its_block_is_left(stores, begin, names, locked, caplog):
    entered, may_exit = asyncio.Event(), asyncio.Event()

    async def work(jobs):
        async with begin(jobs):
            entered.set()
            await may_exit.wait()

    async def main():
        async with stores.asyncio() as jobs:
            working = asyncio.create_task(work(jobs))
            await entered.wait()
            await jobs.close()
            assert stores.locked() == locked
        assert stores.locked() == locked  # after a second close, which has not waited either
        may_exit.set()
        with pytest.raises((ClientClosed, LeaseLost)):
            await working
        await until_async(lambda: stores.locked() == [])

    asyncio.run(main())

    assert ", ".join(sorted(open_blocks(caplog))) == names


def test_each_job_and_permit_is_freed_when_its_own_block_is_left(stores):
    jobs = stores.blocking()
    first, second = (
        Block(lambda vm=vm: jobs.begin(vm, "modify", limits={"pool": 2})) for vm in "ab"
    )
    jobs.close()
    assert len(stores.other.resource("pool").holders) == 2

    first.leave()
    stores.other.begin("a", "modify", limits={"pool": 2}, wait=EVENT_TIMEOUT).end()
    assert stores.locked() == ["b", "pool"]
    second.leave()
    until(lambda: stores.locked() == [])


@pytest.mark.parametrize("vm", "abcdef")  # so that the permit's shard closes first, and last
def test_permit_that_is_closed_first_does_not_free_its_job(stores, vm):
    jobs = stores.blocking()
    block = Block(lambda: jobs.begin(vm, "modify", limits={"pool": 1}))
    held = block.lease._held
    [permit] = held.dependency.permits
    for connection in jobs._router.opened():
        if connection.state.session is permit.session:
            connection.close()
    until(lambda: held.loss_cause)
    shorten_intervals(jobs, ttl=1e-6).close()  # any time limit would have passed

    assert vm in stores.locked()
    block.leave()


def test_waiters_of_a_closed_client_leave_the_queue_of_a_kept_vm(stores):
    jobs = stores.blocking()
    block = Block(lambda: jobs.begin("a", "modify"))
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(jobs.begin, "a", "modify", wait=EVENT_TIMEOUT)
        until(lambda: stores.other.status("a").waiters)
        jobs.close()
        assert isinstance(waiting.exception(), ClientClosed)
    assert not stores.other.status("a").waiters
    block.leave()


def test_begin_that_commits_after_the_close_is_withdrawn(monkeypatch):
    """The session is still open, so the store accepts that commit."""
    stores, sent, may_commit = Stores(has_shards=False), threading.Event(), threading.Event()
    jobs = stores.blocking()
    block, commit = Block(lambda: jobs.begin("a", "modify")), jobs._store.commit

    def late_commit(*args):
        if not sent.is_set():
            sent.set()
            may_commit.wait(EVENT_TIMEOUT)
        return commit(*args)

    monkeypatch.setattr(jobs._store, "commit", late_commit)
    with stores.other, ThreadPoolExecutor(1) as pool:
        beginning = pool.submit(jobs.begin, "b", "modify")
        assert sent.wait(EVENT_TIMEOUT)
        jobs.close()
        may_commit.set()
        assert isinstance(beginning.exception(), ClientClosed)
        until(lambda: stores.locked() == ["a"])
        block.leave()
        until(lambda: jobs._state.store_closed)


def test_unused_job_that_is_dropped_just_before_the_close_leaves_no_orphan(stores):
    async def main():
        async with stores.asyncio() as jobs:
            with pytest.warns(ResourceWarning):
                await jobs.begin_async("a", "backup")

    asyncio.run(main())
    assert stores.other.list() == []


def test_many_jobs_without_a_block_are_freed_at_once(stores):
    jobs = stores.blocking()
    block = Block(lambda: jobs.begin("a", "modify"))
    leases = [jobs.begin(f"vm-{number}", "modify") for number in range(100)]
    jobs.close()
    assert stores.locked() == ["a"]
    assert all(lease.lost for lease in leases)
    block.leave()


def test_async_job_can_be_adopted_only_after_its_block_is_left(stores):
    jobs = stores.blocking()
    block = Block(lambda: jobs.begin_async("a", "backup"))
    jobs.close()
    with pytest.raises(NotOwner):
        stores.other.adopt("a", "backup")
    block.leave()
    until(stores.other.orphans)
    stores.other.adopt("a", "backup").end()


def test_time_limit_frees_a_block_that_hangs(stores, manual_clock):
    jobs = stores.blocking()
    block = Block(lambda: jobs.begin("a", "modify", hold=1))
    jobs.close()
    assert stores.locked() == ["a"]
    manual_clock.advance(2.5)
    until(lambda: stores.locked() == [])
    block.leave()


def test_block_of_a_thread_that_has_ended_keeps_nothing(stores):
    jobs = stores.blocking()
    lease = jobs.begin("a", "modify")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(lease.__enter__).result()
        jobs.close()
        assert stores.locked() == ["a"]
    until(lambda: stores.locked() == [])


@pytest.mark.parametrize("begin", [BEGINS["sync"][0], BEGINS["many"][0]], ids=["one", "many"])
def test_block_is_not_entered_if_the_client_closes_just_before(stores, monkeypatch, begin):
    jobs, enter = stores.blocking(), OpenBlocks.enter
    lease = begin(jobs)

    def close_and_enter(blocks, caller):
        jobs.close()
        enter(blocks, caller)

    monkeypatch.setattr(OpenBlocks, "enter", close_and_enter)
    with pytest.raises(LeaseLost), lease:
        pytest.fail("the block runs without its job")


def test_callback_can_wait_for_the_block_that_it_stops(stores):
    jobs = stores.blocking()
    block = Block(lambda: jobs.begin("a", "modify"))
    block.lease.on_lost(block.leave)
    jobs.close()
    assert not block.is_alive()
    until(lambda: stores.locked() == [])


@pytest.mark.parametrize("closes", ["main", "a cancelled task", "nobody"])
def test_end_of_the_loop_keeps_a_job_while_its_cancelled_task_cleans_up(stores, closes):
    """`asyncio.run` cancels the client's tasks together with the holder."""
    seen, entered = [], asyncio.Event()

    async def work(jobs):
        async with jobs.begin("a", "modify") as lease:
            entered.set()
            try:
                await asyncio.Event().wait()
            finally:
                await until_async(lambda: lease.lost and stores.locked() != ["a", "b"])
                seen.append(stores.locked())

    async def serve(jobs):
        async with jobs:
            await asyncio.Event().wait()

    async def main():
        jobs = await stores.asyncio()
        seen.append(await jobs.begin("b", "modify"))
        tasks = [asyncio.create_task(work(jobs))]
        if closes == "a cancelled task":
            tasks.append(asyncio.create_task(serve(jobs)))
        await entered.wait()
        if closes == "main":
            await jobs.close()
        return jobs, tasks

    asyncio.run(main())

    assert seen[1:] == [["a"]]
    assert stores.locked() == []


def test_holder_can_cancel_and_await_all_other_tasks(stores):
    async def main():
        jobs = await stores.asyncio()
        with suppress(LeaseLost):
            async with jobs.begin("a", "modify"):
                for _ in range(2):  # the second time, it cancels the task that keeps its job
                    others = asyncio.all_tasks() - {asyncio.current_task()}
                    for task in others:
                        task.cancel()
                    await asyncio.wait(others)
                    assert stores.locked() == ["a"]
                await jobs.close()
        await until_async(lambda: stores.locked() == [])

    asyncio.run(main())


def test_close_after_the_threads_have_finished_is_silent(stores, caplog):
    def work(vm):
        with jobs.begin(vm, "modify") as lease, lease:
            pass

    with stores.blocking() as jobs, ThreadPoolExecutor(4) as pool:
        list(pool.map(work, "abab"))
        without_block = pool.submit(jobs.begin, "c", "modify").result()

    assert without_block.lost
    assert caplog.text == ""


def test_close_after_the_tasks_were_cancelled_is_silent(stores, caplog):
    async def work(jobs, entered):
        async with jobs.begin("a", "modify"):
            entered.set()
            await asyncio.Event().wait()

    async def main():
        async with stores.asyncio() as jobs, asyncio.TaskGroup() as tasks:
            working = tasks.create_task(work(jobs, entered := asyncio.Event()))
            await entered.wait()
            working.cancel()

    asyncio.run(main())

    assert caplog.text == ""


def test_close_in_a_signal_handler_keeps_the_job_of_the_interrupted_block(stores):
    jobs = stores.blocking()
    previous = signal.signal(signal.SIGUSR1, lambda *_: jobs.close())
    try:
        with suppress(ClientClosed), jobs.begin("a", "modify") as lease:
            signal.raise_signal(signal.SIGUSR1)
            assert lease.lost
            assert stores.locked() == ["a"]
    finally:
        signal.signal(signal.SIGUSR1, previous)
    until(lambda: stores.locked() == [])


def test_close_in_a_cancelled_block_does_not_wait_for_that_block(stores):
    async def work(jobs, entered):
        async with jobs.begin("a", "modify"):
            entered.set()
            try:
                await asyncio.Event().wait()
            finally:
                await jobs.close()
                seen.append(stores.locked())

    async def main():
        task = asyncio.create_task(work(await stores.asyncio(), entered := asyncio.Event()))
        await entered.wait()
        for other in asyncio.all_tasks() - {asyncio.current_task(), task}:
            other.cancel()
        task.cancel()
        await asyncio.wait([task])
        await until_async(lambda: len(asyncio.all_tasks()) == 1)

    seen = []
    asyncio.run(main())
    assert (seen, stores.locked()) == ([["a"]], [])


def test_close_that_cannot_start_a_thread_leaves_the_job_to_expire(stores, monkeypatch, caplog):
    def refuse(_thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    jobs = stores.blocking()
    block = Block(lambda: jobs.begin("a", "modify"))
    with monkeypatch.context() as patch:
        patch.setattr("distjob.drivers.blocking.start_thread", refuse)
        jobs.close()
    block.leave()
    assert stores.locked() == ["a"]
    assert "expire after the TTL" in caplog.text


@pytest.mark.parametrize("close", ["jobs.close()", ""], ids=["closed", "open"])
@pytest.mark.parametrize("daemon", [False, True])
@pytest.mark.second_tier
def test_exit_frees_the_job_of_a_thread_that_has_ended(tmp_path, close, daemon):
    """A daemon thread may work until the process is gone, so its session is left to expire."""
    settings = {"sqlite": {"path": str(tmp_path / "jobs.db")}, "session": {"ttl": LONG_TTL}}
    done = python(f"""
import contextlib, threading, distjob

jobs, entered = distjob.connect({settings}), threading.Event()

def work():
    with contextlib.suppress(distjob.ClientClosed), jobs.begin("a", "modify"):
        entered.set()
        threading.Event().wait() if {daemon} else threading.main_thread().join()

threading.Thread(target=work, daemon={daemon}).start()
entered.wait()
never_left = jobs.begin("b", "modify").__enter__()
{close}
""")
    assert ("still work on VM 'a'" in done.stderr) == bool(daemon or close)
    with connect(settings) as other:
        assert [status.vm for status in other.list()] == ["a"] * daemon
