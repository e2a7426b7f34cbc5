"""A change of the guest is refused on the definition that its migration has left behind."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from distjob import WrongHost
from distjob.rules.optional_formats.work_labels import ARRIVING, PLACED, TARGET_ID
from support.libvirt_guest import MIGRATED, RUNNING, STOPPED, TARGET_URI, owning, place


@pytest.mark.parametrize("how", ["call", "block"])
def test_start_is_refused_while_another_host_has_the_claim(env, me, dom, guest, how):
    guest.state = MIGRATED
    place(env, "b")
    with owning(env, me, dom, how, "maintenance"):
        with pytest.raises(WrongHost, match="migrated to host b"):
            me.do(dom.create())
        me.do(dom.memoryStats())
        me.do(dom.setAutostart(0))
        place(env, "")
        me.do(dom.create())
    assert guest.calls == ["create"]


@pytest.mark.parametrize("how", ["call", "block"])
@pytest.mark.parametrize(("before", "is_refused"), [(RUNNING, True), (STOPPED, False)])
def test_start_is_refused_if_the_guest_has_left_during_the_wait(
    env, me, dom, guest, *, how, before, is_refused
):
    env.raw.state = lambda: before if env.jobs.status(env.vm).idle else MIGRATED
    with (
        owning(env, me, dom, how, "start"),
        pytest.raises(WrongHost) if is_refused else nullcontext(),
    ):
        me.do(dom.create())
    assert guest.calls == ([] if is_refused else ["create"])


def test_job_records_the_hosts_of_its_latest_migration_only(env, me, dom, guest, copy):
    def migrate_to(host):
        place(env, "a" + host)
        guest.when_polled(guest.finish)
        guest.work()

    with me.block(dom.job("migration out")) as held:
        for host in "bc":
            place(env, "a")
            guest.in_call = lambda host=host: migrate_to(host)
            me.do(dom.migrate3(copy.conn))
            assert (held.lease.labels[PLACED], held.lease.labels[ARRIVING]) == ("a", host)
        guest.in_call = lambda: None
        me.do(dom.migrateToURI(TARGET_URI))
        assert not held.lease.labels.keys() & {PLACED, ARRIVING, TARGET_ID}


def test_block_can_start_the_guest_that_it_has_migrated_once_no_host_claims_it(env, guest):
    with env.dom.job("maintenance"):
        env.dom.migrateToURI(TARGET_URI)
        guest.state = MIGRATED
        env.dom.suspend()
        assert env.dom.create() == 0
