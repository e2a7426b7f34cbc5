"""A migration under an accepted job survives its owners: two real daemons, without the hook."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
import uuid
from contextlib import ExitStack, closing
from importlib import import_module

import pytest

import distjob
from distjob.aio import AsyncClient
from distjob.testing.memory import AsyncMemoryStore
from support.libvirt_lab import TIMEOUT, Lab
from support.wait import until
from support.wrappers import APIS

pytestmark = [pytest.mark.xdist_group("drain"), pytest.mark.timeout(300)]
KIND = "migration out"
BLOCKING_WORKER = """
import signal, sys, libvirt, distjob
from distjob.libvirt import Domains
store, source, target, socket = sys.argv[1:]
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
with distjob.connect({"sqlite": {"path": store}}) as jobs:
    dom = Domains(jobs).domain(libvirt.open(source).lookupByName("web-1"))
    with dom.job("migration out"):
        flags = libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_PEER2PEER
        flags |= libvirt.VIR_MIGRATE_UNSAFE
        dom.migrateToURI3(target, {"migrate_uri": socket, "bandwidth": 1}, flags)
"""


@pytest.fixture(params=APIS)
def lab(request, libvirt_pair):
    with ExitStack() as stack:
        yield Lab(libvirt_pair, request.param, stack)


def arguments(lab):
    """Return the arguments of a slow `migrateToURI3` to host B."""
    libvirt, target = lab.libvirt, lab.daemons[1]
    params = {"migrate_uri": f"unix://{target.folder}/m{uuid.uuid4().hex[:6]}", "bandwidth": 1}
    flags = libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_UNSAFE | libvirt.VIR_MIGRATE_PEER2PEER
    return target.uri("qemu").replace("qemu:", "qemu+unix:"), params, flags


def find(lab, host=0):
    return lab.libvirt.open(lab.daemons[host].uri("qemu")).lookupByUUIDString(lab.vm)


def handle(lab, worker, *, host=0, **options):
    """Adopt the job and run the handler's one line, in the background."""

    def handler():
        dom = worker.domains.domain(find(lab, host))
        with (
            worker.block(worker.jobs.adopt(lab.vm, KIND)) as job,
            worker.block(dom.job(job, **options)),
        ):
            return worker.do(dom.migrateToURI3(*arguments(lab)))

    return lab.pool.submit(handler)


def copied(lab):
    return lab.guest.jobStats().get("data_processed", 0)


def accept(lab):
    lab.jobs.begin_async(lab.vm, KIND, on_owner_loss="orphan", labels={"target": "17"}).detach()


def crash_while_copying(lab):
    accept(lab)
    first = handle(lab, lab.owner)
    until(lambda: first.done() or copied(lab), TIMEOUT)
    lab.owner.crash()
    assert isinstance(first.exception(TIMEOUT), distjob.DistjobError)  # it has not waited
    assert copied(lab)


@pytest.mark.second_tier
def test_next_owner_follows_the_transfer_and_an_abort_stops_it(lab):
    crash_while_copying(lab)
    second, before = handle(lab, lab.me), copied(lab)
    until(lambda: lab.job.alive and lab.job.progress and lab.job.progress.done > before, TIMEOUT)
    assert lab.job.labels["target"] == "17"
    lab.jobs.abort(lab.vm, reason="the target is full")
    with pytest.raises(distjob.JobEvicted) as caught:
        second.result(TIMEOUT)
    assert caught.value.reason == "the target is full"
    assert (lab.job.left, lab.guest.isActive(), copied(lab)) == ("detached", True, 0)


def test_next_owner_starts_a_failed_transfer_again_and_a_third_follows_it_to_the_end(lab):
    crash_while_copying(lab)
    lab.guest.abortJob()
    until(lambda: not lab.guest.jobInfo()[0], TIMEOUT)
    assert not lab.reconcile(lab.a)
    second = handle(lab, lab.me)
    until(lambda: second.done() or copied(lab), TIMEOUT)
    lab.me.crash()
    third = handle(lab, lab.controller())
    until(lambda: lab.job.alive, TIMEOUT)
    lab.guest.migrateSetMaxSpeed(10_000)
    assert third.result(TIMEOUT) == 0
    assert (lab.job, find(lab, 1).isActive()) == (None, True)


