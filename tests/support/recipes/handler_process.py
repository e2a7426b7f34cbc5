"""Run a worker's program, with points around each of its steps: handler_process.py PROGRAM.

The point before a step's effect is reported only if $BEFORE_STEPS is set. A call that the test has
failed also fails in each later attempt, until the file "repaired" exists. Retries have no delay.

Two other files say what the test has done while the handler stood at a point. After "aborted", the
handler continues once its job has the request. With "expired", the time limit ends at that point.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import runpy
import sys
from functools import partial, wraps
from pathlib import Path

import points

from distjob.aio import AsyncJobLease
from distjob.worker import aio, loop, protocol

HOUR = 3600
real_step, real_timeout = aio.step, asyncio.timeout
broken, own_timeouts = set(), []


def expire(job):
    """End the handler's own timeout, or else the worker's ``hold``."""
    if own_timeouts:
        own_timeouts[-1].reschedule(0)
    else:
        job._attempt._deadline = 0.0
        job._runner.state.holdings.set_hold_limit(job._held, 0.0)


async def point(job, name):
    name = f"{name} of {job.accepted.name or job.job}"
    if name in broken and not Path("repaired").exists():
        raise ConnectionError(f"the call still fails at the point {name!r}")
    is_chosen = name == os.environ["STOP_AT"] and not Path("reached").exists()
    try:
        await asyncio.to_thread(points.point, name)
    except ConnectionError:
        broken.add(name)
        raise
    if is_chosen and Path("expired").exists():
        expire(job)
    if is_chosen and (Path("expired").exists() or Path("aborted").exists()):
        while job._held.abort is None:  # a time limit cancels this wait
            await asyncio.sleep(0.01)


async def call_with_points(job, name, function, *args):
    if os.environ["BEFORE_STEPS"]:
        await point(job, f"before {name!r}")
    result = function(*args)
    if inspect.isawaitable(result):
        result = await result
    await point(job, f"after {name!r}")
    return result


def step(job, name, function, *args, **options):
    return real_step(job, name, call_with_points, job, name, function, *args, **options)


def with_points(function):
    """Add points to a function that is no step. Its first argument is the job."""

    @wraps(function)
    async def call(job, *args):
        name = " ".join([function.__name__, *args])
        return await call_with_points(job, name, function, job, *args)

    return call


def timeout(seconds):
    timer = real_timeout(seconds)
    if seconds == HOUR:
        own_timeouts.append(timer)
    return timer


if __name__ == "__main__":
    aio.step, asyncio.timeout = step, timeout
    if os.environ["HAS_TIME_LIMIT"]:
        aio.run = partial(aio.run, hold=HOUR)
    loop.backoff = lambda _: 0.0
    loop.SCAN_INTERVAL = loop.MAX_SCAN_INTERVAL = protocol.MAX_INTERVAL = 0.05
    names = {"with_points": with_points, "AsyncJobLease": AsyncJobLease}
    runpy.run_path(sys.argv[1], names, run_name="__main__")
