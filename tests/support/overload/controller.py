"""A process that makes the calls of a measurement: ``controller.py API CHECKOUT``.

Each line of its input names a method and its arguments, and each line of its output is a result.
It also runs with earlier releases. Times are monotonic, and so comparable between processes.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import random
import statistics
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from functools import partial
from itertools import pairwise
from pathlib import Path
from time import monotonic

import distjob
import distjob.aio
from distjob.hooks import Renewed
from distjob.testing.sync_adapter import LoopThread

RENEWAL_INTERVAL = 10 / 3
"""A third of the default TTL."""
PATIENCE = 90.0
"""Seconds after the last call's start at which the remaining calls are reported as unfinished."""


@dataclass
class Call:
    """One job, on a VM of its own."""

    vm: str
    due: float
    """Seconds from the start of the load."""
    began: float | None = None
    returned: float | None = None
    step: str = "begin"
    error: str = "unfinished"

    @contextmanager
    def recorded(self, start: float) -> Iterator[None]:
        self.began = monotonic() - start
        try:
            yield
        except Exception as error:  # noqa: BLE001  every error is reported
            self.error = type(error).__name__
        else:
            self.error = ""
        self.returned = monotonic() - start


def vm_name(number: int) -> str:
    """Return a name of constant length, so that all jobs cost the same bytes."""
    return f"vm-{os.getpid():07}-{number:05}"


def sleep_until(moment: float) -> None:
    time.sleep(max(0.0, moment - monotonic()))


class Controller:
    """The part that all APIs share. Subclasses add `_hold`, `_pairs` and `_offer`."""

    def __init__(self) -> None:
        self._clients, self._migrations, self._renewals, self._calls = [], [], [], []

    def connect(self, settings, hooks=()) -> None:
        """Add a client that holds a migration. The first client also runs the jobs."""
        client, migration = self._hold(settings, hooks, f"moving-{vm_name(len(self._clients))}")
        self._clients.append(client)
        self._migrations.append(migration)
        for name, module in list(sys.modules.items()):
            if name.startswith("distjob") and "." not in name:
                assert Path(module.__file__).is_relative_to(sys.argv[2]), module

    def connect_holders(self, all_settings, start: float) -> None:
        """Add clients whose renewals are recorded, and evenly spread over one interval."""

        def record(times, event) -> None:
            if isinstance(event, Renewed):
                times.append(monotonic())

        # Keep the servers in their given order, so that a fault hits all processes alike.
        random.shuffle = lambda _: None
        if etcd := sys.modules.get("distjob_etcd.client.cluster"):
            assert etcd.shuffled
            etcd.shuffled = list
        for number, settings in enumerate(all_settings):
            sleep_until(start + number * RENEWAL_INTERVAL / len(all_settings))
            self._renewals.append(times := [])
            self.connect(settings, [partial(record, times)])
            times.append(monotonic())

    def lost(self) -> int:
        return sum(bool(migration.lost) for migration in self._migrations)

    def renewal_delays(self) -> list[float | None]:
        """Return the longest delay of a renewal for each holder, or None if its lease is lost."""
        return [
            None
            if migration.lost
            else max(b - a for a, b in pairwise([*times, monotonic()])) - RENEWAL_INTERVAL
            for migration, times in zip(self._migrations[1:], self._renewals, strict=True)
        ]

    def threads(self) -> int:
        return len(list(Path("/proc/self/task").iterdir()))

    def pairs(self, count: int, vms: int = 1) -> float:
        """Run jobs one after another, and return their median time in milliseconds."""
        times = self._pairs([vm_name(99_999 - number % vms) for number in range(count)])
        return 1000 * statistics.median(b - a for a, b in pairwise(times))

    def prepare(self, count: int, seconds: float) -> None:
        self._calls = [Call(vm_name(n), n * seconds / count) for n in range(count)]

    def offer(self, start: float) -> list[dict]:
        """Start each prepared call when it is due, however many still run. Return all of them."""
        self._offer(start)
        return [asdict(call) for call in self._calls]


