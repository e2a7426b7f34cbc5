"""The owner of an async job logs an abort request, and progress that has stalled."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import distjob
from distjob import worker
from distjob.protocol.state import holdings
from support.sessions import shorten_intervals
from support.wait import until


def test_owner_logs_an_abort_request(fresh_namespace, caplog):
    with distjob.connect({"memory": {"name": fresh_namespace}, "controller": "eve"}) as jobs:
        job = jobs.begin_async("vm", "backup")
        jobs.abort("vm", reason="wrong pool")
        until(lambda: caplog.messages)
        job.end()
    assert len(caplog.messages) == 1
    assert all("asked to abort by eve" in m and "wrong pool" in m for m in caplog.messages)


def test_each_stall_is_logged_once(fresh_namespace, caplog, monkeypatch):
    monkeypatch.setattr(holdings, "STALL_AFTER", 0.0)
    settings = {"memory": {"name": fresh_namespace}}
    with distjob.connect(settings) as jobs, jobs.begin_async("vm", "backup") as job:
        shorten_intervals(jobs)
        jobs._store.interrupt()  # housekeeping is waiting for the old interval
        for count in 1, 2:
            job.set_progress(count)
            until(lambda count=count: caplog.text.count("has made no progress") == count)
            job.set_progress(count)
    assert caplog.text.count("has made no progress") == 2


def test_job_that_waits_for_a_delegated_job_does_not_stall(fresh_namespace):
    stop = threading.Event()
    handlers = {"maintenance": lambda job: worker.delegate(job, "backup", {"vm": None})}
    settings = {"memory": {"name": fresh_namespace}, "history": True}
    with distjob.connect(settings) as jobs, ThreadPoolExecutor(1) as pool:
        worker.accept(jobs, "host", "maintenance")
        pool.submit(worker.run, jobs, handlers, stop=stop)
        try:
            until(lambda: jobs.status("host").long.progress)
            changed_at = jobs._state.holdings._progress_changed_at
            for _ in range(2):
                [(held, before)] = changed_at.items()
                until(lambda held=held, before=before: changed_at[held] > before)
        finally:
            stop.set()
