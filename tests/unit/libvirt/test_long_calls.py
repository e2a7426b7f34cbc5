"""Test the state of libvirt's work and its job after an abort, a failure or an interruption."""

from __future__ import annotations

import asyncio
import itertools
import threading
from contextlib import nullcontext, suppress

import pytest

from distjob import (
    AsyncJobLease,
    BackendUnavailable,
    Client,
    JobEvicted,
    LeaseLost,
    NotOwner,
    OutcomeUnknown,
)
from distjob.placement import protocol as placement
from distjob.rules.optional_formats.work_labels import has_call
from support.libvirt_guest import (
    STRANDED,
    TARGET_URI,
    Stop,
    evict,
    interrupt,
    job_state,
    owning,
)
from support.wait import until

# -- abort requests and failures ------------------------------------------------------------------


@pytest.mark.parametrize("how", ["call", "block", "adopt", "lease"])
def test_abort_request_is_repeated_until_libvirt_accepts_it(env, me, dom, guest, how):
    def refuse_once():
        env.raw.abortJob = abort
        guest.fail("OPERATION_INVALID")

    abort, env.raw.abortJob, guest.in_call = env.raw.abortJob, refuse_once, guest.work
    guest.when_polled(lambda: env.jobs.abort(env.vm))
    error = JobEvicted if how == "lease" else guest.libvirt.libvirtError
    with pytest.raises(error), owning(env, me, dom, how, "dump"):
        me.do(dom.coreDump())
    assert (guest.calls, job_state(env)) == (["coreDump", "abortJob"], "ended")


@pytest.mark.parametrize(
    ("how", "after", "job"),
    [
        *((how, {}, "ended") for how in ("call", "block", "adopt", "lease")),
        *((how, {"state": STRANDED}, "detached") for how in ("call", "block", "adopt", "lease")),
        ("call", {"working": "migrateToURI"}, "detached"),
        ("call", {"connected": False}, "detached"),
        ("adopt", {"connected": False}, "detached"),
        ("release", {"connected": False}, "ended"),
    ],
)
def test_failed_migration_keeps_its_job_only_if_it_may_continue(
    env, me, dom, guest, *, how, after, job
):
    guest.in_call = lambda: vars(guest).update(after) or guest.fail()
    with (
        pytest.raises(guest.libvirt.libvirtError, match="OPERATION_FAILED"),
        owning(env, me, dom, how, "migration out"),
    ):
        me.do(dom.migrateToURI(TARGET_URI))
    assert job_state(env) == job


def test_failed_call_keeps_its_job_if_the_connection_cannot_be_checked(env, me, dom, guest):
    guest.in_call = env.conn.isAlive = guest.fail
    with pytest.raises(guest.libvirt.libvirtError):
        me.do(dom.coreDump())
    assert job_state(env) == "detached"


def test_call_that_fails_beside_another_libvirt_job_ends_its_job(env, me, dom, guest):
    guest.in_call, guest.working = guest.fail, "backupBegin"
    with pytest.raises(guest.libvirt.libvirtError):
        me.do(dom.coreDump())
    assert (guest.calls, job_state(env)) == (["coreDump"], "ended")


def test_successful_call_shows_that_an_earlier_call_is_over(env, me, dom, guest):
    with me.block(dom.job("dump")) as held:
        guest.in_call = guest.fail
        for connected in (True, False):
            env.conn.isAlive = lambda connected=connected: connected
            with pytest.raises(guest.libvirt.libvirtError):
                me.do(dom.coreDump())
            assert has_call(held.lease.labels) != connected
        guest.in_call = lambda: None
        me.do(dom.coreDump())
    assert job_state(env) == "ended"


def test_job_records_the_migration_of_two_calls_that_may_continue(env, guest):
    guest.in_call, env.conn.isAlive = guest.fail, lambda: False
    with env.dom.job("maintenance"):
        for call in (env.dom.coreDump, env.dom.migrateToURI):
            with pytest.raises(guest.libvirt.libvirtError):
                call(TARGET_URI)
    assert env.jobs.status(env.vm).long.labels["call"] == "virDomainMigrateToURI"


def test_job_records_a_call_that_may_continue_after_a_finished_migration(env, guest):
    with env.dom.job("maintenance"):
        env.dom.migrateToURI(TARGET_URI)
        guest.in_call, env.conn.isAlive = guest.fail, lambda: False
        with pytest.raises(guest.libvirt.libvirtError):
            env.dom.coreDump()
    assert env.jobs.status(env.vm).long.labels["call"] == "virDomainCoreDump"


