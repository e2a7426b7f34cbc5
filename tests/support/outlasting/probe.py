"""Pause and interrupt an example's work, in the example's own process.

The processes of a test report an event by creating a file of that name:

    started     the work has paused inside its job
    interrupt   the example's program shall raise its exception, or reach its timeout
    resume      the work may continue
    observed    the second controller has its job, and has looked at the work
    left        the example has returned or raised
"""

import asyncio
import os
import runpy
import signal
import subprocess
import sys
import threading
import time
import traceback
from pathlib import Path

import distjob.aio

HOW = os.environ.get("INTERRUPTION")


def note(event):
    Path(event).touch()


def wait_for(event):
    while not Path(event).exists():
        time.sleep(0.01)


async def async_wait_for(event):
    while not Path(event).exists():
        await asyncio.sleep(0.01)


# -- work in a thread


def change_disk(*_, loop=None):
    """Write to the disk after "resume". Until then, report how far the program has stopped."""
    note("started")
    while not Path("resume").exists():
        stack = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident])
        if {"shutdown", "join_until"} & {frame.f_code.co_name for frame, _ in stack}:
            note("waits for threads")
        if loop is not None and any(task.cancelling() for task in asyncio.all_tasks(loop)):
            note("waits for threads")
        time.sleep(0.01)
    Path("disk").write_text("changed\n")
    note("written")


def beside(future):
    """Stand for the code that the main thread runs while a pool works."""
    wait_for("interrupt")
    if HOW == "exception":
        raise RuntimeError("the main thread has failed")
    if HOW == "timeout":
        future.result(timeout=0)


def seconds_until_timeout():
    wait_for("interrupt")
    return 0.01


def run_command(words):
    """Run the command ``distjob``, as a shell does: Ctrl-C reaches it, and the shell waits."""
    signal.signal(signal.SIGINT, lambda *_: None)
    subprocess.run([sys.executable, "-m", *words], check=False)


# -- work on asyncio


async def interrupted(work):
    """Await ``work``, and cancel it in the way that a program would."""
    if HOW == "timeout":
        async with asyncio.timeout(None) as timeout, asyncio.TaskGroup() as tasks:
            timer = tasks.create_task(_expire(timeout))
            await work
            timer.cancel()
    elif HOW == "exception":
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(work)
            await fail()
    elif HOW == "two cancellations":
        task = asyncio.create_task(work)
        await async_wait_for("interrupt")
        for _ in range(2):
            task.cancel()
            await asyncio.sleep(0)
        await task
    else:
        await work


async def commit(*_):
    note("committed")


async def fail():
    await async_wait_for("interrupt")
    raise RuntimeError("another task has failed")


async def _expire(timeout):
    await async_wait_for("interrupt")
    timeout.reschedule(0)


def run_on_asyncio(function, *args):
    async def main():
        async with distjob.aio.connect("distjob.yaml") as jobs:
            await interrupted(function(jobs, "vm-42", *args))

    asyncio.run(main())


# -- work in a database


def pause():
    note("started")
    wait_for("resume")
    if HOW == "exception":
        raise RuntimeError("the view has failed")


async def async_pause():
    note("started")
    await async_wait_for("resume")
    pause()


def pause_after_each_job():
    """Let the second controller look before the rest of the request, which is short, can run."""
    end, async_end = distjob.Lease.end, distjob.aio.Lease.end

    def end_and_pause(lease):
        end(lease)
        wait_for("observed")

    async def async_end_and_pause(lease):
        await async_end(lease)
        wait_for("observed")

    distjob.Lease.end, distjob.aio.Lease.end = end_and_pause, async_end_and_pause


def with_timeout(app):
    """Wrap an ASGI application in a middleware that limits the time of a request."""

    async def middleware(scope, receive, send):
        request = app(scope, receive, send)
        await (interrupted(request) if scope["type"] == "http" and HOW == "timeout" else request)

    return middleware


def run_example():
    """Run example.py. The process then stays, as that of a service does, until it is killed."""
    signal.signal(signal.SIGINT, signal.default_int_handler)  # the tests may run in the background
    try:
        runpy.run_path("example.py", run_name="__main__")
    finally:
        traceback.print_exc()
        note("left")
        signal.pause()
