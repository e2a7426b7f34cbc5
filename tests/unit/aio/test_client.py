"""The client on asyncio: begins, loops, hooks, closing."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from distjob import AsyncJob, BadRequest, ClientClosed, Job, LeaseLost, NotOwner
from distjob.aio import AsyncClient, AsyncJobLease, Lease, Opening
from distjob.errors import BackendUnavailable
from distjob.hooks import Begun, Event
from distjob.protocol import begin as beginning
from distjob.protocol.status import VMStatus
from distjob.store import Versioned
from distjob.testing.memory import AsyncMemoryStore, MemoryServer
from support.aio import client_of, end_sessions, in_line, run, settle
from support.leases import keep


def test_begin_is_awaited_or_entered_or_made_a_task() -> None:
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


def test_what_was_ended_or_lost_on_the_way_is_not_entered() -> None:
    """Between begin's return and the body; by its coroutine, as by the lease itself."""
    server = MemoryServer()

    async def steps() -> None:
        async with client_of(server, ttl=0.5) as jobs:

            async def ended() -> Lease:
                lease = await jobs.begin("vm", Job.MODIFY)
                await lease.end()
                return lease

            async def lost() -> Lease:
                lease, told = await jobs.begin("vm", Job.MODIFY), asyncio.Event()
                lease.on_lost(told.set)
                end_sessions(server)
                await told.wait()
                return lease

            for opened, error in ((ended, NotOwner), (lost, LeaseLost)):
                entered = []
                with pytest.raises(error):
                    async with Opening(opened()):
                        entered.append("a body without a job")
                lease = await opened()
                with pytest.raises(error):
                    async with lease:
                        entered.append("a body without a job")
                assert not entered

    run(steps())


def test_a_loss_is_told_in_time_though_there_is_much_to_tidy() -> None:
    async def steps() -> None:
        server = MemoryServer()
        store = await _Silent.connect(server)
        async with client_of(server) as other:
            jobs = await AsyncClient(store, ttl=2.0)
            lease, lost = await jobs.begin("vm", Job.MODIFY), asyncio.Event()
            lease.on_lost(lost.set)
            keep(await other.begin("line", Job.MODIFY))
            waiting = asyncio.create_task(jobs.begin("line", Job.MODIFY))
            await in_line(other, "line")
            store.silent = True
            begins = [asyncio.create_task(jobs.begin(f"vm-{i}", Job.MODIFY)) for i in range(8)]
            await asyncio.sleep(0)
            for begin in begins:
                begin.cancel()
            before = asyncio.get_running_loop().time()
            await lost.wait()
            assert asyncio.get_running_loop().time() - before < 2.0 + _Silent.TIMEOUT
            store.silent = False
            waiting.cancel()
            await asyncio.wait([waiting, *begins])
            await jobs.close()

    run(steps())


class _Silent(AsyncMemoryStore):
    """A store that may fall silent: then each request fails when its time is up."""

    TIMEOUT = 0.4
    silent = False

    async def read(self, vm: str) -> Versioned:
        await self._answer()
        return await super().read(vm)

    async def commit(self, *given: Any) -> Any:
        await self._answer()
        return await super().commit(*given)

    async def keep_alive(self, session: str) -> bool:
        await self._answer()
        return await super().keep_alive(session)

    async def _answer(self) -> None:
        if self.silent:
            await asyncio.sleep(self.TIMEOUT)
            raise BackendUnavailable("it is silent", unanswered=True)


def test_elsewhere_the_client_refuses() -> None:
    server = MemoryServer()
    kept: list[AsyncClient] = []

    async def steps() -> None:
        async with client_of(server) as jobs:
            kept.append(jobs)
            lease = await jobs.begin("vm", Job.MODIFY)
            other = asyncio.to_thread(asyncio.run, _refused(jobs))
            assert "another event loop" in await other
            with pytest.raises(ClientClosed, match="another event loop"):
                await asyncio.to_thread(lease.check)
            await lease.end()

    run(steps())

    async def afterwards() -> None:
        with pytest.raises(ClientClosed):
            await kept[0].begin("vm", Job.MODIFY)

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


