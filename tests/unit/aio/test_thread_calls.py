"""A call in a thread is abandoned if the work has awaited it, in any way that asyncio offers.

`distjob.drivers.executor` relies on private parts of asyncio, so each version of Python needs this.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
from contextlib import suppress
from functools import partial

import pytest

from distjob.drivers.executor import ThreadCalls

TIMEOUT = 60


async def plain(work):
    await work


async def gather(work):
    await asyncio.gather(work, asyncio.sleep(0))


async def wait(work):
    await asyncio.wait([asyncio.ensure_future(work)])


async def as_completed(work):
    for each in asyncio.as_completed([work]):
        await each


async def wait_for(work):
    await asyncio.wait_for(work, TIMEOUT)


async def shield(work):
    await asyncio.shield(work)


async def task(work):
    await asyncio.create_task(plain(work))


async def task_group(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(plain(work))


WAITS = [plain, gather, wait, as_completed, wait_for, shield, task, task_group]


async def is_cancelled(work, started):
    with suppress(TimeoutError):
        async with asyncio.timeout(None) as timeout:
            started.add_done_callback(lambda _: timeout.reschedule(0))
            await work


async def fails_in_gather(work, started):
    async def fail():
        await started
        raise OSError

    with suppress(OSError):
        await asyncio.gather(work, fail())


async def loses_in_wait(work, started):
    await asyncio.wait([asyncio.ensure_future(work), started], return_when="FIRST_COMPLETED")


async def loses_in_as_completed(work, started):
    first, second = asyncio.as_completed([work, started])
    await first
    second.close()


async def times_out_in_a_later_wait(work, started):
    future = asyncio.ensure_future(work)
    await started
    await asyncio.wait([future], timeout=0)


ENDS = [
    is_cancelled,
    fails_in_gather,
    loses_in_wait,
    loses_in_as_completed,
    times_out_in_a_later_wait,
]


async def runs_in_the_background(work, started):
    reader = asyncio.ensure_future(work)
    reader.add_done_callback(id)
    await started
    reader.remove_done_callback(id)  # the program's own callbacks are no waits


@pytest.fixture(params=["asyncio", "uvloop"])
def abandoned(request):
    """Provide a function that runs ``work(call, started)``, and names the abandoned calls."""
    new_loop = pytest.importorskip(request.param).new_event_loop

    async def main(work):
        loop, calls, finish = asyncio.get_running_loop(), ThreadCalls(), threading.Event()
        started = loop.create_future()

        def copy():
            loop.call_soon_threadsafe(started.set_result, None)
            finish.wait(TIMEOUT)

        calls.enter()
        try:
            await work(copy, started)
            return [call.name.rpartition(".")[2] for call in calls.leave()]
        finally:
            finish.set()
            await asyncio.gather(*others(), return_exceptions=True)

    def others():
        return asyncio.all_tasks() - {asyncio.current_task()}

    def run(work):
        with asyncio.Runner(loop_factory=new_loop) as runner:
            # The waits for the work's own task must make no difference.
            return runner.run(main(lambda *args: gather(work(*args))))

    return run


@pytest.mark.parametrize("end", ENDS)
def test_call_is_abandoned_when_the_wait_for_its_task_ends(abandoned, end):
    for outer, inner in itertools.product(WAITS, WAITS):

        def work(copy, started, outer=outer, inner=inner):
            return end(outer(inner(asyncio.to_thread(copy))), started)

        assert abandoned(work) == ["copy"], (outer, inner)


@pytest.mark.parametrize("end", ENDS)
def test_call_is_abandoned_when_the_wait_for_its_future_ends(abandoned, end):
    async def work(copy, started):
        await end(asyncio.get_running_loop().run_in_executor(None, partial(copy)), started)

    assert abandoned(work) == ["copy"]


@pytest.mark.parametrize("end", [*ENDS, runs_in_the_background])
def test_call_is_abandoned_when_the_wait_for_a_gather_of_its_future_ends(abandoned, end):
    async def work(copy, started):
        calls = asyncio.gather(asyncio.get_running_loop().run_in_executor(None, copy))
        await end(plain(calls) if end is runs_in_the_background else calls, started)

    assert abandoned(work) == ([] if end is runs_in_the_background else ["copy"])


def test_call_in_the_background_is_not_abandoned(abandoned):
    waits = [each for each in WAITS if each is not as_completed]  # it hides who waits
    for outer, inner in itertools.product(waits, waits):

        def work(copy, started, outer=outer, inner=inner):
            return runs_in_the_background(outer(inner(asyncio.to_thread(copy))), started)

        assert abandoned(work) == [], (outer, inner)
