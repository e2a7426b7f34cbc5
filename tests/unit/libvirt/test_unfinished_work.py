"""A job stays while libvirt may work, and only its own work is aborted.

libvirt's test driver has no long jobs and no migration, so the tests replace those methods.
"""

from __future__ import annotations

import asyncio
import threading
from importlib import import_module

import pytest

import distjob
from distjob.placement.twins import begin_async_jobs
from distjob.testing import crash
from distjob.testing.memory import MemoryStore
from support.libvirt import DOMAIN, LibvirtEnv
from support.libvirt_guest import Stop

TIMEOUT = 60


@pytest.fixture
def target(env, libvirt, tmp_path):
    """Return a second host on which the guest of ``env`` runs, as ``guest``."""
    (tmp_path / "target").mkdir()
    other = LibvirtEnv(libvirt, tmp_path / "target")
    other.conn.getHostname = lambda: "host-b"
    other.guest = other.conn.createXML(DOMAIN % ("copy", f"<uuid>{env.vm}</uuid>"))
    with other.jobs:
        yield other


def raises(error):
    def call(*_):
        raise error

    return call


def make_busy(conn, domain, operation=0):
    """Let ``domain`` report a libvirt job. Return the list of its ``abortJob`` calls."""
    aborts = []
    domain.jobInfo = lambda: [2]
    domain.jobStats = lambda: {"type": 2, "operation": operation, "data_processed": 7}
    domain.abortJob = lambda: aborts.append(operation)
    conn.lookupByUUIDString = lambda _: domain
    return aborts


def leave_orphan(env, kind, **labels):
    """Close the client "crashed" in a block whose orphan a reconciliation may end."""
    jobs = distjob.Client(MemoryStore(env.server), controller="crashed")
    block = type(env.domains)(jobs).domain(env.raw).job(kind, on_error="end")
    lease = block.__enter__().lease
    lease.set_labels({**lease.labels, **labels})
    crash(jobs)
    with pytest.raises(distjob.LeaseLost):
        block.__exit__(None, None, None)


def test_job_on_the_result_of_a_migration_names_the_target_host(env, me, target, libvirt):
    def migrate3(dconn, params=None, flags=0):
        found = dconn.lookupByUUIDString(env.vm)
        handle, found._o = found._o, None
        return libvirt.virDomain(env.conn, _obj=handle)  # as libvirt-python builds it

    env.raw.migrate3 = migrate3
    new = me.do(me.domains.domain(env.raw).migrate3(target.conn))
    new.raw.managedSave = lambda: env.jobs.status(env.vm).long.labels
    labels = me.do(new.managedSave())
    host = import_module("distjob.libvirt._long.hosts").host_of(target.conn)
    assert (labels["source"], labels["_source"]) == ("host-b", host.identity)


@pytest.mark.parametrize("reconnected", [True, False])
def test_failed_call_keeps_the_job_of_an_earlier_call_that_may_continue(
    env, me, libvirt, reconnected
):
    dom, failure = me.domains.domain(env.raw), libvirt.libvirtError("failed")
    env.raw.create = env.raw.migrateToURI = lambda duri="": raises(failure)()
    with me.block(dom.job("maintenance")):
        env.conn.isAlive = lambda: False
        with pytest.raises(libvirt.libvirtError):
            me.do(dom.migrateToURI("test://host-b/default"))
        env.conn.isAlive = lambda: reconnected
        with pytest.raises(libvirt.libvirtError):
            me.do(dom.create())
    job = env.jobs.status(env.vm).long
    assert job.left == "detached"
    assert (job.labels["call"], job.labels["target"]) == ("virDomainMigrateToURI", "host-b")


def test_call_behind_the_orphan_of_a_finished_migration_is_refused(env, me, libvirt):
    leave_orphan(env, "migration out")
    env.raw.destroy()
    env.raw.state = lambda: [libvirt.VIR_DOMAIN_SHUTOFF, libvirt.VIR_DOMAIN_SHUTOFF_MIGRATED]
    dom = me.domains.domain(env.raw)
    with pytest.raises(distjob.WrongHost):
        me.do(dom.setMaxMemory(4_000_000))
    assert me.do(dom.setMaxMemory(4_000_000)) == 0


@pytest.mark.parametrize("error", [Stop, distjob.BackendUnavailable])
def test_interrupted_block_with_on_error_end_stays_until_a_reconciliation(env, me, error):
    with pytest.raises(error), me.block(me.domains.domain(env.raw).job("save", on_error="end")):
        raise error("between two calls")
    assert env.jobs.status(env.vm).long.left == "detached"
    assert [orphan.ended for orphan in env.domains.reconcile(env.conn)] == [True]