def test_abort_request_does_not_replace_the_callers_exception(env, me, dom, guest):
    with pytest.raises(KeyError), owning(env, me, dom, "lease", "dump") as held:  # noqa: PT012
        env.jobs.abort(env.vm)
        until(lambda: held.lease.abort_requested)
        raise KeyError


# -- backups --------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["call", "block", "adopt", "lease"])
@pytest.mark.parametrize("succeeds", [True, False])
def test_job_is_held_until_the_backup_has_a_result(env, me, dom, guest, *, how, succeeds):
    seen, guest.succeeds = [], succeeds
    guest.when_polled(lambda: seen.append(env.jobs.status(env.vm).long) or guest.finish())
    failure = pytest.raises(guest.libvirt.libvirtError, match="backup failed")
    with nullcontext() if succeeds else failure, owning(env, me, dom, how, "backup"):
        me.do(dom.backupBegin())
    assert [(job.left, has_call(job.labels)) for job in seen] == [(None, True)]
    assert job_state(env) == "ended"


def test_aborted_backup_raises(env, me, dom, guest):
    guest.when_polled(lambda: env.jobs.abort(env.vm))
    with pytest.raises(guest.libvirt.libvirtError, match="aborted"):
        me.do(dom.backupBegin())
    assert (guest.working, job_state(env)) == ("", "ended")


def test_backup_keeps_its_job_after_the_connection_is_lost(env, me, dom, guest):
    guest.when_polled(lambda: setattr(guest, "connected", False))
    with pytest.raises(guest.libvirt.libvirtError):
        me.do(dom.backupBegin())
    assert job_state(env) == "detached"


@pytest.mark.parametrize(
    ("how", "error", "continues"),
    [
        ("block", KeyError, False),
        ("block", Stop, True),
        ("block", BackendUnavailable, True),
        ("release", Stop, False),
        ("release", BackendUnavailable, False),
        ("adopt", KeyError, True),
        ("adopt", Stop, True),
        ("lease", KeyError, False),
        ("lease", Stop, True),
    ],
)
def test_exception_aborts_a_backup_unless_it_detaches_the_job(
    env, me, dom, guest, *, how, error, continues
):
    with pytest.raises(error), owning(env, me, dom, how, "backup"):  # noqa: PT012
        me.do(dom.backupBegin())
        raise error("in the block")
    expected = ("backupBegin", "detached") if continues else ("", "ended")
    assert (guest.working, job_state(env)) == expected


def test_backup_continues_after_an_exception_with_on_error_detach(env, me, dom, guest):
    with pytest.raises(KeyError), me.block(dom.job("backup", on_error="detach")):  # noqa: PT012
        me.do(dom.backupBegin())
        raise KeyError
    assert (guest.working, job_state(env)) == ("backupBegin", "detached")


@pytest.mark.parametrize("error", [BackendUnavailable, OutcomeUnknown])
def test_outage_does_not_abort_the_backup_of_a_lease_that_cannot_orphan(env, me, dom, guest, error):
    with (  # noqa: PT012
        pytest.raises(error),
        me.block(me.jobs.begin_async(env.vm, "backup", on_owner_loss="release")) as lease,
        me.block(dom.job(lease)),
    ):
        me.do(dom.backupBegin())
        raise error("in the block")
    assert (guest.working, job_state(env)) == ("backupBegin", "detached")


@pytest.mark.parametrize("how", ["block", "adopt", "lease"])
def test_block_that_has_detached_its_job_leaves_the_backup_alone(env, me, dom, guest, how):
    guest.succeeds = False
    with owning(env, me, dom, how, "backup") as held:
        me.do(dom.backupBegin())
        me.do(held.lease.detach())
    assert (guest.working, job_state(env)) == ("backupBegin", "detached")


# -- interruptions --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("how", "continues"),
    [("call", False), ("release", False), ("block", True), ("lease", True)],
)
def test_interruption_aborts_a_call_unless_it_detaches_the_job(
    env, me, dom, guest, *, how, continues
):
    guest.in_call = guest.work
    with pytest.raises(Stop), owning(env, me, dom, how, "dump"):
        interrupt(me, guest, dom.coreDump)
    expected = ("coreDump", "detached") if continues else ("", "ended")
    assert (guest.working, job_state(env)) == expected


def test_interruption_aborts_the_backup_of_a_single_call(env, me, dom, guest):
    with pytest.raises(Stop):
        interrupt(me, guest, dom.backupBegin)
    assert (guest.working, job_state(env)) == ("", "ended")


