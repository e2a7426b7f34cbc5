"""The next owner of a job follows the work of the earlier owner, and repeats only what failed."""

from __future__ import annotations

import itertools
from contextlib import nullcontext, suppress
from unittest.mock import Mock

import pytest

from distjob import BadRequest, JobEvicted, JobTimeout, LeaseLost, OutcomeUnknown, WrongHost
from distjob.rules.optional_formats.work_labels import CALL_ID, own_labels, with_own_labels
from support.libvirt_guest import (
    GONE,
    MIGRATED,
    RUNNING,
    SAVED,
    STOPPED,
    STRANDED,
    TARGET_URI,
    Stop,
    crash_in_call,
    evict,
    interrupt,
    job_state,
    owning,
    place,
)
from support.placement import corrupt
from support.wait import until

KIND = "migration out"


@pytest.fixture
def migration(env, guest):
    """Leave the orphan of a peer-to-peer migration from host a, which libvirt continues."""
    place(env, "a")
    crash_in_call(env, guest, KIND, "migrateToURI", TARGET_URI)
    guest.working = "migrateToURI"
    place(env, "")


@pytest.mark.parametrize("how", ["adopt", "lease"])
@pytest.mark.parametrize(("result", "calls"), [(MIGRATED, []), (RUNNING, ["migrateToURI"])])
def test_running_migration_is_followed_and_repeated_only_if_it_fails(
    env, me, dom, guest, migration, *, how, result, calls
):
    guest.when_polled(lambda: guest.finish(result))
    with owning(env, me, dom, how, KIND):
        assert me.do(dom.migrateToURI(TARGET_URI)) == 0
        assert (guest.working, guest.calls) == ("", calls)
    assert job_state(env) == "ended"


def test_migration_to_another_target_is_not_taken_for_the_earlier_one(
    env, me, dom, guest, migration
):
    guest.finish(MIGRATED)
    place(env, "b")
    with me.block(dom.adopt(KIND)), pytest.raises(WrongHost):
        me.do(dom.migrateToURI("test:///third"))


def test_migration_that_has_left_the_guest_paused_is_not_repeated(env, me, dom, guest, migration):
    guest.finish(STRANDED)
    with pytest.raises(guest.libvirt.libvirtError, match="paused"), me.block(dom.adopt(KIND)):
        me.do(dom.migrateToURI(TARGET_URI))
    assert (guest.calls, job_state(env)) == ([], "detached")


def test_guest_that_has_vanished_has_arrived_only_with_a_claim(env, me, dom, guest, migration):
    guest.finish(GONE)
    with me.block(me.jobs.adopt(env.vm, KIND)) as lease:
        with pytest.raises(WrongHost, match="may have arrived"), me.block(dom.job(lease)):
            me.do(dom.migrateToURI(TARGET_URI))
        place(env, "b")
        with me.block(dom.job(lease)):
            assert me.do(dom.migrateToURI(TARGET_URI)) == 0
    assert guest.calls == []


@pytest.mark.parametrize(
    ("adopter", "source", "target", "is_repeated"),
    [
        ("source", MIGRATED, RUNNING, False),
        ("source", STOPPED, RUNNING, False),
        ("source", STOPPED, STOPPED, True),
        ("source", RUNNING, RUNNING, True),
        ("target", MIGRATED, RUNNING, False),
    ],
)
def test_migration_over_two_connections_is_done_if_only_the_target_runs_the_guest(
    env, me, guest, copy, *, adopter, source, target, is_repeated
):
    crash_in_call(env, guest, KIND, "migrate3", copy.conn)
    guest.state, copy.state = source, target
    dom = me.domains.domain(guest.raw if adopter == "source" else copy.raw)
    with me.block(dom.adopt(KIND)):
        result = me.do(dom.migrate3(copy.conn))
    assert guest.calls + copy.calls == ["migrate3"] * is_repeated
    assert is_repeated or result.raw is copy.raw
    assert job_state(env) == "ended"


