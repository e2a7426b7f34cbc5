"""Clients of the last release and of this one adopt each other's orphans."""

from __future__ import annotations

from contextlib import suppress

import distjob
from compat.clients.support import on_each_store
from distjob.rules.interruption import DEAD_OWNER


@on_each_store
def test_release_adopts_the_orphans_of_default_jobs(settings, old):
    with distjob.connect(settings) as jobs:
        with suppress(OSError), jobs.begin_async("failed", "backup") as job:
            job.set_phase("copy")
            raise OSError
        leases = jobs.begin_many({"closed": "backup", "closed-too": "backup"})
        for lease in leases.values():
            lease.set_phase("copy")
    old("""
        assert len(jobs.orphans()) == 3
        for orphan in jobs.orphans():
            assert jobs.try_begin(orphan.vm, "modify") is None
            job = jobs.adopt(orphan.vm, "backup", ticket=orphan.long.ticket)
            assert job.phase == "copy"
            if orphan.vm != "closed":
                job.end()
            else:
                unfinished = job
    """)
    with distjob.connect(settings) as jobs:
        assert [status.vm for status in jobs.list()] == ["closed"]
        jobs.adopt("closed", "backup").end()


@on_each_store
def test_jobs_of_the_release_are_adopted_and_outlive_their_adopter(settings, old):
    old("""
        orphan = jobs.begin_async("orphaned", "backup", on_owner_loss="orphan")
        orphan.set_phase("copy")
        detached = jobs.begin_async("detached", "backup")
        detached.set_phase("copy")
        detached.detach()
    """)
    with distjob.connect(settings) as jobs:
        adopted = [jobs.adopt(vm, "backup") for vm in ("orphaned", "detached")]
        assert [job.phase for job in adopted] == ["copy", "copy"]
    old("""
        for vm in ("orphaned", "detached"):
            jobs.adopt(vm, "backup").end()
        assert not jobs.list()
    """)


@on_each_store
def test_release_preserves_the_cause_until_it_adopts_the_job(settings, old):
    with distjob.connect(settings) as jobs:
        for vm in ("queried", "handed-over", "closed"):
            with suppress(OSError), jobs.begin_async(vm, "snapshot", on_error="detach"):
                raise OSError("the pool is full")
    old("""
        jobs.begin("queried", "query").end()
        jobs.adopt("handed-over", "snapshot").detach()
        unfinished = jobs.adopt("closed", "snapshot")
    """)
    with distjob.connect(settings) as jobs:
        causes = {vm.vm: vm.long.interruption and str(vm.long.interruption) for vm in jobs.list()}
    assert causes == {
        "queried": "OSError: the pool is full",
        "handed-over": None,
        "closed": DEAD_OWNER,
    }
