"""Test the clients under eventlet, gevent and uvloop.

eventlet and gevent replace threads with greenlets and remove `select.poll`. Monkey patching cannot
be undone, so each program runs in a subprocess.
"""

from __future__ import annotations

import json
import subprocess
import sys
from itertools import product
from pathlib import Path
from typing import Any

import pytest

from support.event_loops import LOOPS, MONKEY_PATCHES
from support.fixtures.stores import settings_of

BLOCKING_PROGRAM = """
import json, sys, threading
from distjob import connect, hooks

settings = json.loads(sys.argv[1])
waiting, renewed, granted = threading.Event(), threading.Semaphore(0), []

def of_holder(event):
    if isinstance(event, hooks.Renewed):
        renewed.release()

def of_waiter(event):
    if isinstance(event, hooks.Waiting):
        waiting.set()

def wait():
    with b.begin("vm", "modify", wait=60) as lease:
        granted.append(lease.token)

with connect(settings, hooks=[of_holder]) as a, connect(settings, hooks=[of_waiter]) as b:
    with a.begin("vm", "modify") as lease:
        waiter = threading.Thread(target=wait)
        waiter.start()
        assert waiting.wait(60)
        for _ in range(4):  # more than a TTL
            assert renewed.acquire(timeout=60)
        lease.check()
        assert not granted
    waiter.join(60)
    assert granted > [lease.token], granted
    assert a.list() == []
print("handed over")
"""


ASYNCIO_PROGRAM = """
import asyncio, json, sys
from distjob import aio, hooks

settings = json.loads(sys.argv[1])

async def wait(jobs):
    async with jobs.begin("vm", "modify", wait=60) as lease:
        return lease.token

async def main():
    waiting, renewed = asyncio.Event(), asyncio.Semaphore(0)

    def of_holder(event):
        if isinstance(event, hooks.Renewed):
            renewed.release()

    def of_waiter(event):
        if isinstance(event, hooks.Waiting):
            waiting.set()

    async with (
        aio.connect(settings, hooks=[of_holder]) as a,
        aio.connect(settings, hooks=[of_waiter]) as b,
    ):
        async with a.begin("vm", "modify") as lease:
            waiter = asyncio.create_task(wait(b))
            await waiting.wait()
            for _ in range(4):
                await renewed.acquire()
            lease.check()
            assert not waiter.done()
        assert await waiter > lease.token
        assert await a.list() == []
    print("handed over")
"""


def run(program: str, settings: dict[str, Any]) -> None:
    settings = settings | {"session": {"ttl": 3.0}}
    result = subprocess.run(
        [sys.executable, "-c", program, json.dumps(settings)],
        capture_output=True,
        text=True,
        check=False,
        timeout=100,
    )
    assert result.stdout.strip() == "handed over", result.stderr


@pytest.mark.parametrize(
    ("kind", "hub"),
    [("zookeeper", "gevent"), *product(("sqlite", "redis", "redis-cluster"), MONKEY_PATCHES)],
)
def test_blocking_client_renews_and_hands_over_a_job(
    kind: str, hub: str, request: pytest.FixtureRequest, tmp_path: Path, fresh_namespace: str
) -> None:
    run(
        MONKEY_PATCHES[hub] + BLOCKING_PROGRAM,
        settings_of(kind, request, tmp_path, fresh_namespace),
    )


@pytest.mark.parametrize(
    ("kind", "hub"),
    [("etcd", "uvloop"), ("zookeeper", "uvloop"), *product(("sqlite", "redis"), LOOPS)],
)
def test_asyncio_client_renews_and_hands_over_a_job(
    kind: str, hub: str, request: pytest.FixtureRequest, tmp_path: Path, fresh_namespace: str
) -> None:
    setup, start = LOOPS[hub]
    program = setup + ASYNCIO_PROGRAM + start
    run(program, settings_of(kind, request, tmp_path, fresh_namespace))


BLOCKING_CALLS = """
import asyncio, threading
from distjob.backend.tasks import Tasks

async def main():
    runtime, released, order = Tasks(), threading.Event(), []
    real_thread = eventlet.patcher.original("_thread").get_ident
    for lane in "", "lane":
        assert await runtime.run_blocking(real_thread, lane) == real_thread()

    def submit(call):
        return asyncio.create_task(runtime.run_blocking(call, "lane"))

    first = submit(lambda: released.wait() and order.append("first"))
    cancelled = submit(lambda: order.append("cancelled"))
    failing = submit(lambda: 1 / 0)
    last = submit(lambda: order.append("last"))
    await runtime.run_blocking(list, "other lane")
    cancelled.cancel()
    await asyncio.wait([cancelled])
    await runtime.run_blocking(released.set)
    await asyncio.wait([first, failing, last])
    assert order == ["first", "last"], order
    assert isinstance(failing.exception(), ZeroDivisionError)
    runtime.close()
"""


@pytest.mark.parametrize("hub", ["eventlet", "eventlet's loop"])
def test_blocking_calls_run_in_order_in_green_threads(hub: str) -> None:
    """The locks of futures and of stores are green, and can hang if a real thread shares them."""
    setup, start = LOOPS[hub]
    subprocess.run([sys.executable, "-c", setup + BLOCKING_CALLS + start], check=True, timeout=100)


PRINT_CONFIG_ERRORS = """
import asyncio, sys
from distjob import ConfigError, connect
from distjob.config import load, open_backend_async

settings = {"backend": sys.argv[1]}
ways = connect, lambda settings: asyncio.run(open_backend_async(load(settings)))
for way in ways:
    try:
        way(settings)
    except ConfigError as error:
        print(error)
"""


@pytest.mark.parametrize(
    ("kind", "hub"), [("etcd", "eventlet"), ("etcd", "gevent"), ("zookeeper", "eventlet")]
)
def test_backend_whose_driver_would_hang_under_greenlets_is_refused(kind: str, hub: str) -> None:
    result = subprocess.run(
        [sys.executable, "-c", MONKEY_PATCHES[hub] + PRINT_CONFIG_ERRORS, kind],
        capture_output=True,
        text=True,
        check=True,
        timeout=100,
    )
    messages = result.stdout.splitlines()
    assert len(messages) == 2
    for message in messages:
        assert f"cannot be used in a process whose threads are greenlets ({hub})" in message


STOP_WITH_HUNG_HANDLER = """
import sys, threading
import distjob
from distjob import worker
from distjob.worker import loop

loop.STOP_WAIT = 0.1
stop = threading.Event()

def hang(job):
    stop.set()
    threading.Event().wait()

with distjob.connect({"sqlite": {"path": sys.argv[1]}}) as jobs:
    worker.accept(jobs, "vm", "backup")
    worker.run(jobs, {"backup": hang}, stop=stop, hold=3)
"""


@pytest.mark.parametrize("hub", MONKEY_PATCHES)
def test_worker_stops_although_a_handler_hangs_past_its_time_limit(
    hub: str, tmp_path: Path
) -> None:
    program = MONKEY_PATCHES[hub] + STOP_WITH_HUNG_HANDLER
    subprocess.run([sys.executable, "-c", program, tmp_path / "jobs.db"], check=True, timeout=100)
