"""Accepted jobs in a namespace that controllers and commands of earlier releases also use."""

from __future__ import annotations

import json
import sqlite3
import subprocess
import sys
import zlib
from contextlib import closing

import pytest

import distjob
from compat.releases import (
    RELEASES,
    WITH_CLEANUPS,
    WITH_MARKERS,
    WITH_STEPS,
    WITH_WORKERS,
    environment_for,
)
from distjob import worker
from support.wait import until
from support.workers import (
    Worker,
    do,
    ending,
    module_for,
    nothing,
    retry,
    running,
    step,
    until_aborted,
)

with_0_5_0 = pytest.mark.parametrize("version", ["0.5.0"], indirect=True)


def with_each(releases):
    """Repeat a test for these releases. The second tier has the oldest, which differs most."""
    oldest, *newer = (release.version for release in releases)
    versions = [oldest, *(pytest.param(each, marks=pytest.mark.third_tier) for each in newer)]
    return pytest.mark.parametrize("version", versions, indirect=True)


@pytest.fixture(scope="module")
def version(request):
    return getattr(request, "param", "0.4.0")


@pytest.fixture(scope="module")
def old_tree(tmp_path_factory, version):
    release = next(each for each in RELEASES if each.version == version)
    if not release.is_in_clone():
        pytest.skip("needs the git history")
    release.check_out(root := tmp_path_factory.mktemp("release"))
    return root


@pytest.fixture
def settings(quick_folder):
    return {"sqlite": {"path": str(quick_folder / "jobs.db")}, "history": True}


@pytest.fixture
def old(old_tree, settings, version):
    """Return a function that runs Python code with ``jobs``, a client of that release."""

    def run(code):
        connect = f"distjob.connect({settings | {'controller': 'old'}!r})"
        script = (
            f"import distjob\nassert distjob.__version__ == {version!r}\nwith {connect} as jobs:"
        )
        command = [sys.executable, "-P", "-c", script + code]
        subprocess.run(command, env=environment_for(old_tree), check=True)

    return run


def test_jobs_stay_accepted_when_0_4_0_changes_their_records(settings, old):
    handled = []

    async def handler(job):
        handled.append((job.vm, job.labels["pool"]))

    with distjob.connect(settings) as jobs:
        tickets = {
            vm: worker.accept(jobs, vm, "backup", labels={"pool": "cold"})
            for vm in ("queried", "adopted", "aborted", "discarded")
        }
        old(f"""
            jobs.begin("queried", "query").end()
            try:
                jobs.begin("queried", "modify", wait=0)
            except distjob.JobTimeout:
                jobs.adopt("adopted", "backup").detach()
            assert jobs.status("adopted").long.controller == "old"
            jobs.abort("aborted", ticket={tickets["aborted"]!r}, reason="a mistake")
            jobs.discard("discarded")
        """)
        with Worker("blocking", settings, {"backup": handler}):
            found = [worker.outcome(jobs, *each, wait=60) for each in tickets.items()]
    assert sorted(handled) == [("adopted", "cold"), ("queried", "cold")]
    assert [(each.state, each.by and each.by.controller) for each in found] == [
        ("done", None),
        ("done", None),
        ("aborted", "old"),
        ("aborted", "old"),
    ]
    old(f"""
            outcomes = {{each.ticket: each.outcome for each in jobs.history("queried").entries}}
            assert outcomes[{tickets["queried"]!r}] == "ended"
    """)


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


OLD_WORKER = """
            import threading, time
            from distjob import worker
            def when(condition):
                def watch():
                    while not condition():
                        time.sleep(0.02)
                    event.set()
                event = threading.Event()
                threading.Thread(target=watch, daemon=True).start()
                return event
"""


@with_0_5_0
def test_worker_of_0_5_0_runs_no_named_job(settings, old):
    with distjob.connect(settings) as jobs:
        named = worker.accept(jobs, "named", "maintenance", name="resize")
        plain = worker.accept(jobs, "plain", "maintenance")
        old(f"""{OLD_WORKER}
            stop = when(lambda: jobs.status("plain").idle)
            worker.run(jobs, dict(maintenance=lambda job: None), stop=stop)
            jobs.begin("named", "query").end()
        """)
        assert ending(jobs, "plain", plain)[0] == "done"
        assert jobs.status("named").long.accepted == distjob.Acceptance(named, name="resize")
        with Worker("blocking", settings, {"resize": nothing}):
            assert ending(jobs, "named", named)[0] == "done"


@with_0_5_0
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


@with_each(WITH_MARKERS)
def test_old_worker_runs_a_named_job_and_reads_the_outcome_of_its_delegated_one(settings, old):
    async def export(_job):
        raise distjob.JobFailed("the pool is full")

    with distjob.connect(settings) as jobs, Worker("blocking", settings, {"export": export}):
        ticket = worker.accept(jobs, "host", "maintenance", name="drain")
        old(f"""{OLD_WORKER}
            def drain(job):
                worker.delegate(job, "save", dict(guest=None), name="export")
            worker.run(jobs, dict(drain=drain), stop=when(lambda: jobs.status("host").idle))
        """)
        state, _, reason = ending(jobs, "host", ticket)
    assert state == "failed"
    assert "the pool is full" in reason


