"""When a call ends an orphan, kills a hung guest, or resumes post-copy without a job of its own."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from importlib import import_module
from unittest.mock import Mock

import pytest

from distjob import Client, DistjobError, JobTimeout
from distjob.testing import crash
from distjob.testing.memory import MemoryStore
from support.libvirt_guest import TARGET_URI, TIMEOUT, crash_in_call, job_state
from support.libvirt_install import open_program
from support.wait import until

APIS = ["threads", "asyncio", "install"]


@pytest.fixture
def reconciling(guest, monkeypatch):
    """Let calls reconcile promptly. `install` finds the methods of ``guest`` on the class."""
    for name in ("abortJob", "jobInfo", "jobStats"):
        method = getattr(guest.raw, name)
        monkeypatch.setattr(type(guest.raw), name, lambda self, *args, m=method: m(*args))
    monkeypatch.setattr("distjob.libvirt.runner.RECONCILE_WAIT", TIMEOUT)
    monkeypatch.setattr("distjob.libvirt._process.periodic.INTERVAL", 0.01)


@pytest.fixture
def orphan(env, guest, reconciling):
    """Leave the orphan of a dump."""
    crash_in_call(env, guest, "dump", "coreDump")
    return env.jobs.status(env.vm).long


def test_call_that_does_not_wait_ends_a_finished_orphan(env, orphan, program):
    assert (program.call(env.raw, "suspend"), env.jobs.list()) == (0, [])


def test_call_leaves_a_working_orphan_and_its_ticket_unchanged(env, guest, orphan, program):
    guest.working = "coreDump"
    with pytest.raises(JobTimeout):
        program.call(env.raw, "suspend")
    assert (env.jobs.status(env.vm).long.ticket, guest.calls) == (orphan.ticket, [])


def test_call_on_another_host_leaves_the_orphan(env, copy, orphan, program):
    copy.state = [1, 1]
    with pytest.raises(JobTimeout):
        program.call(copy.raw, "suspend")


@pytest.mark.parametrize("owner", ["alive", "a worker", "an operator", "an adopter"])
def test_call_leaves_a_job_that_another_will_end(env, guest, owner):
    if owner == "a worker":
        crash_in_call(env, guest, "dump", "coreDump", on_error="detach")
    elif owner == "an operator":
        env.jobs.begin_async(env.vm, "maintenance", on_owner_loss="orphan").detach()
    elif owner == "an adopter":
        with env.dom.job("dump") as held:
            held.lease.detach()
    block = env.dom.job("dump" if owner == "alive" else "query")
    with block, open_program("threads", env.server, env.conn, wait=0.6) as program:
        with pytest.raises(JobTimeout):
            program.call(env.raw, "suspend")
        assert job_state(env) != "ended"


@pytest.mark.parametrize("api", APIS)
def test_waiting_call_forwards_an_abort_and_then_ends_the_orphan(env, guest, orphan, api):
    guest.working = "coreDump"
    with ThreadPoolExecutor() as pool, open_program(api, env.server, env.conn, TIMEOUT) as program:
        call = pool.submit(program.call, env.raw, "suspend")
        until(lambda: env.jobs.status(env.vm).waiters)
        env.jobs.abort(env.vm)
        assert (call.result(), guest.calls) == (0, ["abortJob"])


def test_timeout_does_not_wait_for_a_hung_query(env, guest, orphan, program, monkeypatch):
    monkeypatch.setattr("distjob.libvirt.runner.RECONCILE_WAIT", 0.01)
    answer = threading.Event()
    guest.conn.lookupByUUIDString = lambda _: answer.wait() and guest.fail()
    with pytest.raises(JobTimeout):
        program.call(env.raw, "suspend")
    answer.set()


@pytest.mark.parametrize(
    ("state", "milliseconds", "kills"),
    [
        ("OCCUPIED", 10**9, True),
        ("OCCUPIED", 10, False),
        ("JOB", 10**9, True),
        ("OK", 10**9, False),
        (None, 0, False),
    ],
)
def test_destroy_kills_only_if_the_monitor_was_occupied_throughout(
    env, libvirt, guest, state, milliseconds, kills, monkeypatch
):
    monkeypatch.setattr("distjob.libvirt._long.hosts.MIN_HANG", 0)
    info = state and [getattr(libvirt, f"VIR_DOMAIN_CONTROL_{state}"), 0, milliseconds]
    env.raw.controlInfo = lambda: info or guest.fail("NO_SUPPORT")
    with (
        open_program("install", env.server, env.conn, wait=0.05),
        env.jobs.begin(env.vm, "modify"),
        nullcontext() if kills else pytest.raises(JobTimeout),
    ):
        env.raw.destroy()
    assert env.raw.isActive() != kills


def test_destroy_without_a_wait_spares_a_guest_whose_command_is_slow(env, libvirt):
    states = [libvirt.VIR_DOMAIN_CONTROL_OK, libvirt.VIR_DOMAIN_CONTROL_OCCUPIED]
    env.raw.controlInfo = lambda: [states.pop(), 0, 10**9]
    with (
        open_program("install", env.server, env.conn),
        env.jobs.begin(env.vm, "modify"),
        pytest.raises(JobTimeout),
    ):
        env.raw.destroy()
    assert env.raw.isActive()


def test_destroy_spares_a_long_job_whose_commands_return(env, libvirt, monkeypatch):
    def time_out_after_a_look(*_, **__):
        until(lambda: len(states) == 1)
        raise JobTimeout("another has the job")

    states = [libvirt.VIR_DOMAIN_CONTROL_JOB, libvirt.VIR_DOMAIN_CONTROL_OK]
    env.raw.controlInfo = lambda: [states.pop(), 0, 10**9]
    monkeypatch.setattr("distjob.libvirt._long.hosts.MIN_HANG", 0)
    monkeypatch.setattr("distjob.Client.begin", time_out_after_a_look)
    with open_program("install", env.server, env.conn), pytest.raises(JobTimeout):
        env.raw.destroy()
    assert env.raw.isActive()


def test_call_sends_no_query_to_an_occupied_monitor(env, libvirt, guest, orphan, program):
    guest.conn.getType = lambda: "QEMU"
    env.raw.controlInfo = lambda: [libvirt.VIR_DOMAIN_CONTROL_JOB, 0, 1]
    with pytest.raises(JobTimeout):
        program.call(env.raw, "suspend")


@pytest.mark.parametrize(
    ("kind", "resumes", "waits"),
    [
        ("migration out", True, False),
        ("migration out", False, True),
        ("maintenance", True, True),
    ],
)
def test_only_a_post_copy_recovery_passes_a_migration(env, libvirt, program, kind, resumes, waits):
    flags = libvirt.VIR_MIGRATE_POSTCOPY_RESUME * resumes
    with env.jobs.begin_async(env.vm, kind), pytest.raises(libvirt.libvirtError) as raised:
        program.call(env.raw, "migrateToURI", TARGET_URI, flags)
    assert isinstance(raised.value, JobTimeout) == waits


def test_reconciliation_keeps_that_the_next_owner_runs_the_block_again(env, guest):
    crash_in_call(env, guest, "dump", "coreDump", on_error="detach")
    guest.working = "coreDump"
    env.domains.reconcile(env.conn)
    job = env.jobs.status(env.vm).long
    assert (job.progress.done, job.labels["_continued"]) == (7, "rerun")


# -- blocks with steps of their own ---------------------------------------------------------------


def crash_in_block(env, guest, kind, phase, call, *args):
    """Leave the orphan of a block that only its type or ``phase`` keeps, and return its status."""
    jobs = Client(MemoryStore(env.server))
    dom, guest.in_call = type(env.domains)(jobs).domain(guest.raw), lambda: crash(jobs)
    with suppress(DistjobError), dom.job(kind, on_error="end") as held:
        if phase:
            held.lease.set_phase(phase)
        getattr(dom, call)(*args)
    guest.calls, guest.in_call = [], lambda: None
    return env.jobs.status(env.vm).long


@pytest.fixture(params=["maintenance:", "dump:copy", "dump:virDomainCoreDump"])
def unfinished(request, env, guest, reconciling):
    return crash_in_block(env, guest, *request.param.split(":"), "coreDump")


@pytest.fixture
def reconciliations(libvirt, monkeypatch):
    """Collect the result of each reconciliation by a call."""
    runner, results = import_module("distjob.libvirt.runner"), []
    original = runner.reconcile_vm

    async def reconcile_vm(*args):
        results.append(result := await original(*args))
        return result

    monkeypatch.setattr(runner, "reconcile_vm", reconcile_vm)
    return results


def test_timeout_leaves_an_unfinished_block_and_names_the_remedies(env, unfinished, program):
    with pytest.raises(JobTimeout, match="adopt it, or check the VM and then discard it"):
        program.call(env.raw, "suspend")
    assert env.jobs.status(env.vm).long.ticket == unfinished.ticket


@pytest.mark.parametrize("api", APIS)
def test_call_waits_until_an_unfinished_block_is_discarded(env, unfinished, reconciliations, api):
    with ThreadPoolExecutor() as pool, open_program(api, env.server, env.conn, TIMEOUT) as program:
        call = pool.submit(program.call, env.raw, "suspend")
        until(lambda: reconciliations)
        env.jobs.discard(env.vm, ticket=unfinished.ticket)
        assert call.result() == 0


def test_call_forwards_an_abort_but_leaves_the_unfinished_block(env, guest, unfinished, program):
    guest.working = "coreDump"
    env.jobs.abort(env.vm)
    for _ in range(2):
        with pytest.raises(JobTimeout, match="adopt it, or check the VM and then discard it"):
            program.call(env.raw, "suspend")
    assert (guest.calls, env.jobs.status(env.vm).long.phase) == (["abortJob"], unfinished.phase)


def test_destroy_does_not_wait_for_the_end_of_an_unfinished_block(env, unfinished, reconciliations):
    with open_program("install", env.server, env.conn):
        env.raw.destroy()
    assert (set(reconciliations), job_state(env)) == ({None}, "orphaned")


@pytest.mark.usefixtures("reconciling")
@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize(
    ("kind", "phase", "state"),
    [
        ("migration out", "", "ended"),
        ("migration out", "move", "orphaned"),
        ("maintenance", "", "orphaned"),
    ],
)
def test_post_copy_recovery_leaves_an_unfinished_block(
    env, libvirt, guest, api, kind, phase, state, monkeypatch
):
    crash_in_block(env, guest, kind, phase, "migrateToURI", TARGET_URI)
    del env.raw.migrateToURI
    monkeypatch.setattr(libvirt.libvirtmod, "virDomainMigrateToURI", lambda *_: 0)
    with open_program(api, env.server, env.conn) as program:
        program.call(env.raw, "migrateToURI", TARGET_URI, libvirt.VIR_MIGRATE_POSTCOPY_RESUME)
    assert job_state(env) == state


@pytest.mark.usefixtures("reconciling")
def test_phase_that_is_set_while_a_call_reads_the_status_keeps_the_block(
    env, reconciliations, monkeypatch
):
    statuses = import_module("distjob.protocol.status")
    build, jobs = statuses._build_statuses, Client(MemoryStore(env.server))

    def crash_and_build(state, records):
        if records[0][0].kind is statuses.VM:
            monkeypatch.setattr(statuses, "_build_statuses", build)
            held.lease.set_phase("copy")
            crash(jobs)
        return build(state, records)

    with (
        ThreadPoolExecutor() as pool,
        suppress(DistjobError),
        type(env.domains)(jobs).domain(env.raw).job("dump", on_error="end") as held,
    ):
        monkeypatch.setattr(statuses, "_build_statuses", crash_and_build)
        dom = type(env.domains)(env.jobs, wait=TIMEOUT).domain(env.raw)
        call = pool.submit(dom.setAutostart, 1)
        until(lambda: reconciliations, TIMEOUT)
        state = job_state(env)
        env.jobs.discard(env.vm)
    assert (state, call.result()) == ("orphaned", 0)


def test_reconcile_and_sync_keep_and_report_an_unfinished_block(env, me, unfinished):
    sync = import_module("distjob.libvirt._long.orphans").reconcile_host
    for [orphan] in me.do(me.domains.reconcile(env.conn)), sync(env.domains._settings, env.conn):
        assert (orphan.ended, "adopt or discard" in orphan.reason) == (False, True)
    assert env.jobs.status(env.vm).long.ticket == unfinished.ticket


def test_stopped_maintenance_block_does_not_promise_that_sync_ends_it(env, caplog):
    with pytest.raises(SystemExit), env.dom.job("maintenance", on_error="end"):
        raise SystemExit
    assert "only its next owner or 'distjob discard' ends it" in caplog.text


def test_lookup_of_an_orphans_missing_guest_is_not_reported(env, libvirt, orphan, program):
    raw = import_module("distjob.libvirt._process.native").Direct(env.raw)
    xml = raw.XMLDesc()
    raw.undefine()
    raw.destroy()
    del env.conn.lookupByUUIDString
    libvirt.registerErrorHandler(handler := Mock(), None)
    program.on_connection("defineXML", xml)
    handler.assert_not_called()
