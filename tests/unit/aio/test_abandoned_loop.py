"""A second Ctrl-C makes `asyncio.run` close its loop while tasks are pending.

The garbage collector then closes their coroutines. Python prints any exception from that.
"""

from __future__ import annotations

import asyncio
import gc
import logging
from itertools import count

import pytest

from distjob.aio import AsyncClient
from distjob.drivers import aio, common
from distjob.testing.memory import AsyncMemoryStore, MemoryServer
from support.aio import EVENT_TIMEOUT
from support.shards import Shards, async_sharded_client


class NeedsLoopForCleanup(AsyncMemoryStore):
    """Uses the event loop when a receive ends, as a store with connections does."""

    async def receive(self, *arguments):
        loop = asyncio.get_running_loop()
        try:
            return await super().receive(*arguments)
        finally:
            loop.call_soon(lambda: None)


CLIENTS = {
    "one store": lambda: AsyncClient(AsyncMemoryStore(MemoryServer())),
    "store with cleanup": lambda: AsyncClient(NeedsLoopForCleanup(MemoryServer())),
    "shards": lambda: async_sharded_client(Shards(2).opens_async),
}


@pytest.fixture(autouse=True)
def forget_clients(monkeypatch):
    """Keep the abandoned clients out of the checks at this process's exit."""
    monkeypatch.setattr(common, "_open_clients", {})
    monkeypatch.setattr(aio, "_keepers", set())


def abandon(program, iterations):
    """Cancel ``program`` as the first Ctrl-C does, and close its loop after ``iterations`` more.

    Return whether any task was still pending.
    """
    loop, started = asyncio.new_event_loop(), asyncio.Event()
    loop.set_exception_handler(lambda *_: None)  # asyncio itself reports each pending task
    main = loop.create_task(program(started))
    loop.run_until_complete(asyncio.wait_for(started.wait(), EVENT_TIMEOUT))
    main.cancel()
    has_cancelled_all = False
    for _ in range(iterations):
        if main.done() and not has_cancelled_all:
            has_cancelled_all = True
            for task in asyncio.all_tasks(loop):
                task.cancel()
        loop.call_soon(loop.stop)
        loop.run_forever()
    loop.close()
    pending = asyncio.all_tasks(loop)
    for task in pending:
        task.get_coro().close()
    return bool(pending)


@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("closes", [True, False], ids=["closed", "never closed"])
@pytest.mark.parametrize("client", CLIENTS)
def test_second_interrupt_at_any_point_prints_no_traceback(client, closes, caplog):
    async def work(jobs, started):
        async with jobs.begin_async("vm", "backup", limits={"pool": 1}) as job, job.nested():
            started.set()
            await asyncio.Future()

    async def program(started):
        if closes:
            async with CLIENTS[client]() as jobs:
                await work(jobs, started)
        else:
            await work(await CLIENTS[client](), started)

    last = next(iterations for iterations in count() if not abandon(program, iterations))
    common._open_clients.clear()  # otherwise, a later test collects these clients
    aio._keepers.clear()
    gc.collect()
    assert last > 2
    logged = [record for record in caplog.records if record.name.startswith("distjob")]
    assert [record.message for record in logged if record.levelno >= logging.ERROR] == []
