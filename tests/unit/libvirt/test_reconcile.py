"""A reconciliation changes only the orphan that it has listed, and only with evidence."""

from __future__ import annotations

from types import SimpleNamespace
from uuid import uuid4

import pytest

from distjob import BackendUnavailable, Client, JobTimeout, LeaseLost, NotOwner
from distjob.testing.memory import MemoryStore
from support.libvirt_guest import (
    RUNNING,
    STOPPED,
    TARGET_URI,
    crash_in_call,
    job_state,
    place,
)
from support.placement import corrupt


def test_job_with_an_owner_is_not_examined(env, me, guest):
    guest.working = "coreDump"
    with env.dom.job("save"), env.jobs.begin(str(uuid4()), "modify"):
        assert me.do(me.domains.reconcile(env.conn)) == []


@pytest.mark.parametrize("working", ["", "coreDump"])
def test_job_that_has_had_another_owner_since_the_listing_is_unchanged(env, me, guest, working):
    def adopt_meanwhile(_vm):
        env.jobs.adopt(env.vm, "dump").detach()
        versions.append(env.jobs.status(env.vm).version)
        return env.raw

    crash_in_call(env, guest, "dump", "coreDump")
    versions, guest.working, env.conn.lookupByUUIDString = [], working, adopt_meanwhile
    assert me.do(me.domains.reconcile(env.conn)) == []
    assert [env.jobs.status(env.vm).version] == versions


@pytest.mark.parametrize("error", [NotOwner, LeaseLost, JobTimeout, BackendUnavailable])
def test_refusal_skips_an_orphan_and_an_outage_is_raised(env, guest, monkeypatch, error):
    def discard(*_, **__):
        raise error("not now")

    crash_in_call(env, guest, "dump", "coreDump")
    monkeypatch.setattr(type(env.jobs), "discard", discard)
    if error is BackendUnavailable:
        with pytest.raises(error):
            env.domains.reconcile(env.conn)
    else:
        assert env.domains.reconcile(env.conn) == []


def test_lost_connection_is_no_evidence(env, me, guest):
    crash_in_call(env, guest, "dump", "coreDump")
    guest.connected = False
    with pytest.raises(guest.libvirt.libvirtError):
        me.do(me.domains.reconcile(env.conn))
    assert job_state(env) == "orphaned"


@pytest.mark.parametrize("placement", ["two hosts", "unreadable"])
def test_migration_is_kept_while_its_placement_allows_two_copies(env, me, guest, placement):
    crash_in_call(env, guest, "migration out", "migrateToURI", TARGET_URI)
    place(env, "ab")
    if placement == "unreadable":
        corrupt(env.jobs, env.vm)
    assert [orphan.ended for orphan in me.do(me.domains.reconcile(env.conn))] == [False]
    assert job_state(env) != "ended"


def test_source_is_asked_before_the_target(env, me, guest, copy):
    """The target's answer would be outdated if the guest moved between the two questions."""

    def move(_vm):
        guest.state, copy.state, copy.working = STOPPED, RUNNING, "migrate3"
        return env.raw

    crash_in_call(env, guest, "migration out", "migrate3", copy.conn)
    env.conn.lookupByUUIDString = move
    assert [orphan.ended for orphan in me.do(me.domains.reconcile(copy.conn, env.conn))] == [False]


def test_target_ends_a_migration_only_after_the_source_was_last_seen_idle(env, me, guest, copy):
    def is_ended(host):
        [orphan] = me.do(me.domains.reconcile(host.conn))
        return orphan.ended

    crash_in_call(env, guest, "migration out", "migrate3", copy.conn)
    guest.state, copy.state = STOPPED, RUNNING
    assert [is_ended(copy), is_ended(guest)] == [False, False]
    guest.working = "migrate3"
    assert [is_ended(guest), is_ended(copy)] == [False, False]
    guest.working = ""
    assert [is_ended(guest), is_ended(copy)] == [False, True]