def test_interrupted_exit_of_an_adoption_detaches_and_does_not_abort(env):
    leave_orphan(env, "migration out")
    aborts = make_busy(env.conn, env.raw)
    env.raw.jobInfo = lambda: [0 if aborts else 2]
    stats = env.raw.jobStats

    def interrupt_the_caller():
        if threading.current_thread() is caller:
            raise KeyboardInterrupt
        return stats()

    caller, env.raw.jobStats = threading.current_thread(), interrupt_the_caller
    with pytest.raises(KeyboardInterrupt), env.dom.adopt("migration out"):
        pass
    assert (aborts, env.jobs.status(env.vm).long.left) == ([], "detached")


def test_cancelled_exit_of_an_adoption_detaches_and_does_not_abort_on_asyncio(env):
    leave_orphan(env, "migration out")
    aborts = make_busy(env.conn, env.raw)
    env.raw.jobInfo = lambda: [0 if aborts else 2]

    async def scenario():
        async with env.async_domain() as dom:
            loop, task, stats = asyncio.get_running_loop(), asyncio.current_task(), env.raw.jobStats

            def cancel():
                env.raw.jobStats = stats
                loop.call_soon_threadsafe(task.cancel)
                return {}

            with pytest.raises(asyncio.CancelledError):
                async with dom.adopt("migration out"):
                    env.raw.jobStats = cancel

    asyncio.run(scenario())
    assert (aborts, env.jobs.status(env.vm).long.left) == ([], "detached")


def test_abort_of_a_migration_adopted_on_the_target_is_left_to_the_source(env, me, target, libvirt):
    leave_orphan(env, "migration out")
    aborts = make_busy(env.conn, env.raw, libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT)
    make_busy(target.conn, target.guest)
    target.guest.abortJob = raises(libvirt.libvirtError("cannot abort incoming migration"))
    with me.block(me.domains.domain(target.guest).adopt("migration out")):
        env.jobs.abort(env.vm)
    env.domains.reconcile(env.conn)
    assert len(aborts) == 1


@pytest.mark.parametrize(
    ("kind", "labels", "operation", "is_its_work"),
    [
        ("dump", {}, "DUMP", True),
        ("dump", {}, "MIGRATION_OUT", False),
        ("maintenance", {}, "BACKUP", False),
        ("maintenance", {"call": "virDomainManagedSave"}, "SAVE", True),
        ("maintenance", {"call": "virDomainManagedSave"}, "BACKUP", False),
    ],
)
def test_reconciliation_aborts_only_work_of_the_orphans_type(
    env, me, libvirt, *, kind, labels, operation, is_its_work
):
    leave_orphan(env, kind, **labels)
    env.jobs.abort(env.vm)
    aborts = make_busy(env.conn, env.raw, getattr(libvirt, f"VIR_DOMAIN_JOB_OPERATION_{operation}"))
    [orphan] = me.do(me.domains.reconcile(env.conn))
    assert (orphan.ended, bool(aborts)) == (False, is_its_work)


def test_reconciliation_keeps_the_name_of_the_crashed_controller(env, me, libvirt):
    leave_orphan(env, "dump")
    make_busy(env.conn, env.raw, libvirt.VIR_DOMAIN_JOB_OPERATION_DUMP)
    for _ in range(2):
        me.do(me.domains.reconcile(env.conn))
    assert env.jobs.status(env.vm).long.labels["owner"].startswith("crashed (")


def test_reconciliation_skips_another_spelling_of_a_uuid(env, me):
    with distjob.Client(MemoryStore(env.server)) as jobs:
        vm, kind = f"{{{env.vm}}}", distjob.AsyncJob.MIGRATION_OUT
        # The API refuses this spelling for a new job, but a stored one can have it.
        lease = begin_async_jobs(jobs, {vm: {}}, kind, orphaning=[vm], api="", wait=0)[vm]
    assert env.jobs.status(lease.vm).long.left == "orphaned"
    assert me.do(me.domains.reconcile(env.conn)) == []


def test_reconciliation_names_discard_for_a_migration_without_a_source(env, me):
    leave_orphan(env, "migration in")
    [orphan] = me.do(me.domains.reconcile(env.conn))
    assert (orphan.ended, "run distjob discard" in orphan.reason) == (False, True)


def test_job_is_detached_if_its_monitoring_fails_during_the_call(env, me, monkeypatch):
    entered, release = threading.Event(), threading.Event()
    env.raw.managedSave = lambda: entered.set() or release.wait(TIMEOUT)

    class InterruptedOnce(import_module("distjob.libvirt._process.runtime").Worker):
        async def is_done(self):
            self.is_done = super().is_done
            entered.wait(TIMEOUT)
            raise ZeroDivisionError

    if isinstance(me.jobs, distjob.Client):
        monkeypatch.setattr("distjob.libvirt._long.long_jobs.Worker", InterruptedOnce)
    else:
        env.raw.jobStats = raises(ZeroDivisionError)
    try:
        with pytest.raises(ZeroDivisionError):
            me.do(me.domains.domain(env.raw).managedSave())
        assert env.jobs.status(env.vm).long.left == "detached"
    finally:
        release.set()