@pytest.mark.parametrize("release", ["current", "0.4.0"])
@pytest.mark.parametrize(
    ("earlier", "call", "state", "is_made"),
    [
        ("managedSave", "managedSave", SAVED, False),
        ("managedSave", "managedSave", STOPPED, True),
        ("coreDump", "managedSave", SAVED, True),
        ("coreDump", "coreDump", SAVED, True),
    ],
)
def test_only_the_first_call_is_skipped_and_only_if_it_has_saved_the_guest(
    env, guest, *, release, earlier, call, state, is_made
):
    crash_in_call(env, guest, "maintenance", earlier)
    guest.state = state
    with env.dom.adopt("maintenance") as held:
        if release == "0.4.0":
            labels = held.lease.labels
            held.lease.set_labels({key: labels[key] for key in labels.keys() - {CALL_ID}})
        for _ in range(2):
            getattr(env.dom, call)()
    assert guest.calls == [call] * (1 + is_made)


def test_running_backup_is_not_begun_again_and_its_failure_is_reported(env, me, dom, guest):
    crash_in_call(env, guest, "backup", "backupBegin")
    with (  # noqa: PT012
        pytest.raises(guest.libvirt.libvirtError, match="backup failed"),
        owning(env, me, dom, "lease", "backup"),
    ):
        assert me.do(dom.backupBegin()) == 0
        guest.succeeds = False
        guest.finish()
    assert (guest.calls, job_state(env)) == ([], "ended")


@pytest.mark.parametrize(("earlier", "working"), [("backupBegin", ""), ("coreDump", "coreDump")])
def test_backup_is_begun_unless_the_earlier_owners_backup_runs(env, guest, earlier, working):
    crash_in_call(env, guest, "maintenance", earlier)
    guest.working = working
    guest.when_polled(guest.finish)
    with env.jobs.adopt(env.vm, "maintenance") as lease, env.dom.job(lease):
        env.dom.backupBegin()
        guest.finish()
    assert guest.calls == ["backupBegin"]


@pytest.mark.parametrize(
    "case", ["done", "failed", "older", "other job", "other arguments", "other error", "read"]
)
def test_refused_backup_is_done_only_with_its_target_and_new_statistics(env, me, dom, guest, case):
    guest.working = "backupBegin"
    guest.finish()
    crash_in_call(env, guest, "backup", "backupBegin", "first")
    guest.working = {"older": "", "other job": "coreDump"}.get(case, guest.working)
    guest.succeeds = case != "failed"
    guest.finish()
    guest.succeeds, guest.completed = True, {} if case == "read" else guest.completed
    text = "no disk named 'a'" if case == "other error" else "store 'f' for backup of 'a' exists"
    guest.in_call = Mock(side_effect=guest.libvirt.libvirtError(text))
    error = guest.libvirt.libvirtError if case == "failed" else OutcomeUnknown
    adoption = me.block(dom.adopt("backup", on_error="end"))
    with nullcontext() if case == "done" else pytest.raises(error), adoption:
        assert me.do(dom.backupBegin("second" if case == "other arguments" else "first")) == 0
    assert job_state(env) == ("ended" if case in ("done", "failed") else "detached")


@pytest.mark.parametrize("working", ["", "coreDump"], ids=["older", "other job"])
def test_exit_does_not_take_other_statistics_for_those_of_the_backup(env, guest, working):
    guest.working = "backupBegin"
    guest.finish()
    crash_in_call(env, guest, "backup", "backupBegin")
    guest.working = working
    guest.finish()
    with pytest.raises(OutcomeUnknown), env.dom.adopt("backup"):
        pass


@pytest.mark.parametrize("how", ["adopt", "lease"])
@pytest.mark.parametrize(("state", "error"), [([5, 0], OutcomeUnknown), (STOPPED, None)])
def test_refused_repetition_is_a_failure_only_with_evidence(
    env, me, dom, guest, migration, *, how, state, error
):
    guest.finish(state)
    guest.in_call = guest.fail
    for _ in range(2 if error else 1):
        with pytest.raises(error or guest.libvirt.libvirtError), owning(env, me, dom, how, KIND):
            me.do(dom.migrateToURI(TARGET_URI))
        assert job_state(env) == ("detached" if error else "ended")


def test_job_of_a_guest_that_may_have_arrived_is_kept(env, me, dom, guest, migration):
    guest.finish(GONE)
    with pytest.raises(WrongHost), owning(env, me, dom, "lease", KIND):
        me.do(dom.migrateToURI(TARGET_URI))
    assert job_state(env) == "detached"