@with_each(WITH_WORKERS)
def test_steps_survive_an_adoption_by_an_old_release(settings, old):
    calls = []

    async def handler(job, then):
        await step(job, "snapshot", calls.append, "snapshot")
        await then(job)

    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "vm", "backup")
        with Worker("blocking", settings, {"backup": lambda job: handler(job, until_aborted)}):
            until(lambda: running(jobs))
        old("""
            jobs.begin("vm", "query").end()
            jobs.adopt("vm", "backup").detach()
        """)
        with Worker("blocking", settings, {"backup": lambda job: handler(job, nothing)}):
            assert ending(jobs, "vm", ticket)[0] == "done"
    assert calls == ["snapshot"]


@with_each(WITH_MARKERS)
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


@with_each(WITH_STEPS)
def test_old_worker_finishes_the_cleanup_of_a_new_one_and_repeats_no_step(settings, old):
    def copy():
        raise distjob.JobFailed("the pool is full")

    async def handler(job):
        await step(job, "snapshot", lambda: "snap-1")
        try:
            await step(job, "export", copy)
        finally:
            await step(job, "delete", until_aborted, job)

    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "vm", "backup")
        with Worker("blocking", settings, {"backup": handler}):
            until(lambda: running(jobs))
        old(f"""{OLD_WORKER}
            calls = []
            def handler(job):
                snapshot = worker.step(job, "snapshot", calls.append, "snapshot")
                try:
                    worker.step(job, "export", calls.append, "export")
                finally:
                    worker.step(job, "delete", calls.append, snapshot)
            worker.run(jobs, dict(backup=handler), stop=when(lambda: jobs.status("vm").idle))
            assert calls == ["snap-1"], calls
        """)
        assert ending(jobs, "vm", ticket) == ("failed", "JobFailed", "the pool is full")


@with_each(WITH_STEPS)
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


@with_each(WITH_CLEANUPS)
def test_old_worker_repeats_only_the_marked_cleanup_that_has_failed_in_a_new_one(settings, old):
    def thaw():
        raise distjob.JobFailed("the agent does not answer")

    async def handler(job):
        try:
            await step(job, "copy", nothing, job)
            await step(job, "thaw", thaw, cleanup=True)
        finally:
            await step(job, "delete", nothing, job, cleanup=True)

    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "vm", "backup")
        with Worker("blocking", settings, {"backup": handler}):
            assert ending(jobs, "vm", ticket)[0] == "given up"
        retry(jobs, "vm")
        old(f"""{OLD_WORKER}
            calls = []
            def handler(job):
                try:
                    worker.step(job, "copy", calls.append, "copy")
                    worker.step(job, "thaw", calls.append, "thaw", cleanup=True)
                finally:
                    worker.step(job, "delete", calls.append, "delete", cleanup=True)
            def is_over():
                return worker.outcome(jobs, "vm", {ticket!r}).state not in ("waiting", "running")
            worker.run(jobs, dict(backup=handler), stop=when(is_over))
            assert calls == ["thaw"], calls
        """)
        assert ending(jobs, "vm", ticket)[0] == "done"


@with_each(WITH_CLEANUPS[:1])  # 0.8.0 has cleanups, but gives them no attempts of their own
def test_rollback_of_an_old_worker_gets_its_own_attempts_only_once(settings, old):
    tries = []

    def run_old_worker():
        """Start the rollback or continue it, and stop there."""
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
            worker.run(jobs, dict(backup=handler), attempts=1 + {len(tries)}, stop=Stop())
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
        if len(tries) == 1:  # on a slow machine, the backoff can end before the worker stops
            run_old_worker()
        with Worker("blocking", settings, {"backup": handler}, attempts=2):
            assert ending(jobs, "vm", ticket)[0] == "given up"
    assert tries == [1, 2]


@pytest.mark.third_tier  # it checks released code, which cannot change
@with_each(WITH_MARKERS)
def test_old_release_keeps_a_new_field_only_where_the_codec_says(settings, old):
    places = {
        "holder": ["async"],
        "ticket": ["async", "ticket"],
        "record.more": ["more"],
        "holder.more": ["async", "more"],
        "ticket.more": ["async", "ticket", "more"],
        "acceptance": ["async", "more", "accepted"],
    }
    with distjob.connect(settings) as jobs:
        for vm in places:
            worker.accept(jobs, vm, "backup")
    with closing(sqlite3.connect(settings["sqlite"]["path"], isolation_level=None)) as sql:
        for vm, value in sql.execute("SELECT vm, value FROM record").fetchall():
            head, _, body = value.split(b" ", 2)
            record = place = json.loads(body)
            for key in places[vm.decode()]:
                place = place.setdefault(key, {})
            place["new_field"] = 1
            body = json.dumps(record).encode()
            changed = b"%b %08x %b" % (head, zlib.crc32(body), body)
            sql.execute("UPDATE record SET value = ? WHERE vm = ?", (changed, vm))
        old(f"""{OLD_WORKER}
            refused, handled = [], set()
            for vm in {list(places)}:
                try:
                    jobs.begin(vm, "query").end()
                except distjob.RecordError:
                    refused.append(vm)
            assert refused == ["holder", "ticket"], refused
            def handler(job):
                handled.add(job.vm)
                job.wait_abort()
            worker.run(jobs, dict(backup=handler), stop=when(lambda: len(handled) == 4))
        """)
        rows = sql.execute("SELECT vm, value FROM record").fetchall()
    dropped = {vm.decode() for vm, value in rows if b"new_field" not in value}
    assert (len(rows), dropped) == (len(places), {"ticket.more", "acceptance"})
