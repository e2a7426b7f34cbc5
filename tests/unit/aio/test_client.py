"""Tests of the asyncio client: beginning jobs, event loops, hooks and closing.

`run` also fails a test that hangs or leaves a task behind. `settle` lets ready tasks run, and
`wait_for_waiters` waits until a request is queued.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from typing import Any

import pytest

from distjob import AsyncJob, BadRequest, ClientClosed, Job, LeaseLost, NotOwner
from distjob._util import deadline
from distjob.aio import AsyncClient, AsyncJobLease, Lease, Opening
from distjob.errors import BackendUnavailable
from distjob.hooks import Begun, Event
from distjob.rules.status import VMStatus
from distjob.store import Versioned
from distjob.testing.memory import AsyncMemoryStore, MemoryServer
from support.aio import client_of, end_sessions, run, settle, wait_for_waiters
from support.leases import keep
from support.sessions import LONG_TTL, expire_soon, renew_now


def test_begin_works_with_await_async_with_and_create_task() -> None:
    async def steps() -> None:
        async with client_of(MemoryServer()) as jobs:
            async with jobs.begin("vm", Job.MODIFY) as lease:
                assert isinstance(lease, Lease)
                assert await jobs.try_begin("vm", Job.QUERY) is None
            lease = await jobs.begin("vm", Job.MODIFY)
            await lease.end()
            async with asyncio.TaskGroup() as tasks:
                task = tasks.create_task(jobs.begin("vm", Job.MODIFY))
            await (await task).end()
            async with jobs.begin_async("vm", AsyncJob.SAVE) as job:
                assert isinstance(job, AsyncJobLease)
                async with job.nested() as step:
                    assert step.token > job.token
            assert await jobs.list() == []

    run(steps())


def test_block_is_not_entered_if_the_lease_ended_or_was_lost_after_begin() -> None:
    """This applies both to the result of `begin` and to the lease itself."""
    server = MemoryServer()

    async def steps() -> None:
        async with client_of(server) as jobs:

            async def ended() -> Lease:
                lease = await jobs.begin("vm", Job.MODIFY)
                await lease.end()
                return lease

            async def lost() -> Lease:
                lease, notified = await jobs.begin("vm", Job.MODIFY), asyncio.Event()
                lease.on_lost(notified.set)
                end_sessions(server)
                await notified.wait()
                return lease

            for get_lease, error in ((ended, NotOwner), (lost, LeaseLost)):
                entered = []
                with pytest.raises(error):
                    # Opening is the type that begin() returns.
                    async with Opening(get_lease()):
                        entered.append("a body without a job")
                lease = await get_lease()
                with pytest.raises(error):
                    async with lease:
                        entered.append("a body without a job")
                assert not entered

    run(steps())


def test_loss_is_reported_despite_a_cleanup_backlog() -> None:
    async def steps() -> None:
        server = MemoryServer()
        store = await _UnresponsiveStore.connect(server)
        async with client_of(server) as other:
            jobs = await AsyncClient(store, ttl=LONG_TTL)
            lease, lost = await jobs.begin("vm", Job.MODIFY), asyncio.Event()
            lease.on_lost(lost.set)
            keep(await other.begin("line", Job.MODIFY))
            waiting = asyncio.create_task(jobs.begin("line", Job.MODIFY))
            await wait_for_waiters(other, "line")
            store.answers.clear()
            begins = [asyncio.create_task(jobs.begin(f"vm-{i}", Job.MODIFY)) for i in range(8)]
            await asyncio.sleep(0)
            for begin in begins:
                begin.cancel()
            renew_now(jobs)
            expire_soon(jobs._router.first)
            await lost.wait()
            store.answers.set()
            waiting.cancel()
            await asyncio.wait([waiting, *begins])
            await jobs.close()

    run(steps())


class _UnresponsiveStore(AsyncMemoryStore):
    """A store whose requests hang while ``answers`` is cleared."""

    def __init__(self, server: MemoryServer) -> None:
        super().__init__(server)
        self.answers = asyncio.Event()
        self.answers.set()

    async def read(self, vm: str) -> Versioned:
        await self.answers.wait()
        return await super().read(vm)

    async def commit(self, *args: Any) -> Any:
        await self.answers.wait()
        return await super().commit(*args)

    async def keep_alive(self, session: str) -> bool:
        await self.answers.wait()
        return await super().keep_alive(session)


def test_client_refuses_calls_from_another_loop_before_open_and_after_close() -> None:
    server = MemoryServer()
    clients: list[AsyncClient] = []

    async def steps() -> None:
        async with client_of(server) as jobs:
            clients.append(jobs)
            lease = await jobs.begin("vm", Job.MODIFY)
            other = asyncio.to_thread(asyncio.run, _refusal_message(jobs))
            assert "another event loop" in await other
            with pytest.raises(ClientClosed, match="another event loop"):
                await asyncio.to_thread(lease.check)
            await lease.end()

    run(steps())

    async def afterwards() -> None:
        with pytest.raises(ClientClosed):
            await clients[0].begin("vm", Job.MODIFY)

    run(afterwards())

    async def never_opened() -> None:
        client = AsyncClient(await AsyncMemoryStore.connect(server))
        with pytest.raises(ClientClosed, match="not open"):
            await client.list()
        await client
        await client.close()
        await client.close()
        with pytest.raises(ClientClosed):
            await client.begin("vm", Job.MODIFY)

    run(never_opened())


async def _refusal_message(jobs: AsyncClient) -> str:
    with pytest.raises(ClientClosed) as caught:
        await jobs.list()
    return str(caught.value)


def test_invalid_arguments_raise_bad_request_on_await() -> None:
    async def steps() -> None:
        async with client_of(MemoryServer()) as jobs:
            calls: list[Callable[[], Awaitable[Any]]] = [
                lambda: jobs.begin("", Job.MODIFY),
                lambda: jobs.begin("vm", "nonsense"),
                lambda: jobs.begin("vm", Job.MODIFY, wait=-1),
                lambda: jobs.begin_async("vm", "query"),
            ]
            for call in calls:
                with pytest.raises(BadRequest):
                    await call()

    run(steps())


def test_unclosed_client_releases_its_jobs_when_its_loop_ends() -> None:
    """`asyncio.run` cancels all tasks at its end, which loses the leases and ends the session."""
    server = MemoryServer()
    leases: list[Lease] = []

    async def begin_without_close() -> None:
        jobs = await AsyncClient(await AsyncMemoryStore.connect(server))
        leases.append(await jobs.begin("vm", Job.MODIFY))

    asyncio.run(begin_without_close())
    assert leases[0].lost
    with server.changed:
        assert list(server.scan()) == []
        assert not server._sessions


@pytest.mark.second_tier
def test_store_is_closed_if_the_session_cannot_be_opened() -> None:
    class RefusingStore(AsyncMemoryStore):
        closed = False

        async def open_session(self, ttl: float, owner: str) -> str:
            raise BackendUnavailable("not now")

        async def close(self) -> None:
            RefusingStore.closed = True
            await super().close()

    async def steps() -> None:
        store = RefusingStore(MemoryServer())
        with pytest.raises(BackendUnavailable, match="not now"):
            async with AsyncClient(store):
                pass
        assert RefusingStore.closed

    run(steps())


def test_task_created_by_a_hook_does_not_inherit_the_deadline_of_the_call() -> None:
    """A new task copies the context of the call that emitted the event, deadline included."""
    tasks: list[asyncio.Task[VMStatus]] = []

    async def steps() -> None:
        async def read_status() -> VMStatus:
            assert deadline.left(inf) == inf
            return await jobs.status("vm")

        def hook(event: Event) -> None:
            if isinstance(event, Begun):
                tasks.append(asyncio.create_task(read_status()))

        async with client_of(MemoryServer(), hooks=[hook]) as jobs:
            lease = await jobs.begin("vm", Job.MODIFY, wait=0)
            assert [(await task).vm for task in tasks] == ["vm"]
            await lease.end()

    run(steps())


def test_hooks_run_in_the_event_loop_of_the_client() -> None:
    async def steps() -> None:
        event_names: list[str] = []
        loop = asyncio.get_running_loop()

        def hook(event: Event) -> None:
            assert asyncio.get_running_loop() is loop
            event_names.append(type(event).__name__)

        server = MemoryServer()
        async with client_of(server, hooks=[hook]) as jobs:
            held = await jobs.begin("vm", Job.MODIFY)
            waiting = asyncio.create_task(jobs.begin("vm", Job.QUERY))
            await wait_for_waiters(jobs, "vm")
            await held.end()
            await (await waiting).end()
            held = await jobs.begin("vm", Job.MODIFY)
            waiting = asyncio.create_task(jobs.begin("vm", Job.QUERY))
            await wait_for_waiters(jobs, "vm")
            waiting.cancel()
            await asyncio.wait([waiting])
            await asyncio.to_thread(end_sessions, server)
            while not held.lost:
                await asyncio.sleep(0.005)
            await settle()
        event_names = [
            name for name in event_names if name not in ("Renewed", "SessionOpened", "SessionLost")
        ]
        # One commit ends a job and grants the next, so the two events can come in either order.
        ended = sorted(event_names[2:4])
        assert [*event_names[:2], *ended] == ["Begun", "Waiting", "Begun", "Ended"]
        assert event_names[4:] == ["Ended", "Begun", "Waiting", "GaveUp", "Lost"]

    run(steps())


def test_concurrent_open_is_refused_and_creates_one_session(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def steps() -> None:
        server, proceed = MemoryServer(), asyncio.Event()
        store = await AsyncMemoryStore.connect(server)
        open_session = store.open_session

        async def open_later(ttl: float, owner: str) -> str:
            await proceed.wait()
            return await open_session(ttl, owner)

        monkeypatch.setattr(store, "open_session", open_later)
        client = AsyncClient(store)
        first = asyncio.create_task(client._open())
        await asyncio.sleep(0)
        with pytest.raises(ClientClosed, match="another task"):
            await client
        proceed.set()
        await first
        with server.changed:
            assert len(server._sessions) == 1
        await client.close()

    run(steps())
