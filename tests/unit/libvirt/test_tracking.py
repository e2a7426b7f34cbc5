"""An async job records libvirt's work, and is kept only while that work may continue."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress

import pytest

from distjob import Client, LeaseLost, WrongHost
from distjob.rules.optional_formats.work_labels import has_call, with_own_labels
from support.libvirt_guest import (
    MIGRATED,
    RUNNING,
    STOPPED,
    Stop,
    crash_in_call,
    evict,
    job_state,
)
from support.wait import until


def detach_without_a_source(env, kind, call):
    lease = env.jobs.begin_async(env.vm, kind)
    lease.set_labels(with_own_labels({}, {"call": call}))
    lease.detach()


@pytest.mark.parametrize(("kind", "calls"), [("migration out", []), ("dump", ["create"])])
def test_start_of_a_migrated_guest_is_refused_only_behind_a_migration(env, guest, kind, calls):
    guest.state = MIGRATED
    env.configure(wait=60)
    with ThreadPoolExecutor() as pool, env.jobs.begin_async(env.vm, kind):
        starting = pool.submit(env.dom.create)
        until(lambda: env.jobs.status(env.vm).waiters)
    with nullcontext() if calls else pytest.raises(WrongHost):
        starting.result()
    assert guest.calls == calls


def test_status_shows_the_progress_of_a_long_call(env, guest):
    guest.in_call = guest.work
    guest.when_polled(guest.finish)
    with env.dom.job("dump"):
        env.dom.coreDump()
        assert env.jobs.status(env.vm).long.progress.done == 7


def test_block_with_a_failed_call_can_still_be_reconciled(env, guest):
    guest.in_call = guest.fail
    with suppress(Stop), env.dom.job("dump", on_error="end"):
        with pytest.raises(guest.libvirt.libvirtError):
            env.dom.coreDump()
        raise Stop
    assert [orphan.ended for orphan in env.domains.reconcile(env.conn)] == [True]


def test_call_that_an_adopter_has_only_watched_can_still_be_reconciled(env, guest, caplog):
    crash_in_call(env, guest, "dump", "coreDump")
    guest.working = "coreDump"
    with pytest.raises(KeyError), env.dom.adopt("dump", on_error="end"):
        raise KeyError
    assert "Domains.reconcile ends it" in caplog.text
    guest.finish()
    assert [orphan.ended for orphan in env.domains.reconcile(env.conn)] == [True]


def test_interrupted_block_leaves_no_call_to_its_next_owner_if_it_made_none(env):
    with pytest.raises(Stop), env.dom.job("dump", on_error="detach"):
        raise Stop
    assert job_state(env) == "detached"
    assert not has_call(env.jobs.status(env.vm).long.labels)


@pytest.mark.parametrize(
    ("kind", "call"), [("migration out", "migrateToURI"), ("dump", "coreDump")]
)
def test_adopter_aborts_work_unless_it_is_another_hosts_migration(env, guest, copy, kind, call):
    if kind == "dump":
        crash_in_call(env, guest, kind, call)
    else:
        detach_without_a_source(env, kind, call)
    copy.state, copy.working = RUNNING, call
    env.jobs.abort(env.vm)
    with env.jobs.adopt(env.vm, kind) as lease, env.domains.domain(copy.raw).job(lease):
        pass
    assert (copy.calls, job_state(env)) == (["abortJob"], "ended")


def test_adopter_ends_a_dump_without_a_known_source(env, guest):
    detach_without_a_source(env, "dump", "coreDump")
    guest.state = STOPPED
    with env.dom.adopt("dump"):
        pass
    assert job_state(env) == "ended"


@pytest.mark.parametrize("how", ["ended", "lost"])
def test_job_that_is_no_longer_held_is_neither_examined_nor_detached(
    env, guest, monkeypatch, caplog, how
):
    crash_in_call(env, guest, "dump", "coreDump")
    guest.working, examined = "coreDump", []
    monkeypatch.setattr("distjob.libvirt._long.tracking.state_of", examined.append)
    caplog.clear()
    with suppress(KeyError, LeaseLost), env.dom.adopt("dump") as held:
        held.lease.end() if how == "ended" else evict(env, held.lease)
        raise KeyError
    assert examined == []
    assert "is detached" not in caplog.text


def test_call_that_has_kept_its_lease_discards_nothing(env, guest, monkeypatch):
    monkeypatch.setattr(Client, "discard", lambda *_, **__: pytest.fail("a job was discarded"))
    assert (env.dom.coreDump(), job_state(env)) == (0, "ended")


def test_first_owner_leaves_a_conflict_with_another_libvirt_job_to_libvirt(env, guest):
    guest.in_call, guest.working = guest.fail, "backupBegin"
    with env.dom.job("dump"), pytest.raises(guest.libvirt.libvirtError, match="OPERATION_FAILED"):
        env.dom.coreDump()
    assert guest.calls == ["coreDump"]