async def _refused(jobs: AsyncClient) -> str:
    with pytest.raises(ClientClosed) as refused:
        await jobs.list()
    return str(refused.value)


def test_bad_arguments_are_told_by_the_await() -> None:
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


def test_a_client_that_is_given_up_with_its_loop() -> None:
    """asyncio.run cancels all tasks at its end: what they hold is lost then, and nobody else's."""
    server = MemoryServer()
    leases: list[Lease] = []

    async def careless() -> None:
        jobs = await AsyncClient(await AsyncMemoryStore.connect(server))
        leases.append(await jobs.begin("vm", Job.MODIFY))

    asyncio.run(careless())
    assert leases[0].lost
    with server.changed:
        assert list(server.scan()) == []
        assert not server._sessions


def test_a_store_that_can_not_be_opened_is_closed() -> None:
    class Closed(AsyncMemoryStore):
        closed = False

        async def open_session(self, ttl: float, owner: str) -> str:
            raise BackendUnavailable("not now")

        async def close(self) -> None:
            Closed.closed = True
            await super().close()

    async def steps() -> None:
        store = Closed(MemoryServer())
        with pytest.raises(BackendUnavailable, match="not now"):
            async with AsyncClient(store):
                pass
        assert Closed.closed

    run(steps())


def test_a_task_that_a_hook_begins_is_as_patient_as_any(monkeypatch: pytest.MonkeyPatch) -> None:
    """It begins with what its context says, which is that of the call that the hook is told of."""
    monkeypatch.setattr(beginning, "GRACE", 0.02)
    tasks: list[asyncio.Task[VMStatus]] = []

    async def steps() -> None:
        async def look() -> VMStatus:
            await asyncio.sleep(0.1)
            return await jobs.status("vm")

        def hook(event: Event) -> None:
            if isinstance(event, Begun):
                tasks.append(asyncio.create_task(look()))

        async with client_of(MemoryServer(), hooks=[hook]) as jobs:
            lease = await jobs.begin("vm", Job.MODIFY, wait=0)
            assert [(await task).vm for task in tasks] == ["vm"]
            await lease.end()

    run(steps())


def test_hooks_are_told_in_the_loop() -> None:
    async def steps() -> None:
        told: list[str] = []
        loop = asyncio.get_running_loop()

        def hook(event: Event) -> None:
            assert asyncio.get_running_loop() is loop
            told.append(type(event).__name__)

        server = MemoryServer()
        async with client_of(server, hooks=[hook]) as jobs:
            held = await jobs.begin("vm", Job.MODIFY)
            waiting = asyncio.create_task(jobs.begin("vm", Job.QUERY))
            await in_line(jobs, "vm")
            await held.end()
            await (await waiting).end()
            held = await jobs.begin("vm", Job.MODIFY)
            waiting = asyncio.create_task(jobs.begin("vm", Job.QUERY))
            await in_line(jobs, "vm")
            waiting.cancel()
            await asyncio.wait([waiting])
            await asyncio.to_thread(end_sessions, server)
            while not held.lost:
                await asyncio.sleep(0.005)
            await settle()
        told = [name for name in told if name not in ("Renewed", "SessionOpened", "SessionLost")]
        ended = sorted(told[2:4])  # one's end is the other's begin, and either may be told first
        assert [*told[:2], *ended] == ["Begun", "Waiting", "Begun", "Ended"]
        assert told[4:] == ["Ended", "Begun", "Waiting", "GaveUp", "Lost"]

    run(steps())


def test_a_client_is_opened_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def steps() -> None:
        server, asked = MemoryServer(), asyncio.Event()
        store = await AsyncMemoryStore.connect(server)
        opened = store.open_session

        async def open_later(ttl: float, owner: str) -> str:
            await asked.wait()
            return await opened(ttl, owner)

        monkeypatch.setattr(store, "open_session", open_later)
        client = AsyncClient(store)
        first = asyncio.create_task(client._open())
        await asyncio.sleep(0)
        with pytest.raises(ClientClosed, match="another task"):
            await client
        asked.set()
        await first
        with server.changed:
            assert len(server._sessions) == 1
        await client.close()

    run(steps())
