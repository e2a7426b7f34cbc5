"""Workers on real stores.

With ``-s``, the test of ten workers prints the time to a start. ``DISTJOB_TEST_JOBS=1000`` sets the
number of its jobs.
"""

from __future__ import annotations

import os
import secrets
import statistics
import sys
import threading
from subprocess import PIPE

import pytest

import distjob
from distjob import worker
from distjob._util import clock
from distjob.config import load, open_backend
from distjob.worker import loop
from support.fixtures.stores import settings_of
from support.fleet import add_guests
from support.servers import wait_for
from support.workers import APIS, Worker, do, ending, module_for, running, step, until_aborted

JOBS = int(os.environ.get("DISTJOB_TEST_JOBS", "100"))
WORKER = """
import os, sys, time, distjob, distjob.worker
def handler(job):
    os.write(log, f"{job.vm} {time.time() - float(job.labels['at'])}\\n".encode())
log = os.open(sys.argv[2], os.O_WRONLY | os.O_APPEND)
with distjob.connect(eval(sys.argv[1])) as jobs:
    print(flush=True)
    distjob.worker.run(jobs, {"backup": handler})
"""


@pytest.mark.timeout(400)
@pytest.mark.parametrize("kind", ["redis", "etcd"])
def test_each_job_is_started_once(kind, request, start, tmp_path, fresh_namespace):
    settings = settings_of(kind, request, tmp_path, fresh_namespace)
    settings |= {"history": True, "session": {"ttl": 60}}
    log = tmp_path / "starts"
    log.touch()
    with distjob.connect(settings) as jobs:
        command = [sys.executable, "-c", WORKER, repr(settings), log]
        for process in [start(command, stdout=PIPE) for _ in range(10)]:
            assert process.stdout.readline() == b"\n"
        tickets = {
            vm: worker.accept(jobs, vm, "backup", labels={"at": str(clock.wall())})
            for vm in (f"vm-{number}" for number in range(JOBS))
        }
        wait_for(lambda: not jobs.list(), "the end of all jobs", timeout=300)
        assert {worker.outcome(jobs, *each).state for each in tickets.items()} == {"done"}
    starts = [line.split() for line in log.read_text().splitlines()]
    assert sorted(vm for vm, _ in starts) == sorted(tickets)
    cuts = statistics.quantiles([float(delay) for _, delay in starts], n=100)
    print(f"\n{kind}: acceptance to start: median {cuts[49]:.2f} s, p99 {cuts[98]:.2f} s")


@pytest.mark.parametrize("kind", ["redis", "etcd"])
def test_idle_worker_reads_only_the_busy_vms(kind, request, tmp_path, fresh_namespace, monkeypatch):
    settings = settings_of(kind, request, tmp_path, fresh_namespace)
    store, scanned = open_backend(load(settings)), []

    class Counted:
        def __getattr__(self, name):
            return getattr(store, name)

        def scan(self):
            scanned.append(list(store.scan()))
            return scanned[-1]

    class ThreeScans:
        def is_set(self):
            return len(scanned) >= 3

    monkeypatch.setattr(loop, "SCAN_INTERVAL", 0.01)
    with distjob.Client(Counted(), history=True) as jobs, jobs.begin("busy", "modify"):
        add_guests(jobs, range(200))
        scanned.clear()
        worker.run(jobs, {"backup": print}, stop=ThreeScans())
    assert {len(entries) for entries in scanned[:3]} <= {1, 2}  # the sweeper may hold its job


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("kind", ["zookeeper", "redis-cluster"])
def test_drain_under_a_limit_survives_a_deploy(kind, api, request, tmp_path, fresh_namespace):
    """On Redis Cluster, the host, its guests and the resource are spread over several shards."""
    settings = settings_of(kind, request, tmp_path, fresh_namespace)
    settings |= {"history": True, "session": {"ttl": 30}}
    guests, moved, deployed = [f"vm-{number}" for number in range(4)], [], threading.Event()

    async def drain(job):
        await do(module_for(job).delegate(job, "migration out", dict.fromkeys(guests)))

    async def migrate(job):
        await do(job.add_limits({"host/out": 2}, wait=300))
        await do(job.set_phase("copy"))
        if not deployed.is_set():
            await do(job.wait_abort())
        moved.append(job.vm)

    def copying():
        return [vm for vm in jobs.list() if vm.long and vm.long.phase == "copy"]

    handlers = {"maintenance": drain, "migration out": migrate}
    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "host", "maintenance")
        with Worker(api, settings, handlers):
            wait_for(lambda: len(copying()) == 2, "two transfers")
        assert [vm.long.awaits_worker for vm in copying()] == [True, True]
        deployed.set()
        with Worker(api, settings, handlers, concurrency=1):
            assert worker.outcome(jobs, "host", ticket, wait=120).state == "done"
        assert sorted(moved) == guests
        wait_for(lambda: jobs.list() == jobs.resources() == [], "an empty store")


@pytest.mark.parametrize("api", APIS)
def test_five_drains_with_a_limit_of_two_run_ten_migrations(
    api, request, tmp_path, fresh_namespace
):
    settings = settings_of("redis", request, tmp_path, fresh_namespace)
    settings |= {"history": True, "session": {"ttl": 30}, "limits": {"*/out": 2, "*/in": 2}}

    async def drain(job):
        guests = dict.fromkeys(f"{job.vm}{number}" for number in range(30))
        await do(module_for(job).delegate(job, "migration out", guests))

    async def migrate(job):
        await do(job.add_limits([f"{job.vm[0]}/out", f"spare-{job.vm[0]}/in"], wait=3600))
        await until_aborted(job)

    handlers = {"drain": drain, "migration out": migrate}
    with distjob.connect(settings) as jobs, Worker(api, settings, handlers):
        for host in "abcde":
            worker.accept(jobs, host, "maintenance", name="drain")
        wait_for(lambda: len(running(jobs)) >= 10, "ten migrations")
        assert [vm[0] for vm in running(jobs)] == list("aabbccddee")


@pytest.mark.parametrize("kind", ["redis", "etcd", "zookeeper", "sqlite"])
def test_largest_result_of_a_step_survives_a_deploy(kind, request, tmp_path, fresh_namespace):
    settings = settings_of(kind, request, tmp_path, fresh_namespace)
    settings |= {"history": True, "session": {"ttl": 30}}
    results = []

    async def handler(job):
        results.append(await step(job, "read", secrets.token_urlsafe, 149_990))
        if len(results) == 1:
            await until_aborted(job)

    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "vm", "backup")
        with Worker("blocking", settings, {"backup": handler}):
            wait_for(lambda: running(jobs), "the step")
        with Worker("asyncio", settings, {"backup": handler}):
            assert ending(jobs, "vm", ticket)[0] == "done"
    assert results[0] == results[1]