@pytest.mark.parametrize(("call", "state"), [("managedSave", SAVED), ("create", RUNNING)])
def test_state_from_before_the_call_is_no_evidence(env, guest, call, state):
    guest.state = state
    crash_in_call(env, guest, "maintenance", call)
    with env.dom.adopt("maintenance"):
        getattr(env.dom, call)()
    assert guest.calls == [call]


def test_only_the_first_migration_of_a_block_is_resumed(env, guest, migration):
    guest.finish(MIGRATED)
    with env.dom.adopt(KIND):
        for calls in ([], ["migrateToURI"]):
            env.dom.migrateToURI(TARGET_URI)
            assert guest.calls == calls


def test_job_that_was_asked_to_abort_can_still_start_the_guest(env, guest):
    crash_in_call(env, guest, "maintenance", "coreDump")
    env.jobs.abort(env.vm)
    with env.dom.adopt("maintenance"):
        assert env.dom.create() == 0


@pytest.mark.parametrize(("target", "calls"), [("b", []), ("c", ["migrateToURI"])])
def test_migration_of_0_4_0_is_recognized_by_its_target(env, guest, copy, target, calls):
    crash_in_call(env, guest, KIND, "migrateToURI", "test:///?socket=b")
    copy.state, dom = RUNNING, env.domains.domain(copy.raw)
    with dom.adopt(KIND) as held:
        labels = held.lease.labels
        held.lease.set_labels({key: labels[key] for key in labels.keys() - {CALL_ID}})
        dom.migrateToURI(f"test:///?socket={target}")
    assert copy.calls == calls


def test_migration_of_0_4_0_is_recognized_on_the_source_under_another_name(env, guest, migration):
    guest.finish(MIGRATED)
    with env.dom.adopt(KIND) as held:
        own = own_labels(held.lease.labels) | {"target": "name-in-the-placement"}
        del own[CALL_ID]
        held.lease.set_labels(with_own_labels(held.lease.labels, own))
        assert env.dom.migrateToURI(TARGET_URI) == 0
    assert guest.calls == []


@pytest.mark.parametrize(("on_error", "saves"), [(None, 1), ("end", 2)])
def test_save_that_had_returned_is_repeated_only_with_on_error_end(env, guest, on_error, saves):
    with env.dom.job("save", on_error=on_error) as held:
        env.dom.managedSave()
        held.lease.detach()
    guest.state = SAVED
    with env.dom.adopt("save"):
        env.dom.managedSave()
    assert guest.calls == ["managedSave"] * saves


@pytest.mark.parametrize("on_error", ["end", "detach"])
@pytest.mark.parametrize("first", ["coreDump", "managedSave"])
def test_refusal_is_unknown_only_until_a_rerun_has_caught_up(env, guest, on_error, first):
    with env.dom.job("maintenance", on_error=on_error) as held:
        env.dom.managedSave()
        held.lease.detach()
    guest.state = SAVED
    with env.jobs.adopt(env.vm, "maintenance") as lease:
        with env.dom.job(lease):
            getattr(env.dom, first)()
        guest.in_call = guest.fail
        with env.dom.job(lease):
            for _ in range(2):
                with pytest.raises(guest.libvirt.libvirtError) as caught:
                    env.dom.create()
                is_unknown = isinstance(caught.value, OutcomeUnknown)
                assert is_unknown == ((on_error, first) == ("detach", "coreDump"))


def test_guest_that_is_being_started_does_not_count_as_saved(env, guest):
    crash_in_call(env, guest, "save", "managedSave")
    guest.state, guest.working = SAVED, "create"
    with (
        env.jobs.adopt(env.vm, "save") as lease,
        env.dom.job(lease, wait=0),
        pytest.raises(JobTimeout, match="begun without distjob"),
    ):
        env.dom.managedSave()


def test_adopter_on_the_target_records_that_the_migration_is_over(env, copy, migration):
    copy.state, dom = RUNNING, env.domains.domain(copy.raw)
    with dom.adopt(KIND) as held:
        assert dom.migrateToURI(TARGET_URI) == 0
        assert "call" not in held.lease.labels


