"""Connect with room for 0, 1, 2, ... threads or files until that succeeds; print each outcome.

Usage: connect_at_limits.py threads|files blocking|asyncio SETTINGS

Both limits are the kernel's. Root is exempt from RLIMIT_NPROC, so threads get large stacks and the
address space is limited instead. Set MALLOC_ARENA_MAX=1, or each thread would also map an arena.
"""

import asyncio
import gc
import json
import os
import resource
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path

import distjob
import distjob.aio

STACK = 512 << 20


def count(folder):
    return len(list(Path("/proc/self", folder).iterdir()))


def usage():
    return {"threads": count("task"), "files": count("fd")}


@contextmanager
def limited(what, room):
    if what == "threads":
        pages = int(Path("/proc/self/statm").read_text().split()[0])
        kind, limit = resource.RLIMIT_AS, pages * resource.getpagesize() + int((room + 0.5) * STACK)
    else:
        free = [os.open(os.devnull, os.O_RDONLY) for _ in range(room + 1)]
        for fd in free:
            os.close(fd)
        kind, limit = resource.RLIMIT_NOFILE, free[-1]
    old = resource.getrlimit(kind)
    resource.setrlimit(kind, (limit, old[1]))
    try:
        yield
    finally:
        resource.setrlimit(kind, old)


def attempt(loop, what, room, settings):
    """Connect and close. Return the error, which keeps everything alive that it refers to."""
    try:
        with limited(what, room):
            if loop is None:
                jobs = distjob.connect(settings)
            else:
                jobs = loop.run_until_complete(distjob.aio.connect(settings))
    except Exception as error:  # noqa: BLE001  the test checks its class
        return error
    jobs.close() if loop is None else loop.run_until_complete(jobs.close())
    return None


def left_behind(loop, before):
    """Return what has been added to ``before``, once the threads that are ending have ended."""
    deadline = time.monotonic() + 10
    while usage() != before and time.monotonic() < deadline:
        time.sleep(0.01) if loop is None else loop.run_until_complete(asyncio.sleep(0.01))
    added = {name: number - before[name] for name, number in usage().items()}
    added["tasks"] = 0 if loop is None else len(asyncio.all_tasks(loop))
    return {name: number for name, number in added.items() if number}


def main(what, api, settings):
    gc.disable()  # cleanup must not depend on the garbage collector
    threading.stack_size(STACK)
    loop = asyncio.new_event_loop() if api == "asyncio" else None
    for room in range(30):
        before = usage()
        error = attempt(loop, what, room, json.loads(settings))
        outcome = {"error": error and f"{type(error).__name__}: {error}"}
        print(json.dumps(outcome | {"left": left_behind(loop, before)}), flush=True)
        if error is None:
            break
    if loop is not None:
        loop.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