def test_interruption_aborts_a_migration_that_needs_its_controller(me, dom, guest, copy):
    guest.in_call = guest.work
    with pytest.raises(Stop), me.block(dom.job("migration out")):
        interrupt(me, guest, lambda: dom.migrate3(copy.conn))
    assert guest.calls == ["migrate3", "abortJob"]


def test_interruption_does_not_leave_work_that_was_asked_to_abort(env, me, dom, guest):
    with pytest.raises(Stop), me.block(dom.job("backup")) as held:  # noqa: PT012
        me.do(dom.backupBegin())
        env.jobs.abort(env.vm)
        until(lambda: held.lease.abort_requested)
        raise Stop
    assert guest.calls == ["backupBegin", "abortJob"]


@pytest.mark.parametrize("how", ["block", "lease"])
@pytest.mark.parametrize("then", ["exit", "exception", "next call"])
def test_block_that_handles_an_interruption_aborts_only_that_call(
    env, me, dom, guest, *, how, then
):
    guest.in_call = guest.work
    with suppress(KeyError), owning(env, me, dom, how, "dump"):
        with pytest.raises(Stop):
            interrupt(me, guest, dom.coreDump)
        if then == "exception":
            raise KeyError
        if then == "next call":
            guest.in_call = lambda: guest.when_polled(guest.finish) or guest.work()
            assert me.do(dom.coreDump()) == 0
    assert (guest.calls[:2], job_state(env)) == (["coreDump", "abortJob"], "ended")


def test_abort_request_after_an_interrupted_call_also_aborts_the_next_call(env, me, dom, guest):
    guest.in_call = guest.work
    with me.block(dom.job("dump")) as held:
        with pytest.raises(Stop):
            interrupt(me, guest, dom.coreDump)
        env.jobs.abort(env.vm)
        until(lambda: held.lease.abort_requested)
        with pytest.raises(guest.libvirt.libvirtError, match="ABORTED"):
            me.do(dom.coreDump())


def test_abort_request_that_arrives_while_an_interrupted_call_ends_stays_in_force(
    env, me, dom, guest
):
    def request_and_abort():
        env.jobs.abort(env.vm)
        until(lambda: held.lease.abort_requested)
        abort()

    abort, env.raw.abortJob, guest.in_call = env.raw.abortJob, request_and_abort, guest.work
    with me.block(dom.job("dump")) as held:
        with pytest.raises(Stop):
            interrupt(me, guest, dom.coreDump)
        with pytest.raises(guest.libvirt.libvirtError, match="ABORTED"):
            me.do(dom.coreDump())


def test_exception_in_an_adoption_aborts_its_own_interrupted_call(env, guest):
    def stop(completed=0):
        if threading.current_thread() is caller and not completed:
            env.raw.jobStats = dict
            until(lambda: guest.working)
            raise Stop
        return {}

    env.jobs.begin_async(env.vm, "dump").detach()
    caller, env.raw.jobStats, guest.in_call = threading.current_thread(), stop, guest.work
    with suppress(KeyError), env.dom.adopt("dump", on_error="end"):
        with pytest.raises(Stop):
            env.dom.coreDump()
        raise KeyError
    assert (guest.calls, job_state(env)) == (["coreDump", "abortJob"], "ended")


def test_interrupted_call_is_aborted_at_once_if_its_job_cannot_be_detached(env, me, dom, guest):
    guest.in_call = guest.work
    with owning(env, me, dom, "release", "dump"):
        with pytest.raises(Stop):
            interrupt(me, guest, dom.coreDump)
        assert guest.calls == ["coreDump", "abortJob"]


def test_interrupted_call_is_aborted_if_a_request_arrives_before_the_exit(env, me, dom, guest):
    guest.in_call = guest.work
    with pytest.raises(Stop), me.block(dom.job("dump")) as held:  # noqa: PT012
        try:
            interrupt(me, guest, dom.coreDump)
        finally:
            env.jobs.abort(env.vm)
            until(lambda: held.lease.abort_requested)
    assert guest.calls == ["coreDump", "abortJob"]


def test_interruption_without_a_call_ends_a_lease_that_cannot_orphan(env):
    with (
        pytest.raises(Stop),
        env.jobs.begin_async(env.vm, "dump", on_owner_loss="release") as lease,
        env.dom.job(lease),
    ):
        raise Stop
    assert job_state(env) == "ended"