def test_guest_that_another_host_lacks_is_not_said_to_have_left_the_source(env, copy, migration):
    dom = env.domains.domain(copy.raw)
    place(env, "a")
    with (
        pytest.raises(copy.libvirt.libvirtError, match="NO_DOMAIN"),
        env.jobs.adopt(env.vm, KIND) as lease,
        dom.job(lease),
    ):
        dom.migrateToURI(TARGET_URI)
    assert job_state(env) == "detached"


def test_failed_call_on_another_host_keeps_the_job_of_the_earlier_call(env, copy, migration):
    copy.state, copy.in_call, dom = STOPPED, copy.fail, env.domains.domain(copy.raw)
    place(env, "a")
    with pytest.raises(copy.libvirt.libvirtError), dom.adopt(KIND):
        dom.migrateToURI(TARGET_URI)
    assert job_state(env) == "detached"
    copy.state = RUNNING
    place(env, "b")
    assert [orphan.ended for orphan in env.domains.reconcile(copy.conn)] == [False]


def test_adoption_ends_its_job_once_its_failed_migration_is_resolved(env, me, dom, guest):
    guest.in_call = lambda: guest.finish(STRANDED) or guest.fail()
    with owning(env, me, dom, "adopt", KIND):
        with pytest.raises(guest.libvirt.libvirtError):
            me.do(dom.migrateToURI(TARGET_URI))
        guest.state = RUNNING
    assert job_state(env) == "ended"


def test_start_is_not_made_beside_a_migration_that_only_the_source_can_abort(env, copy, guest):
    crash_in_call(env, guest, "maintenance", "migrateToURI", TARGET_URI)
    copy.state, copy.working, dom = RUNNING, "migrateToURI", env.domains.domain(copy.raw)
    env.jobs.abort(env.vm)
    with (
        pytest.raises(guest.libvirt.libvirtError, match="asked to stop"),
        env.jobs.adopt(env.vm, "maintenance") as lease,
        dom.job(lease),
    ):
        dom.create()
    assert copy.calls == []


def test_call_that_the_job_does_not_cover_is_refused_before_any_wait(env, guest, migration):
    guest.when_polled(guest.finish)
    with env.jobs.adopt(env.vm, KIND) as lease, env.dom.job(lease):
        with pytest.raises(BadRequest, match="needs an async dump job"):
            env.dom.coreDump()
        with pytest.raises(BadRequest, match="cannot take limits="):
            env.dom.migrateToURI(TARGET_URI, limits={"host/out": 1})
        assert guest.working


@pytest.mark.parametrize("moment", ["before the call", "during the wait"])
def test_lost_lease_is_not_hidden_by_the_earlier_result(env, me, dom, guest, migration, *, moment):
    def lose():
        evict(env, held.lease)
        guest.finish(STRANDED)

    with pytest.raises(LeaseLost), owning(env, me, dom, "lease", KIND) as held:  # noqa: PT012
        lose() if moment == "before the call" else guest.when_polled(lose)
        me.do(dom.migrateToURI(TARGET_URI))


def test_followed_migration_is_aborted_on_request_and_not_repeated(env, me, dom, guest, migration):
    env.jobs.abort(env.vm)
    with pytest.raises(JobEvicted), owning(env, me, dom, "lease", KIND):
        me.do(dom.migrateToURI(TARGET_URI))
    assert (guest.calls, job_state(env)) == (["abortJob"], "ended")


def test_abort_on_the_target_ends_the_wait_and_keeps_the_job(env, me, guest, copy, migration):
    copy.state, copy.working, dom = RUNNING, "migrateToURI", me.domains.domain(copy.raw)
    env.jobs.abort(env.vm)
    with (
        pytest.raises(guest.libvirt.libvirtError, match="asked to stop"),
        owning(env, me, dom, "lease", KIND),
    ):
        me.do(dom.migrateToURI(TARGET_URI))
    assert (copy.calls, job_state(env)) == ([], "detached")