class Blocking(Controller):
    def _hold(self, settings, hooks, vm):
        client = distjob.connect(settings, hooks=hooks)
        return client, client.begin_async(vm, "migration out")

    def _pairs(self, vms):
        times = [monotonic()]
        for vm in vms:
            self._clients[0].begin(vm, "modify").end()
            times.append(monotonic())
        return times

    def prepare(self, count: int, seconds: float) -> None:
        """Start a thread for each call now: under load, that would delay the schedule."""
        super().prepare(count, seconds)
        self._gates = [threading.Event() for _ in self._calls]
        self._threads = [
            threading.Thread(target=self._run, args=pair, daemon=True)
            for pair in zip(self._calls, self._gates, strict=True)
        ]
        for thread in self._threads:
            thread.start()

    def _run(self, call: Call, gate: threading.Event) -> None:
        gate.wait()
        with call.recorded(self._start), self._clients[0].begin(call.vm, "modify"):
            call.step = "end"

    def _offer(self, start: float) -> None:
        self._start = start
        for call, gate in zip(self._calls, self._gates, strict=True):
            if monotonic() < start + call.due:  # even a sleep of 0 s gives up the GIL
                sleep_until(start + call.due)
            gate.set()
        deadline = monotonic() + PATIENCE
        for thread in self._threads:
            thread.join(deadline - monotonic())


class Asyncio(Controller):
    def __init__(self) -> None:
        super().__init__()
        self._loop = LoopThread()

    def _job(self, vm: str):
        return self._clients[0].begin(vm, "modify")

    def _hold(self, settings, hooks, vm):
        async def hold():
            client = await distjob.aio.connect(settings, hooks=hooks)
            return client, await client.begin_async(vm, "migration out")

        return self._loop.run(hold())

    def _pairs(self, vms):
        return self._loop.run(self._in_turn(vms))

    async def _in_turn(self, vms):
        times = [monotonic()]
        for vm in vms:
            async with self._job(vm):
                pass
            times.append(monotonic())
        return times

    def tasks(self, count: int, vms: int) -> float:
        """Run ``count`` jobs with one task for each VM, and return the milliseconds per job."""

        async def run() -> None:
            await asyncio.gather(
                *(self._in_turn([vm_name(n)] * (count // vms)) for n in range(vms))
            )

        start = monotonic()
        self._loop.run(run())
        return 1000 * (monotonic() - start) / count

    def _offer(self, start: float) -> None:
        async def run(call: Call) -> None:
            with call.recorded(start):
                async with self._job(call.vm):
                    call.step = "end"

        async def run_all() -> None:
            tasks = []
            for call in self._calls:
                if (pause := start + call.due - monotonic()) > 0:
                    await asyncio.sleep(pause)
                tasks.append(asyncio.create_task(run(call)))
            await asyncio.wait(tasks, timeout=PATIENCE)

        self._loop.run(run_all())


class RedisLock(Asyncio):
    """The lock of redis.asyncio, at its best: calls wait for one of 50 connections.

    Nothing renews this lock, so it gets an expiry that outlasts the measurement.
    """

    def connect(self, settings, hooks=()) -> None:
        from redis.asyncio import BlockingConnectionPool, Redis

        url = settings["redis"]["url"]
        pool = BlockingConnectionPool.from_url(url, max_connections=50, timeout=None)
        self._clients.append(Redis(connection_pool=pool))
        self.tasks(50, 50)  # Open the connections before the link is limited.

    def _job(self, vm: str):
        return self._clients[0].lock(vm, timeout=PATIENCE)


APIS = {"blocking": Blocking, "asyncio": Asyncio, "redis-py": RedisLock}

if __name__ == "__main__":
    logging.getLogger().addHandler(logging.NullHandler())
    controller = APIS[sys.argv[1]]()
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(controller, method)(*arguments)), flush=True)