def test_aborted_migration_that_leaves_the_guest_paused_keeps_its_job(env, me, dom, guest):
    guest.in_call = guest.work
    env.raw.state = lambda: STRANDED
    with me.block(dom.job("migration out")), pytest.raises(Stop):
        interrupt(me, guest, lambda: dom.migrateToURI(TARGET_URI))
    assert (guest.working, job_state(env)) == ("", "detached")


def test_job_is_kept_if_the_check_after_a_failed_call_is_interrupted(env, guest):
    def stop():
        raise Stop

    guest.in_call, env.conn.isAlive = guest.fail, stop
    with pytest.raises(Stop):
        env.dom.coreDump()
    assert job_state(env) == "detached"


def test_interrupted_exit_of_a_block_leaves_its_backup(env, me, dom, guest):
    def blocking():
        with dom.job("backup"):
            dom.backupBegin()

    async def in_task():
        async with dom.job("backup"):
            await dom.backupBegin()

    with pytest.raises(Stop):
        interrupt(me, guest, blocking if isinstance(me.jobs, Client) else in_task)
    assert (guest.working, job_state(env)) == ("backupBegin", "detached")


def test_interrupted_call_that_succeeds_shows_that_earlier_work_is_over(env, me, dom, guest):
    guest.in_call, env.conn.isAlive = guest.fail, lambda: False
    with me.block(dom.job("dump")):
        with pytest.raises(guest.libvirt.libvirtError):
            me.do(dom.coreDump())
        guest.in_call, env.conn.isAlive = guest.work, lambda: True
        env.raw.abortJob = guest.finish  # the abort comes too late
        with pytest.raises(Stop):
            interrupt(me, guest, dom.coreDump)
    assert job_state(env) == "ended"


@pytest.mark.parametrize("me", ["asyncio"], indirect=True)
def test_cancelled_exit_leaves_the_call_of_another_task(env, me, dom, guest):
    async def owner():
        with suppress(asyncio.CancelledError):
            async with dom.job("dump"):
                call = asyncio.ensure_future(dom.coreDump())
                await asyncio.to_thread(until, lambda: guest.working)
                asyncio.current_task().cancel()
        await call

    guest.in_call = guest.work
    with pytest.raises(NotOwner, match="continues"):
        me.do(owner())
    assert (guest.working, job_state(env)) == ("coreDump", "detached")


@pytest.mark.parametrize("me", ["asyncio"], indirect=True)
def test_interrupted_adoption_completes_the_requested_abort_of_another_tasks_call(
    env, me, dom, guest
):
    async def owner():
        with suppress(Stop):
            async with dom.adopt("dump") as held:
                call = asyncio.ensure_future(dom.coreDump())
                await asyncio.to_thread(until, lambda: guest.working)
                await asyncio.to_thread(env.jobs.abort, env.vm)
                await asyncio.to_thread(until, lambda: held.lease.abort_requested)
                guest.when_polled(abort, "abortJob")
                raise Stop
        await call

    env.jobs.begin_async(env.vm, "dump", on_owner_loss="orphan").detach()
    abort, env.raw.abortJob, guest.in_call = env.raw.abortJob, lambda: None, guest.work
    with pytest.raises(guest.libvirt.libvirtError, match="ABORTED"):
        me.do(owner())


# -- outages --------------------------------------------------------------------------------------


@pytest.fixture
def outage(monkeypatch):
    """Return a function that makes one method of all async jobs fail from then on."""

    def fail(*_):
        raise BackendUnavailable("the store does not respond")

    return lambda name: monkeypatch.setattr(AsyncJobLease, name, fail)


@pytest.mark.usefixtures("guest")
def test_migration_outlasts_an_outage_while_it_reads_its_placement(env, me, dom, monkeypatch):
    def read(state, vm, read=placement.read):
        if failures:
            raise failures.pop()
        return read(state, vm)

    failures = [BackendUnavailable("no leader") for _ in range(2)]
    monkeypatch.setattr(placement, "read", read)
    me.do(dom.migrateToURI(TARGET_URI))
    assert (failures, job_state(env)) == ([], "ended")


def test_call_that_cannot_be_recorded_is_not_made(env, guest, outage):
    with env.dom.job("dump"):
        outage("set_labels")
        with pytest.raises(BackendUnavailable):
            env.dom.coreDump()
    assert guest.calls == []


@pytest.mark.parametrize("method", ["set_progress", "set_labels"])
def test_outage_during_a_call_does_not_disturb_it(env, guest, outage, method):
    guest.in_call = lambda: outage(method) or guest.work()
    guest.when_polled(guest.finish)
    with env.dom.job("dump"):
        assert env.dom.coreDump() == 0
    assert guest.calls == ["coreDump"]