@pytest.mark.parametrize("is_handled", [True, False])
def test_interrupted_wait_aborts_the_migration_only_if_the_block_goes_on(
    env, me, dom, guest, migration, *, is_handled
):
    with suppress(Stop), owning(env, me, dom, "lease", KIND), suppress(*[Stop] * is_handled):
        interrupt(me, guest, lambda: dom.migrateToURI(TARGET_URI))
    expected = (["abortJob"], "ended") if is_handled else ([], "detached")
    assert (guest.calls, job_state(env)) == expected


@pytest.mark.parametrize("how", ["adopt", "lease"])
@pytest.mark.parametrize("state", [[3, 13], [1, 11]], ids=["source", "target"])
@pytest.mark.parametrize("repeats", [True, False])
def test_interrupted_postcopy_ends_the_wait_and_keeps_the_job(
    env, me, dom, guest, migration, *, how, state, repeats
):
    guest.state, env.raw.abortJob = state, guest.fail
    with (
        pytest.raises(guest.libvirt.libvirtError, match="POSTCOPY_RESUME"),
        owning(env, me, dom, how, KIND),
    ):
        assert not repeats or me.do(dom.migrateToURI(TARGET_URI))
    assert "migrateToURI" not in guest.calls
    assert job_state(env) == "detached"


def test_failed_postcopy_is_followed_while_qemu_transfers(env, me, dom, guest, migration):
    guest.state, sent = [3, 13], itertools.count()
    env.raw.jobStats = lambda: {"type": 2, "data_processed": next(sent)}
    guest.when_polled(lambda: guest.finish(MIGRATED), "jobInfo")
    with owning(env, me, dom, "lease", KIND):
        assert me.do(dom.migrateToURI(TARGET_URI)) == 0


# -- a libvirt job that was begun without distjob -------------------------------------------------


@pytest.mark.parametrize("has_earlier_call", [True, False])
def test_other_libvirt_job_makes_the_call_time_out(env, me, dom, guest, *, has_earlier_call):
    if has_earlier_call:
        crash_in_call(env, guest, "dump", "coreDump")
    else:
        env.jobs.begin_async(env.vm, "dump").detach()
    guest.working = "backupBegin" if has_earlier_call else "coreDump"
    guest.when_polled(guest.finish)
    with (
        pytest.raises(JobTimeout, match="begun without distjob"),
        me.block(me.jobs.adopt(env.vm, "dump", on_error="end")) as lease,
        me.block(dom.job(lease, wait=0)),
    ):
        me.do(dom.coreDump())
    assert (guest.calls, job_state(env)) == ([], "ended")


@pytest.mark.parametrize(("kind", "call"), [("start", "create"), ("dump", "coreDump")])
def test_call_after_the_earlier_owners_work_is_made_without_a_timeout(env, guest, kind, call):
    crash_in_call(env, guest, kind, call)
    guest.working = call
    guest.when_polled(guest.finish)
    with env.jobs.adopt(env.vm, kind) as lease, env.dom.job(lease, wait=0):
        getattr(env.dom, call)()
    assert (guest.working, guest.calls) == ("", [call])


@pytest.mark.parametrize("call", ["backupBegin", "migrateToURI"])
def test_work_that_outlasts_the_owners_call_is_not_taken_for_another_job(env, guest, call):
    def begin():
        guest.working = call
        if call == "migrateToURI":
            guest.fail()

    guest.in_call = begin
    with env.jobs.begin_async(env.vm, "maintenance") as lease, env.dom.job(lease, wait=0):
        with suppress(guest.libvirt.libvirtError):
            getattr(env.dom, call)(TARGET_URI)
        guest.in_call = guest.finish
        env.dom.coreDump()
    assert guest.calls == [call, "coreDump"]


def test_adopter_does_not_follow_another_libvirt_job(env, guest):
    crash_in_call(env, guest, "dump", "coreDump")
    env.configure(wait=0)
    with pytest.raises(JobTimeout, match="begun without distjob"), env.dom.adopt("dump"):  # noqa: PT012
        guest.working = "backupBegin"
        env.dom.coreDump()
    assert guest.calls == []


def test_short_call_does_not_wait_for_the_earlier_owners_work(env, guest, migration):
    with env.dom.adopt(KIND):
        env.dom.suspend()
        guest.finish()