@pytest.mark.parametrize(("on_error", "job"), [("end", "ended"), ("detach", "detached")])
def test_work_is_aborted_only_on_request_and_on_its_own_host(
    env, me, guest, copy, *, on_error, job
):
    crash_in_call(env, guest, "dump", "coreDump", on_error=on_error)
    copy.state, copy.working, guest.working = RUNNING, "coreDump", "coreDump"
    me.do(me.domains.reconcile(env.conn))
    assert (job_state(env), env.jobs.status(env.vm).long.progress.done) == ("detached", 7)
    env.jobs.abort(env.vm)
    me.do(me.domains.reconcile(copy.conn))
    assert guest.calls + copy.calls == []
    for _ in range(2):
        me.do(me.domains.reconcile(env.conn))
    assert (guest.calls, job_state(env)) == (["abortJob"], job)


def test_orphan_that_the_wrapper_has_not_begun_is_kept_and_its_abort_is_forwarded(env, guest):
    with Client(MemoryStore(env.server)) as jobs:
        lease = jobs.begin_async(env.vm, "migration out", on_owner_loss="orphan")
    place(env, "a")
    for working in ("", "migrate3"):
        guest.working = working
        env.domains.reconcile(env.conn)
        assert env.jobs.status(env.vm).long.ticket == lease.ticket
    env.jobs.abort(env.vm)
    for _ in range(2):
        env.domains.reconcile(env.conn)
    assert (guest.calls, job_state(env)) == (["abortJob"], "detached")


def test_orphan_of_a_call_that_cannot_be_aborted_aborts_no_unknown_job(env, guest):
    crash_in_call(env, guest, "maintenance", "create")
    guest.working, env.raw.jobStats = "migrate3", guest.fail
    env.jobs.abort(env.vm)
    env.domains.reconcile(env.conn)
    assert guest.calls == []


def test_callers_label_does_not_hide_the_work_of_an_orphan(env, guest):
    crash_in_call(env, guest, "maintenance", "coreDump", labels={"call": "mine"})
    guest.working = "coreDump"
    env.jobs.abort(env.vm)
    env.domains.reconcile(env.conn)
    assert guest.calls == ["abortJob"]


def test_abort_that_the_guard_refuses_is_not_forwarded(env, guest):
    crash_in_call(env, guest, "dump", "coreDump")
    guest.working = "coreDump"
    env.jobs.abort(env.vm)
    env.configure(guard=SimpleNamespace(admit=lambda *_: guest.fail()))
    env.domains.reconcile(env.conn)
    assert (guest.calls, job_state(env)) == ([], "detached")


@pytest.mark.parametrize(
    ("state", "error", "is_over"),
    [
        ([3, 1], "", True),  # paused by the user
        ([3, 11], "", False),  # starting up
        ([3, 12], "", False),  # the source in post-copy
        ([3, 13], "", False),  # the source after post-copy has failed
        ([1, 10], "", False),  # the target in post-copy
        ([1, 11], "", False),  # the target after post-copy has failed
        (RUNNING, "OPERATION_TIMEOUT", False),
        (RUNNING, "NO_SUPPORT", True),
        (STOPPED, "OPERATION_INVALID", True),
        (STOPPED, "NO_DOMAIN", True),
    ],
)
def test_orphan_is_kept_while_the_domain_may_be_busy(env, guest, state, error, is_over):
    crash_in_call(env, guest, "dump", "coreDump")
    guest.state = state
    if error:
        env.raw.jobInfo = lambda: guest.fail(error)
    assert [orphan.ended for orphan in env.domains.reconcile(env.conn)] == [is_over]


@pytest.mark.parametrize(
    ("method", "answer"),
    [
        ("getHostname", "another"),
        ("getType", "LXC"),
        ("getURI", "test:///session"),
        ("getCapabilities", "<capabilities><host><uuid>1</uuid></host></capabilities>"),
    ],
)
def test_daemon_that_differs_in_one_property_is_not_the_source(env, guest, copy, method, answer):
    crash_in_call(env, guest, "dump", "coreDump")
    copy.conn.getURI = env.conn.getURI
    setattr(copy.conn, method, lambda: answer)
    assert [orphan.ended for orphan in env.domains.reconcile(copy.conn)] == [False]