def test_outage_does_not_replace_the_interruption_of_a_block(env, outage, monkeypatch):
    def detach_without_a_reply(lease):
        detach(lease)
        raise OutcomeUnknown("the store does not respond")

    detach = AsyncJobLease.detach
    monkeypatch.setattr(AsyncJobLease, "detach", detach_without_a_reply)
    outage("set_labels")
    with pytest.raises(Stop), env.dom.job("dump"):
        raise Stop
    assert job_state(env) == "detached"


# -- lost leases ----------------------------------------------------------------------------------


def test_interrupted_call_is_not_aborted_or_awaited_after_the_lease_is_lost(env, me, dom, guest):
    guest.in_call = guest.work
    with pytest.raises(LeaseLost), me.block(dom.job("dump")) as held:  # noqa: PT012
        with pytest.raises(Stop):
            interrupt(me, guest, dom.coreDump)
        evict(env, held.lease)
    assert (guest.calls, guest.is_in_call) == (["coreDump"], True)


@pytest.mark.parametrize("how", ["adopt", "lease"])
def test_adopter_stops_waiting_for_its_call_when_the_lease_is_lost(env, me, dom, guest, how):
    guest.in_call = guest.work
    with suppress(LeaseLost), owning(env, me, dom, how, "dump") as held:
        guest.when_polled(lambda: evict(env, held.lease))
        with pytest.raises(LeaseLost):
            me.do(dom.coreDump())
    assert (guest.calls, guest.is_in_call) == (["coreDump"], True)


def test_lost_backup_is_not_reported_as_failed_or_as_finished(env, me, dom, guest):
    guest.succeeds = False
    with pytest.raises(LeaseLost), me.block(dom.job("backup")) as held:  # noqa: PT012
        me.do(dom.backupBegin())
        evict(env, held.lease)


@pytest.mark.parametrize(
    ("case", "job"),
    [
        ("finished", "ended"),
        ("in a block", "orphaned"),
        ("backup", "orphaned"),
        ("connection lost", "orphaned"),
        ("adopted", "detached"),
    ],
)
def test_call_that_outlasts_its_session_ends_only_its_own_finished_orphan(
    env, me, dom, guest, *, case, job
):
    def lose_session():
        session = env.jobs.status(env.vm).long.session
        with env.server.changed:
            env.server.close_session(session)
        with me.block(me.jobs.begin("another", "modify")):  # the client notices the loss
            pass
        if case == "adopted":
            env.jobs.adopt(env.vm, "dump").detach()
        if case == "connection lost":
            guest.connected = False
            guest.fail()

    guest.in_call = lose_session
    with (
        pytest.raises(guest.libvirt.libvirtError if case == "connection lost" else LeaseLost),
        owning(env, me, dom, "block" if case == "in a block" else "call", "dump"),
    ):
        me.do(dom.backupBegin() if case == "backup" else dom.coreDump())
    assert job_state(env) == job


def test_libvirt_is_not_polled_after_the_lease_is_lost(env, guest, monkeypatch):
    async def wait(*_):
        if guest.working and not held.lease.lost:
            evict(env, held.lease)
            env.raw.jobStats = lambda: guest.calls.append("jobStats") or {}
        elif guest.working:
            guest.finish()

    guest.in_call = guest.work
    monkeypatch.setattr("distjob.libvirt.blocking.Threads.wait", wait)
    with pytest.raises(LeaseLost), env.dom.job("dump") as held:
        env.dom.coreDump()
    assert guest.calls == ["coreDump"]


@pytest.mark.parametrize(("how", "call"), [("block", "coreDump"), ("lease", "migrate3")])
def test_call_that_cannot_be_left_returns_its_result_after_the_lease_is_lost(
    env, me, dom, guest, copy, monkeypatch, *, how, call
):
    async def wait(runtime, *args):
        if held.lease.lost and next(waits):
            guest.finish()
        await original(runtime, *args)

    runtime_class, waits, results = type(dom._settings.runtime), itertools.count(), []
    original, guest.in_call = runtime_class.wait, guest.work
    monkeypatch.setattr(runtime_class, "wait", wait)
    guest.when_polled(lambda: evict(env, held.lease))
    with pytest.raises(LeaseLost), owning(env, me, dom, how, "maintenance") as held:
        results.append(me.do(getattr(dom, call)(copy.conn)))
    assert results == [0]