def test_call_is_made_after_another_libvirt_job_has_ended(env, me, dom, guest):
    guest.working = "backupBegin"
    guest.when_polled(guest.finish, "jobInfo")
    with owning(env, me, dom, "lease", "dump"):
        me.do(dom.coreDump())
        assert (guest.working, guest.calls) == ("", ["coreDump"])


@pytest.mark.parametrize("error", [LeaseLost, JobEvicted])
def test_loss_or_abort_ends_the_wait_for_another_libvirt_job(env, me, dom, guest, error):
    def end_the_wait():
        evict(env, held.lease) if error is LeaseLost else env.jobs.abort(env.vm)
        until(lambda: held.lease.lost or held.lease.abort_requested)
        guest.when_polled(guest.finish, "jobInfo")

    guest.working = "backupBegin"
    guest.when_polled(end_the_wait, "jobInfo")
    with pytest.raises(error), owning(env, me, dom, "lease", "dump") as held:
        me.do(dom.coreDump())
    assert (guest.working, guest.calls) == ("backupBegin", [])


# -- blocks without a long call -------------------------------------------------------------------


@pytest.mark.parametrize("how", ["adopt", "lease"])
def test_exit_waits_for_the_earlier_owners_work(env, me, dom, guest, migration, *, how):
    with owning(env, me, dom, how, KIND):
        guest.when_polled(lambda: guest.finish(MIGRATED))
    assert (guest.working, guest.calls, job_state(env)) == ("", [], "ended")


def test_adoption_forwards_an_abort_request_during_its_block(env, me, dom, guest, migration):
    with me.block(dom.adopt(KIND)):
        env.jobs.abort(env.vm)
        until(lambda: guest.calls == ["abortJob"])


def test_adoption_reports_the_failure_of_the_earlier_owners_backup(env, me, dom, guest):
    crash_in_call(env, guest, "backup", "backupBegin")
    guest.succeeds = False
    with pytest.raises(guest.libvirt.libvirtError, match="failed"), me.block(dom.adopt("backup")):
        guest.finish()


@pytest.mark.parametrize("kind", [KIND, "dump"])
@pytest.mark.parametrize(("state", "job"), [(STOPPED, "detached"), (RUNNING, "ended")])
def test_adopter_on_another_host_ends_the_job_only_if_it_has_the_guest(
    env, me, guest, copy, *, kind, state, job
):
    crash_in_call(env, guest, kind, "coreDump" if kind == "dump" else "migrateToURI")
    copy.state = state
    with me.block(me.domains.domain(copy.raw).adopt(kind)):
        pass
    assert job_state(env) == job


def test_block_of_a_lease_raises_if_the_work_may_continue(env, me, dom, guest, migration):
    guest.finish(STRANDED)
    with (
        pytest.raises(guest.libvirt.libvirtError, match="may still be working"),
        owning(env, me, dom, "lease", KIND),
    ):
        pass
    assert job_state(env) == "detached"


@pytest.mark.parametrize(("working", "job"), [("coreDump", "detached"), ("", "ended")])
def test_exception_keeps_a_handed_over_job_only_while_libvirt_works(
    env, me, dom, guest, *, working, job
):
    guest.working = working
    with env.dom.job("dump", on_error="end") as held:
        held.lease.detach()
    with pytest.raises(KeyError), me.block(dom.adopt("dump", on_error="end")):
        raise KeyError
    guest.finish()
    env.domains.reconcile(env.conn)
    assert (guest.calls, job_state(env)) == ([], job)


@pytest.mark.parametrize("how", ["adopt", "lease"])
@pytest.mark.parametrize("placement", ["two hosts", "unreadable"])
def test_job_is_kept_while_its_placement_allows_two_copies(
    env, me, dom, guest, migration, *, how, placement
):
    guest.finish(MIGRATED)
    place(env, "ab")
    if placement == "unreadable":
        corrupt(env.jobs, env.vm)
    with pytest.raises(KeyError), owning(env, me, dom, how, KIND):
        raise KeyError
    assert job_state(env) == "detached"


@pytest.mark.parametrize("how", ["adopt", "lease"])
def test_interrupted_adopter_leaves_the_recorded_call_to_the_next_one(env, me, dom, guest, how):
    crash_in_call(env, guest, "save", "managedSave")
    guest.state = SAVED
    with pytest.raises(Stop), owning(env, me, dom, how, "save"):
        raise Stop
    with env.dom.adopt("save"):
        env.dom.managedSave()
    assert guest.calls == []


