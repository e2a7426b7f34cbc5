"""The library's timeouts work in the cleanup of a cancelled task, also before Python 3.11.3."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from distjob._util import timeouts
from distjob.backend.tasks import TaskLock, TaskWakeupEvent

ROOT = Path(__file__).parents[2]
both_timeouts = pytest.mark.parametrize(
    "timeout", [timeouts.timeout, timeouts._backported_timeout], ids=["as needed", "backported"]
)


def run_after_cancellation(cleanup):
    async def main():
        asyncio.current_task().cancel()
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(0)
        await cleanup()

    asyncio.run(main())


@both_timeouts
def test_expiry_raises_timeout_error_and_keeps_the_earlier_cancellation(timeout):
    async def cleanup():
        with pytest.raises(TimeoutError):
            async with timeout(0):
                await asyncio.Future()
        assert asyncio.current_task().cancelling() == 1

    run_after_cancellation(cleanup)


@both_timeouts
@pytest.mark.parametrize("seconds", [0, None])
def test_new_cancellation_propagates_even_if_the_timeout_expires_too(timeout, seconds):
    async def cleanup():
        asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
        with pytest.raises(asyncio.CancelledError):
            async with timeout(seconds):
                await asyncio.Future()

    run_after_cancellation(cleanup)


def test_waits_of_a_store_return_at_their_timeout():
    async def cleanup():
        await TaskWakeupEvent().wait(0)
        async with (lock := TaskLock()):
            assert not await lock.take(0.001)

    run_after_cancellation(cleanup)


def test_library_does_not_call_asyncio_timeout_directly():
    exempt = [ROOT / "distjob" / name for name in ("_util/timeouts.py", "bench", "testing")]
    callers = [
        file
        for file in [*ROOT.glob("distjob/**/*.py"), *ROOT.glob("backends/**/*.py")]
        if "asyncio.timeout(" in file.read_text() and not any(map(file.is_relative_to, exempt))
    ]
    assert not callers, "use distjob._util.timeouts"