@pytest.mark.second_tier
@pytest.mark.parametrize("host", [0, 1], ids=["on the source", "on the target"])
def test_next_owner_returns_if_the_guest_has_arrived(lab, host):
    crash_while_copying(lab)
    lab.guest.migrateSetMaxSpeed(10_000)
    until(lambda: not lab.guest.isActive(), TIMEOUT)
    assert not lab.reconcile(lab.a, lab.b)
    lab.jobs.abort(lab.vm)  # too late
    assert handle(lab, lab.me, host=host).result(TIMEOUT) == 0
    assert lab.job is None


def test_job_of_virsh_is_noticed_and_never_aborted(lab):
    uri, params, _ = arguments(lab)
    virsh = ["virsh", "-c", lab.daemons[0].uri("qemu"), "migrate", "--live", "--p2p", "--unsafe"]
    with subprocess.Popen([*virsh, "--bandwidth", "1", "web-1", uri, params["migrate_uri"]]) as cli:
        try:
            until(lambda: copied(lab), TIMEOUT)
            accept(lab)
            with pytest.raises(distjob.JobTimeout, match=r"\(migration out\) that was begun with"):
                handle(lab, lab.me, wait=0).result(TIMEOUT)
            assert lab.job.left == "detached"
            waiting = handle(lab, lab.me)
            until(lambda: lab.job.alive, TIMEOUT)
            lab.jobs.abort(lab.vm)
            assert isinstance(waiting.exception(TIMEOUT), distjob.JobEvicted)
            lab.guest.migrateSetMaxSpeed(10_000)
            assert cli.wait(TIMEOUT) == 0
        finally:
            cli.kill()


@pytest.mark.parametrize("lab", ["blocking"], indirect=True)
def test_stopped_process_exits_and_leaves_its_migration_running(lab, tmp_path):
    uri, params, _ = arguments(lab)
    where = (tmp_path / "jobs.db", lab.daemons[0].uri("qemu"), uri, params["migrate_uri"])
    with subprocess.Popen([sys.executable, "-c", BLOCKING_WORKER, *where]) as worker:
        try:
            until(lambda: copied(lab), TIMEOUT)
            worker.send_signal(signal.SIGTERM)
            assert worker.wait(TIMEOUT) == 0
        finally:
            worker.kill()
    assert copied(lab)
    with closing(distjob.connect({"sqlite": {"path": str(where[0])}})) as jobs:
        assert jobs.status(lab.vm).long.left == "detached"


@pytest.mark.parametrize("lab", ["asyncio"], indirect=True)
def test_cancellation_leaves_only_a_transfer_that_can_go_on_under_a_detached_job(lab):
    async def migrate(dom, timeout, *, managed=False, **options):
        uri, params, flags = arguments(lab)
        async with dom.job(KIND, **options), timeout:
            if managed:
                await dom.migrate3(lab.b, params, flags & ~lab.libvirt.VIR_MIGRATE_PEER2PEER)
            else:
                await dom.migrateToURI3(uri, params, flags)

    async def interrupt(*, times_out=False, **options):
        timeout = asyncio.timeout(None)
        async with AsyncClient(AsyncMemoryStore(lab.server)) as jobs:
            dom = import_module("distjob.libvirt.aio").AsyncDomains(jobs).domain(find(lab))
            task = asyncio.create_task(migrate(dom, timeout, **options))
            await asyncio.to_thread(until, lambda: task.done() or copied(lab), TIMEOUT)
            timeout.reschedule(0) if times_out else task.cancel()
            with pytest.raises((asyncio.CancelledError, TimeoutError)):
                await task
            job = (await jobs.status(lab.vm)).long
        return job and job.left, bool(copied(lab))

    assert asyncio.run(interrupt(on_owner_loss="release")) == (None, False)
    assert asyncio.run(interrupt(times_out=True)) == (None, False)
    assert asyncio.run(interrupt(managed=True, on_error="end")) == ("detached", False)
    assert lab.reconcile(lab.a)
    assert asyncio.run(interrupt()) == ("detached", True)
