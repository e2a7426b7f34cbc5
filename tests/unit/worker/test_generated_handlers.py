"""A VM is free only if its job is whole, rolled back, or ended by the handler itself."""

from __future__ import annotations

import os
import random
import re
from collections import Counter
from functools import partial
from pprint import pformat

import pytest

from distjob import JobFailed
from distjob.worker import aio, blocking, loop, protocol, stop
from distjob.worker.failures import Failure
from distjob.worker.replay import Replay
from support.generated.handlers import Generator
from support.generated.jobs import DEPLOYS, INTERRUPTIONS, Job
from support.generated.oracle import judge, matching_runs
from support.sessions import LONG_TTL
from support.workers import APIS, retry

MAX_NEEDLESS = 0.06
"""The share of jobs that a harmless deploy may give up. Each of them pages an operator."""


@pytest.fixture
def check(jobs, settings, monkeypatch):
    """Provide a function that checks the handlers of some seeds, and counts the verdicts."""
    monkeypatch.setattr(loop, "SCAN_INTERVAL", 0.01)
    monkeypatch.setattr(loop, "MAX_SCAN_INTERVAL", 0.01)
    monkeypatch.setattr(loop, "backoff", lambda _: 0.0)
    monkeypatch.setattr(protocol, "FIRST_INTERVAL", 0.01)
    monkeypatch.setattr(blocking, "STOP_POLL_INTERVAL", 0.01)
    monkeypatch.setattr(stop, "STEP_GRACE", 0.0)
    monkeypatch.setattr(aio, "CLEANUP_GRACE", 0.0)
    new_job = partial(Job, jobs, settings | {"session": {"ttl": LONG_TTL}})
    return lambda seeds: Counter(each for seed in seeds for each in check_handler(new_job, seed))


def check_handler(new_job, seed):
    rng = random.Random(seed)
    api, kind = rng.choice(APIS), rng.choice(["maintenance", "maintenance", "backup"])
    statements = Generator(rng, api).block()
    yield check_job(calm := new_job(api, kind, statements, {}), seed)
    for _ in range(5):
        points = rng.choices(range(1, calm.points + 1), k=rng.randint(1, 2))
        events = {point: [rng.choice(INTERRUPTIONS)] for point in points}
        if rng.random() < 0.5:
            events.setdefault(rng.randint(1, max(points)), []).insert(0, "abort")
        yield check_job(new_job(api, kind, statements, events), seed)


def check_job(job, seed):
    try:
        verdict = judge(job, job.finish())
        if verdict == "aborted delegation":
            check_discard(job)
        elif verdict != "ended":
            check_retry(job, verdict)
    except AssertionError as error:
        error.add_note(
            f"seed {seed!r}, {job.api}, {job.kind}\n{pformat(job.statements)}\n{job.log}"
        )
        raise
    return verdict


def check_discard(job):
    """The abort stays in effect, so a retry must keep the VM locked until a discard."""
    job.is_repaired = True
    retry(job.jobs, job.vm)
    assert job.finish().state == "given up", "a retry has freed the half-changed VM"
    job.jobs.discard(job.vm)


def check_retry(job, verdict):
    """Repair the failed steps and the early returns, take the deploy back, and retry the job."""
    failed = [name for run in matching_runs(job) for name in run.failed_cleanups]
    has_skipped, job.is_repaired = job.has_skipped_work, True
    job.has_skipped_work = job.was_killed_last = False
    job.is_work_repaired = verdict == "no rollback"
    if job.errors.get("new", JobFailed) is not JobFailed:  # only a failed check may be removed
        job.added = [DEPLOYS["deploy a step"]]
    elif verdict not in ("failed cleanup", "no rollback"):
        job.added = []
    retry(job.jobs, job.vm)
    outcome = job.finish()
    if verdict == "failed cleanup":
        assert any(job.errors[name] is None for name in failed), "no cleanup has run again"
    if outcome.state == "given up":
        has_cleanup = any(name.startswith("cleanup") for name in job.started)
        assert verdict != "no rollback" or has_cleanup, "the retry has not finished the work"
        was_skipped = has_skipped and re.search("has skipped it|not rolled back", outcome.reason)
        causes = ("no rollback", "aborted delegation")
        assert has_cleanup or was_skipped or judge(job, outcome) in causes, "the retry has failed"
        job.jobs.discard(job.vm)
    else:
        judge(job, outcome)


@pytest.mark.second_tier
def test_disturbed_jobs_end_as_in_plain_python(check):
    verdicts = check(range(25))
    assert verdicts.keys() >= {
        "ended",
        "failed cleanup",
        "failed check",
        "early return",
        "no rollback",
        "aborted delegation",
    }
    assert verdicts["needless"] <= MAX_NEEDLESS * verdicts.total()


@pytest.mark.third_tier
@pytest.mark.timeout(900)
@pytest.mark.parametrize("part", range(4))
def test_many_disturbed_jobs_end_as_in_plain_python(check, part):
    prefix = os.environ.get("DISTJOB_TEST_SEED", "")
    print(verdicts := check(f"{prefix}/{part}/{number}" for number in range(150)))
    assert verdicts["needless"] <= MAX_NEEDLESS * verdicts.total()


@pytest.mark.third_tier
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("owner", "name", "bug", "violation"),
    [
        (Replay, "shows_abort", lambda _, is_requested: is_requested, "without a cause"),
        (Failure, "exception", lambda _: JobFailed(), "without a cause|no cleanup has run"),
        (Replay, "note_end_of_handler", lambda *_: None, "has freed its VM"),
        (Replay, "step_without_rollback", lambda *_: "", "no rollback, but a free VM"),
        (Replay, "_skipped_before_cleanups", lambda _: [], "has freed its VM"),
        (Replay, "_started_after_skipping", lambda *_: "", "has freed its VM"),
        (Replay, "failed_cleanups", lambda *_: [], "failed cleanup has freed"),
        (Replay, "prepare_retry", lambda *_: None, "no cleanup has run again"),
        (Replay, "cleanup_number", lambda *_: 0, "without a cause|half-done"),
    ],
)
def test_check_fails_without_a_rule(check, monkeypatch, owner, name, bug, violation):
    monkeypatch.setattr(owner, name, bug)

    def shows_violation(seed):
        try:
            check([seed])
        except AssertionError as error:  # a seed can show another symptom of the bug
            return re.search(violation, str(error))
        return False

    assert any(map(shows_violation, range(200)))
