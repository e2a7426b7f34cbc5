"""A worker of an earlier release stores a job and exits. The working tree then continues it."""

from __future__ import annotations

import pytest

import distjob
from compat.clients.support import OLD_WORKER
from compat.releases import (
    RELEASES,
    WITH_CLEANUPS,
    WITH_MARKERS,
    WITH_STEPS,
    WITH_WORKERS,
)
from distjob import worker
from support.wait import until
from support.workers import (
    Worker,
    do,
    ending,
    module_for,
    step,
)


def written_by(releases):
    """Repeat a test for these releases. The second tier has the oldest, which differs most."""
    oldest, *newer = releases
    cases = [oldest, *(pytest.param(each, marks=pytest.mark.third_tier) for each in newer)]
    return pytest.mark.parametrize("release", cases, ids=lambda each: each.version, indirect=True)


@written_by([release for release in RELEASES if release.version == "0.4.0"])
def test_worker_leaves_the_holds_and_the_detached_jobs_of_0_4_0_alone(settings, old):
    async def handler(_job):
        pass

    old("""
            jobs.begin_async("held", "maintenance").detach()
            jobs.begin_async("handed over", "backup").detach()
    """)
    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "later", "backup")
        with Worker("blocking", settings, {"maintenance": handler, "backup": handler}):
            assert worker.outcome(jobs, "later", ticket, wait=60).state == "done"
        assert jobs.status("held").long.on_hold
        assert [vm.vm for vm in jobs.orphans()] == ["handed over"]


@written_by(WITH_WORKERS[:1])
@pytest.mark.usefixtures("short_intervals")
def test_drain_that_0_5_0_has_begun_repeats_no_job(settings, old):
    saved, progress = [], []

    async def drain(job):
        await do(module_for(job).delegate(job, "save", dict.fromkeys("bc")))
        progress.append(job.progress)

    async def save(job):
        saved.append(job.vm)

    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "host", "maintenance")
        old(f"""{OLD_WORKER}
            handlers = dict(
                maintenance=lambda job: worker.delegate(job, "save", dict.fromkeys("abc")),
                save=lambda job: job.vm == "c" and job.wait_abort(),
            )
            stop = when(lambda: jobs.status("host").long.progress == distjob.Progress(2, 3, "jobs"))
            worker.run(jobs, handlers, stop=stop)
        """)
        with Worker("blocking", settings, {"maintenance": drain, "save": save}):
            assert ending(jobs, "host", ticket)[0] == "done"
    assert (saved, progress) == (["c"], [distjob.Progress(3, 3, "jobs")])


@written_by(WITH_MARKERS)
@pytest.mark.usefixtures("short_intervals")
def test_handler_with_phases_continues_the_job_of_an_old_release(settings, old):
    saved = []

    async def drain(job):
        assert job.phase == "move"
        await do(module_for(job).delegate(job, "save", dict.fromkeys("ab")))

    async def save(job):
        saved.append(job.vm)

    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "host", "maintenance")
        old(f"""{OLD_WORKER}
            def drain(job):
                job.set_phase("move")
                worker.delegate(job, "save", dict.fromkeys("ab"))
            handlers = dict(maintenance=drain, save=lambda job: job.vm == "b" and job.wait_abort())
            stop = when(lambda: jobs.status("host").long.progress == distjob.Progress(1, 2, "jobs"))
            worker.run(jobs, handlers, stop=stop)
        """)
        with Worker("blocking", settings, {"maintenance": drain, "save": save}):
            assert ending(jobs, "host", ticket)[0] == "done"
    assert saved == ["b"]


@written_by(WITH_STEPS)
def test_job_of_an_old_worker_keeps_its_vm_if_the_new_handler_misses_its_step(settings, old):
    def check():
        raise distjob.JobFailed("the VM is off")

    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "vm", "backup")
        old(f"""{OLD_WORKER}
            calls = []
            def handler(job):
                worker.step(job, "stop", calls.append, "stop")
                job.wait_abort()
            worker.run(jobs, dict(backup=handler), stop=when(lambda: calls))
        """)
        handlers = {"backup": lambda job: step(job, "check", check)}
        with Worker("blocking", settings, handlers, attempts=1):
            state, _, reason = ending(jobs, "vm", ticket)
    assert (state, reason.endswith("has not reached its step 'stop'")) == ("given up", True)


@written_by(WITH_CLEANUPS[:1])  # 0.8.0 has cleanups, but gives them no attempts of their own
def test_rollback_of_an_old_worker_gets_its_own_attempts_only_once(settings, old):
    tries = []

    def run_old_worker():
        """Start the rollback, and stop there."""
        old(f"""{OLD_WORKER}
            calls = []
            def handler(job):
                try:
                    worker.step(job, "change", int, "no number")
                except Exception:
                    worker.step(job, "undo", lambda: calls.append(1) or job.check(), cleanup=True)
                    raise
            class Stop:
                is_set = lambda _: bool(calls)
            worker.stop.STEP_GRACE = 0
            worker.run(jobs, dict(backup=handler), attempts=1, stop=Stop())
        """)

    async def undo(job):
        tries.append(job.accepted.attempts)
        raise ConnectionError

    async def handler(job):
        try:
            await step(job, "change", pytest.fail, "the work was repeated")
        except Exception:
            await step(job, "undo", undo, job, cleanup=True)
            raise

    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "vm", "backup")
        run_old_worker()
        with Worker("blocking", settings, {"backup": handler}, attempts=2):
            until(lambda: jobs.status("vm").long.accepted.error)
        with Worker("blocking", settings, {"backup": handler}, attempts=2):
            assert ending(jobs, "vm", ticket)[0] == "given up"
    assert tries == [1, 2]
