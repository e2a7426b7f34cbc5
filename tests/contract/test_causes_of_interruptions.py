"""An async job that was left unfinished says why, on each path by which it loses its owner."""

from __future__ import annotations

import gc
from contextlib import closing, suppress

import pytest

from distjob import JobTimeout, LeaseLost, NotOwner
from distjob.protocol.shutdown import MAX_SERIAL_RECORDS
from distjob.rules.interruption import CLOSED, DEAD_OWNER
from support.wait import until
from tools.replay import EVENT_TIMEOUT

TTL = 10 * EVENT_TIMEOUT
KIND = "snapshot"


@pytest.fixture
def store(open_store):
    with closing(open_store()) as opened:
        yield opened


@pytest.fixture
def other(clients):
    return clients("other", ttl=TTL)


def raise_an_error(jobs, begin, store):
    with suppress(OSError), begin() as job:
        job.set_phase("copy")
        raise OSError("rbd://me:hunter2@pool\nis full")
    return "OSError: rbd://me:***@pool is full"


def press_ctrl_c(jobs, begin, store):
    with suppress(KeyboardInterrupt), begin():
        raise KeyboardInterrupt
    return "KeyboardInterrupt"


def reach_the_limit_and_close(jobs, begin, store):
    job = begin(hold=0.1)
    until(lambda: job.lost)
    with pytest.raises(LeaseLost):
        job.end()
    jobs.close()
    return "the job reached its hold limit"


def drop_the_lease(jobs, begin, store):
    with pytest.warns(ResourceWarning):  # noqa: PT031
        begin().set_phase("copy")
        gc.collect()
    return "its lease was garbage-collected"


def close_the_client(jobs, begin, store):
    _job = begin()
    jobs.close()
    return CLOSED


def close_a_client_with_many_jobs(jobs, begin, store):
    _jobs = begin(), [jobs.begin(f"vm-{i}", "query") for i in range(MAX_SERIAL_RECORDS + 1)]
    jobs.close()
    return CLOSED


def die(jobs, begin, store):
    job = begin()
    store.close_session(jobs._state.session.id)
    with suppress(LeaseLost):
        job.check(ask=True)
    return DEAD_OWNER


PATHS = [
    raise_an_error,
    press_ctrl_c,
    reach_the_limit_and_close,
    drop_the_lease,
    close_the_client,
    close_a_client_with_many_jobs,
    die,
]


def left_job(jobs):
    until(lambda: jobs.status("vm").long.left)
    return jobs.status("vm").long


@pytest.mark.parametrize("kind", [KIND, "maintenance"])
@pytest.mark.parametrize("path", PATHS)
def test_status_and_waiter_show_the_cause(clients, other, store, path, kind):
    owner = clients("owner", ttl=TTL)
    cause = path(owner, lambda **options: owner.begin_async("vm", kind, **options), store)
    job = left_job(other)
    assert (job.interruption.reason, job.interruption.repair_error) == (cause, "")
    assert (job.interruption.at is None) == (path is die)
    assert (job.on_hold, job.phase in ("", "copy"), cause in str(job.public())) == (
        False,
        True,
        False,
    )
    with pytest.raises(JobTimeout) as raised:
        other.begin("vm", "modify", wait=0)
    assert f"interrupted ({cause})" in str(raised.value)


@pytest.mark.parametrize("path", PATHS)
def test_adopter_that_fails_keeps_the_first_cause(clients, other, store, path):
    first = press_ctrl_c(other, lambda: other.begin_async("vm", KIND), store)
    adopter = clients("adopter", ttl=TTL)
    second = path(adopter, lambda **options: adopter.adopt("vm", KIND, **options), store)
    interruption = left_job(other).interruption
    assert (interruption.reason, interruption.repair_error) == (first, second)


def test_cause_stays_during_an_adoption_until_a_hand_over(clients, other, store):
    owner = clients("owner", ttl=TTL)
    die(owner, lambda: owner.begin_async("vm", KIND), store)
    job = other.adopt("vm", KIND)
    job.set_labels({"by": "hand"})
    assert other.status("vm").long.interruption.reason == DEAD_OWNER
    job.detach()
    assert other.status("vm").long.interruption is None


@pytest.mark.parametrize("kind", [KIND, "maintenance"])
def test_running_job_and_hand_over_have_no_cause(clients, other, kind):
    owner = clients("owner", ttl=TTL)
    with suppress(OSError), owner.begin_async("vm", kind) as job:
        job.set_phase("copy")
        assert other.status("vm").long.interruption is None
        job.detach()
        raise OSError
    with pytest.raises(NotOwner):
        job.detach()
    owner.close()
    assert other.status("vm").long.interruption is None


def test_each_job_of_begin_many_has_the_cause(other):
    with suppress(KeyboardInterrupt), other.begin_many({"a": KIND, "b": KIND}):
        raise KeyboardInterrupt
    assert [vm.long.interruption.reason for vm in other.orphans()] == ["KeyboardInterrupt"] * 2


def test_long_text_is_cut_and_a_broken_one_does_not_replace_the_error(other):
    class Broken(Exception):
        def __str__(self):
            raise RuntimeError

    for vm, error in ("long", OSError("x" * 100_000)), ("broken", Broken()):
        with pytest.raises(type(error)), other.begin_async(vm, KIND, on_error="detach"):
            raise error
        with pytest.raises(JobTimeout) as raised:
            other.begin(vm, "modify", wait=0)
        assert len(str(raised.value)) < 600
        reason = other.status(vm).long.interruption.reason
        assert (reason.partition(":")[0], len(reason) < 1100) == (type(error).__name__, True)