@pytest.mark.parametrize("how", ["adopt", "lease"])
def test_connection_that_is_lost_in_the_block_keeps_the_job(env, me, dom, guest, migration, *, how):
    guest.finish()
    with pytest.raises(KeyError), owning(env, me, dom, how, KIND):  # noqa: PT012
        guest.connected = False
        raise KeyError
    assert job_state(env) == "detached"


def test_block_of_a_lease_is_not_entered_without_a_connection(env, me, dom, guest):
    guest.connected = False
    with pytest.raises(guest.libvirt.libvirtError), owning(env, me, dom, "lease", "dump"):
        pytest.fail("the block was entered")


def test_exit_on_the_target_waits_for_the_migration(env, me, copy, migration):
    copy.state, copy.working = RUNNING, "migrateToURI"
    with me.block(me.domains.domain(copy.raw).adopt(KIND)):
        copy.when_polled(copy.finish)
    assert (copy.working, job_state(env)) == ("", "ended")


@pytest.mark.parametrize(("has_call", "job"), [(True, "detached"), (False, "ended")])
def test_migration_without_a_known_source_is_kept_only_with_a_call(env, guest, *, has_call, job):
    labels = with_own_labels({}, {"call": "virsh"} if has_call else {})
    lease = env.jobs.begin_async(env.vm, KIND)
    lease.set_labels(labels)
    lease.detach()
    guest.state = STOPPED
    with env.dom.adopt(KIND):
        pass
    assert job_state(env) == job


def test_block_of_a_lease_records_that_the_earlier_call_is_over(env, guest):
    crash_in_call(env, guest, "dump", "coreDump")
    with env.jobs.adopt(env.vm, "dump") as lease:
        with env.dom.job(lease):
            pass
        assert "call" not in lease.labels


# -- the polls during the block of an adoption ----------------------------------------------------


@pytest.fixture
def polling(dom, monkeypatch):
    """Return a list that gets "returned" or "raised" when the background polls end."""

    def spawn(runtime, work):
        async def recorded():
            outcome = "raised"
            try:
                await work()
                outcome = "returned"
            finally:
                outcomes.append(outcome)

        return original(runtime, recorded)

    runtime_class, outcomes = type(dom._settings.runtime), []
    original = runtime_class.spawn
    monkeypatch.setattr(runtime_class, "spawn", spawn)
    return outcomes


@pytest.mark.parametrize("event", ["end of the work", "long call", "lost connection"])
def test_adoption_stops_polling_when_it_has_nothing_to_follow(
    env, me, dom, guest, polling, *, event
):
    crash_in_call(env, guest, "backup", "backupBegin")
    with me.block(dom.adopt("backup")):
        if event == "end of the work":
            guest.finish()
        elif event == "long call":
            me.do(dom.backupBegin())
        else:
            guest.connected = False
        until(lambda: polling)
        guest.connected = True
        guest.finish()
    assert polling == ["returned"]


def test_adoption_keeps_its_job_until_its_polls_have_ended(env, me, dom, guest, monkeypatch):
    def spawn_late(runtime, work):
        async def recorded():
            await work()
            seen.append(held.lease.ended)

        return lambda: original(runtime, recorded)()  # noqa: PLW0108

    runtime_class, seen = type(dom._settings.runtime), []
    original = runtime_class.spawn
    monkeypatch.setattr(runtime_class, "spawn", spawn_late)
    with owning(env, me, dom, "adopt", "dump") as held:
        pass
    assert seen == [False]


def test_work_that_ends_between_two_polls_is_not_aborted(
    env, me, dom, guest, *, migration, polling, monkeypatch
):
    async def wait(*args):
        await original(*args)
        if aborts:
            guest.finish()

    runtime_class, aborts = type(dom._settings.runtime), []
    original, env.raw.abortJob = runtime_class.wait, lambda: aborts.append(guest.working)
    monkeypatch.setattr(runtime_class, "wait", wait)
    with me.block(dom.adopt(KIND)):
        env.jobs.abort(env.vm)
        until(lambda: polling)
    assert aborts == ["migrateToURI"]
