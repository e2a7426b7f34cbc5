"""A worker process with all handlers of docs/examples/drain. SIGTERM stops it.

With the argument ``crash``, it crashes and starts again before the first execution of each line of
the coroutines in recipes.py, and before a handler's first return. It prints the function's name
each time. With ``crash FUNCTION``, it does so only in that function, and a job has one attempt.
"""

from __future__ import annotations

import asyncio
import inspect
import runpy
import signal
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest.mock import patch

import distjob.aio
from distjob.testing import crash
from distjob.worker import aio as worker

EXAMPLE = Path(__file__).parents[2] / "docs/examples/drain"


def handlers_in(file, jobs):
    handlers = runpy.run_path(str(EXAMPLE / file))["HANDLERS"]
    return {name: partial(handler, jobs) for name, handler in handlers.items()}


async def work():
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with distjob.aio.connect() as jobs:
        handlers = handlers_in("handlers.py", jobs) | handlers_in("recipes.py", jobs)
        await worker.run(jobs, handlers, attempts=3)


async def work_until_new_line(seen, only=None):
    jobs, crashes = await distjob.aio.connect(), []
    handlers = handlers_in("recipes.py", jobs)
    file, attempts = str(EXAMPLE / "recipes.py"), 1 if only else 1000

    def reach(name, line):
        if not crashes and (name, line) not in seen and only in (None, name):
            seen.add((name, line))
            print(name, flush=True)
            crashes.append(crash(jobs))
            raise asyncio.CancelledError

    def trace(frame, event, _):
        if event == "line":
            reach(frame.f_code.co_name, frame.f_lineno)
        code = frame.f_code
        return trace if code.co_filename == file and code.co_flags & inspect.CO_COROUTINE else None

    async def call(name, job):
        await handlers[name](job)
        reach(name, "return")

    sys.settrace(trace)
    with suppress(distjob.ClientClosed):
        await worker.run(jobs, {name: partial(call, name) for name in handlers}, attempts=attempts)
    await crashes[0]


if __name__ == "__main__":
    sys.path.insert(0, str(EXAMPLE))
    if sys.argv[1:2] == ["crash"]:
        lines = set()
        with patch("distjob.worker.rules.MAX_BACKOFF", 0.0):
            while True:
                asyncio.run(work_until_new_line(lines, *sys.argv[2:]))
    with suppress(asyncio.CancelledError):
        asyncio.run(work())
