"""Accepted jobs in a namespace that controllers and commands of the last release also use."""

from __future__ import annotations

import json
import sqlite3
import zlib
from collections import defaultdict
from contextlib import closing
from textwrap import dedent

import pytest

import distjob
from compat.clients.support import OLD_WORKER, on_each_store
from distjob import worker
from support.wait import until
from support.workers import (
    Worker,
    do,
    ending,
    nothing,
    retry,
    running,
    step,
    until_aborted,
)

pytestmark = pytest.mark.usefixtures("short_intervals")


@on_each_store
def test_releases_finish_and_read_each_others_jobs_without_the_history(settings, old):
    settings["history"] = False
    with distjob.connect(settings) as jobs:
        ticket = worker.accept(jobs, "new", "backup", key="k")
        old(f"""{OLD_WORKER}
            stop = when(lambda: jobs.status("new").idle)
            worker.run(jobs, dict(backup=lambda job: None), stop=stop)
            assert worker.outcome(jobs, "new", {ticket!r}).state == "done"
            assert worker.accept(jobs, "new", "backup", key="k") == {ticket!r}
            assert worker.accept(jobs, "old", "backup", key="k") == {ticket!r}
        """)
        assert ending(jobs, "new", ticket)[0] == "done"
        with Worker("blocking", settings, {"backup": nothing}):
            assert ending(jobs, "old", ticket)[0] == "done"
        old(f"""
            from distjob import worker
            assert worker.outcome(jobs, "old", {ticket!r}).state == "done"
            assert worker.accept(jobs, "old", "backup", key="k") == {ticket!r}
        """)
        assert jobs.list() == []


@on_each_store
def test_jobs_stay_accepted_when_the_release_changes_their_records(settings, old):
    handled = []

    async def handler(job):
        handled.append((job.vm, job.labels["pool"]))

    with distjob.connect(settings) as jobs:
        tickets = {
            vm: worker.accept(jobs, vm, "backup", labels={"pool": "cold"})
            for vm in ("queried", "adopted", "aborted", "discarded")
        }
        old(f"""
            assert not jobs.status("queried").long.adopted and not jobs.orphans()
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


@on_each_store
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


@on_each_store
def test_steps_survive_an_adoption_by_the_release(settings, old):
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


@on_each_store
def test_old_worker_finishes_the_cleanup_of_a_new_one_and_repeats_no_step(
    settings, old, monkeypatch
):
    monkeypatch.setattr("distjob.worker.stop.STEP_GRACE", 0.0)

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


@on_each_store
def test_old_worker_repeats_only_the_marked_cleanup_that_has_failed_in_a_new_one(settings, old):
    def thaw():
        raise distjob.JobFailed("the agent does not answer") from TimeoutError()  # which is stored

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


RESIZE = """
    def resize(job):
        if job.vm == "returns early" and guest.is_off(job):
            return
        step(job, "stop", guest.act, job, "stop")
        try:
            step(job, "change", guest.act, job, "change")
        except Exception:
            if job.vm in ("rolls back", "rollback fails"):
                step(job, "undo", guest.act, job, "undo", cleanup=True)
            raise
        step(job, "start", guest.act, job, "start")
"""
"""Both releases run this handler. The old worker is stopped in "change", or else in "undo"."""


class Guest:
    """Records the steps of `RESIZE` in this release, and makes some fail until it is repaired."""

    def __init__(self):
        self.calls, self.is_repaired = defaultdict(list), False

    def is_off(self, _job):
        return not self.is_repaired

    def act(self, job, name):
        self.calls[job.vm].append(name)
        if job.vm in ("step fails", "rollback fails") and not self.is_repaired:
            raise ConnectionError(name)


@on_each_store
def test_jobs_that_an_old_worker_has_begun_get_true_outcomes(settings, old):
    vms = ["succeeds", "returns early", "step fails", "rolls back", "rollback fails"]
    program = {"guest": (guest := Guest()), "step": worker.step}
    exec(dedent(RESIZE), program)
    with distjob.connect(settings) as jobs:
        tickets = {vm: worker.accept(jobs, vm, "maintenance") for vm in vms}
        old(f"""{OLD_WORKER}
            worker.stop.STEP_GRACE, step, waiting = 0.0, worker.step, set()
            class guest:
                def is_off(job):
                    return False
                def act(job, name):
                    if name == "change" and job.vm.startswith("roll"):
                        raise distjob.JobFailed("full")
                    if name != "stop":
                        waiting.add(job.vm)
                        job.wait_abort()
            exec({dedent(RESIZE)!r})
            worker.run(jobs, dict(maintenance=resize), stop=when(lambda: len(waiting) == 5))
        """)

        def finish():
            handlers = {"maintenance": lambda job: do(program["resize"](job))}
            with Worker("blocking", settings, handlers, attempts=2):
                return [ending(jobs, vm, tickets[vm])[0] for vm in vms]

        assert finish() == ["done", "given up", "given up", "failed", "given up"]
        assert {each.vm for each in jobs.list()} == {vms[1], vms[2], vms[4]}
        guest.is_repaired = True
        for each in jobs.list():
            retry(jobs, each.vm)
        assert finish() == ["done", "done", "done", "failed", "failed"]
        assert jobs.list() == []
    assert guest.calls == {
        "succeeds": ["change", "start"],
        "returns early": ["change", "start"],
        "step fails": ["change", "change", "change", "start"],
        "rolls back": ["undo"],
        "rollback fails": ["undo", "undo", "undo"],
    }


@pytest.mark.third_tier  # it checks released code, which cannot change
def test_release_keeps_a_new_field_only_where_the_codec_says(settings, old):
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
