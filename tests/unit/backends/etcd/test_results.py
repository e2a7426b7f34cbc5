"""The calls of asyncio tasks share one timer, but each keeps its own timeout."""

from __future__ import annotations

import asyncio
import subprocess
import sys

from distjob_etcd.client.results import TaskResults, Timeouts

LONG = 60.0


def test_each_call_times_out_at_its_own_deadline() -> None:
    async def steps() -> None:
        timeouts = Timeouts()
        calls = {seconds: TaskResults(timeouts) for seconds in (2 * LONG, 0.05, 0.01, 0.1)}
        calls[0.01].put(b"early")
        tasks = [asyncio.create_task(call.get(seconds)) for seconds, call in calls.items()]
        async with asyncio.timeout(LONG):
            assert await asyncio.gather(*tasks[1:]) == [None, b"early", None]
        assert not tasks[0].done()
        calls[2 * LONG].put(b"late")
        assert await tasks[0] == b"late"
        assert timeouts._timer is None  # an idle client is not woken

    asyncio.run(steps())


def test_later_call_times_out_after_the_earliest_was_cancelled() -> None:
    async def steps() -> None:
        timeouts = Timeouts()
        first, second = (asyncio.create_task(TaskResults(timeouts).get(s)) for s in (0.02, 0.05))
        await asyncio.sleep(0)
        first.cancel()
        assert await asyncio.wait_for(second, LONG) is None

    asyncio.run(steps())


SLOW_HANDLER = """
import asyncio, signal, time
from distjob_etcd.client.results import ThreadResults

async def main():
    results = ThreadResults()
    signal.signal(signal.SIGALRM, lambda *_: time.sleep(0.5))
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    assert await results.get(0.3) is None
    results.put(b"a")
    results.put(b"b")
    assert [await results.get(0) for _ in range(3)] == [b"a", b"b", None]

asyncio.run(main())
"""


def test_wait_ends_after_a_signal_handler_has_outlasted_its_deadline() -> None:
    subprocess.run([sys.executable, "-c", SLOW_HANDLER], check=True, timeout=30)
