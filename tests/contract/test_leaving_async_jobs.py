"""The VM of an async job is free afterwards if, and only if, there is nothing to repair.

The cases are generated: each way of leaving the job, at each point of its work, for each entry
point and each option. tests/fault/cli/test_leaving_run.py has those of the command.
"""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing, suppress

import pytest

from distjob import BackendUnavailable, BadRequest, Client, DistjobError, JobCancelled, JobTimeout
from support.wait import until
from tools.replay import EVENT_TIMEOUT

TTL = 10 * EVENT_TIMEOUT
KIND = "migration out"


@pytest.fixture
def store(open_store):
    with closing(open_store()) as opened:
        yield opened


class Refused(Exception):
    """An ordinary error, such as that of a validation or of libvirt."""


# -- entry points: each returns the context manager of the block, and the job ----------------------


def begin_async(jobs, vm, **options):
    job = jobs.begin_async(vm, KIND, **options)
    return job, job


def begin_with_a_permit(jobs, vm, **options):
    return begin_async(jobs, vm, limits={f"pool-of-{vm}": 1}, **options)


def begin_many(jobs, vm, **options):
    leases = jobs.begin_many({vm: KIND, f"beside-{vm}": "modify"}, **options)
    return leases, leases[vm]


def adopt(jobs, vm, **options):
    jobs.begin_async(vm, KIND, on_owner_loss="release").detach()
    job = jobs.adopt(vm, KIND, **options)
    return job, job


# -- points of the work ----------------------------------------------------------------------------


def nothing(job, other):
    pass


def progress_and_labels(job, other):
    job.set_progress(0, 10)
    job.set_labels({"pool": "cold"})
    job.allow("query")


def invalid_phase(job, other):
    with pytest.raises(BadRequest):
        job.set_phase("two\nlines")


def nested_job_timed_out(job, other):
    with other.begin(job.vm, "query"), pytest.raises(JobTimeout):
        job.nested(wait=0)


def change_refused(job, other):
    with suppress(Refused), job.nested():
        raise Refused


def change_made(job, other):
    with job.nested():
        pass


def change_made_without_a_block(job, other):
    job.nested().end()


def change_made_and_next_refused(job, other):
    change_made(job, other)
    change_refused(job, other)


def change_interrupted(job, other):
    with suppress(BackendUnavailable), job.nested():
        raise BackendUnavailable("no connection")


def phase_set(job, other):
    job.set_phase("copy")


HAS_BEGUN = {
    nothing: False,
    progress_and_labels: False,
    invalid_phase: False,
    nested_job_timed_out: False,
    change_refused: False,
    change_made: True,
    change_made_without_a_block: True,
    change_made_and_next_refused: True,
    change_interrupted: True,
    phase_set: True,
}

# -- ways of leaving, and the result ---------------------------------------------------------------

ERRORS = {
    "exception": Refused(),
    "exception after end()": Refused(),
    "Ctrl-C": KeyboardInterrupt(),
    "exit": SystemExit(0),
    "cancellation": asyncio.CancelledError(),
    "outage": BackendUnavailable("no connection"),
}
OPTIONS = {
    "default": {},
    "release": {"on_owner_loss": "release"},
    "end": {"on_error": "end"},
    "detach": {"on_error": "detach"},
}
FREE, LOCKED, BEGUN = "free", "locked", "locked if the work has begun"
# fmt: off
RESULTS = {
    #                         default release end     detach
    "block ends":            (FREE,   FREE,   FREE,   FREE),
    "exception after end()": (FREE,   FREE,   FREE,   FREE),
    "exception":             (BEGUN,  FREE,   FREE,   LOCKED),
    "Ctrl-C":                (LOCKED, FREE,   LOCKED, LOCKED),
    "exit":                  (LOCKED, FREE,   LOCKED, LOCKED),
    "cancellation":          (LOCKED, FREE,   LOCKED, LOCKED),
    "outage":                (LOCKED, FREE,   LOCKED, LOCKED),
    "client closes":         (LOCKED, FREE,   LOCKED, LOCKED),
    "session ends":          (LOCKED, FREE,   LOCKED, LOCKED),
}
# fmt: on


def leave(way, block, job):
    """Leave the block. The ways that end the whole session leave it later."""
    if way == "block ends":
        with block:
            pass
    elif error := ERRORS.get(way):
        with suppress(type(error)), block:
            if way == "exception after end()":
                job.end()
            raise error


def is_free(jobs, vm):
    if lease := jobs.try_begin(vm, "modify"):
        lease.end()
    return lease is not None


def run_cases(clients, store, entry, option):
    """Assert the result of each way of leaving, at each point of the work."""
    other = clients("other", ttl=TTL)
    for way, results in RESULTS.items():
        result = results[list(OPTIONS).index(option)]
        owner, expected, blocks = clients("owner", ttl=TTL), {}, []
        for point, has_begun in HAS_BEGUN.items():
            vm = f"{way}/{point.__name__}"
            block, job = entry(owner, vm, **OPTIONS[option])
            blocks.append(block)  # so that the garbage collector ends no job
            point(job, other)
            leave(way, block, job)
            expected[vm] = result == FREE or (result == BEGUN and not has_begun and entry != adopt)
        if way == "client closes":
            owner.close()
        elif way == "session ends":
            store.close_session(owner._state.session.id)

        assert {vm: is_free(other, vm) for vm in expected} == expected
        assert all(is_free(other, f"beside-{vm}") for vm in expected)
        for vm in (vm for vm, free in expected.items() if not free):
            other.adopt(vm, KIND).end()  # a locked VM can always be freed
        assert other.list() == []
        until(lambda: other.resources() == [])
        with suppress(DistjobError):
            owner.close()


@pytest.mark.parametrize("entry", [begin_async, begin_with_a_permit, begin_many, adopt])
@pytest.mark.second_tier
def test_default_keeps_the_vm_only_if_there_may_be_something_to_repair(clients, store, entry):
    run_cases(clients, store, entry, "default")


@pytest.mark.parametrize(
    ("entry", "option"),
    [
        (entry, option)
        for entry in (begin_async, begin_many, adopt)
        for option in ("release", "end", "detach")
        if (entry, option) != (adopt, "release")  # `adopt` has no such option
    ],
)
@pytest.mark.second_tier
@pytest.mark.parametrize("open_store", ["memory", "memory+asyncio"], indirect=True)
def test_options_override_the_default(clients, store, entry, option):
    """The options choose among the results that the default has on every store."""
    run_cases(clients, store, entry, option)


@pytest.mark.parametrize("entry", [begin_async, begin_many, adopt])
def test_time_limit_keeps_the_vm(clients, entry):
    owner, other = clients("owner", ttl=TTL), clients("other", ttl=TTL)
    _block, job = entry(owner, "vm", hold=0.1)
    until(lambda: job.lost)
    owner.close()
    assert not is_free(other, "vm")


@pytest.mark.parametrize(("point", "free"), [(nothing, True), (change_made, False)])
def test_cancelled_wait_for_a_nested_job_counts_as_its_timeout(open_store, point, free):
    cancel = threading.Event()
    cancel.set()
    with Client(open_store(), ttl=TTL) as jobs:
        with suppress(JobCancelled), jobs.begin_async("vm", KIND) as job:
            point(job, jobs)
            job.nested(cancel=cancel)
        assert is_free(jobs, "vm") == free


def test_waiter_is_told_to_check_the_vm_before_a_discard(clients):
    jobs = clients("a", ttl=TTL)
    jobs.begin_async("vm", KIND).detach()
    with pytest.raises(JobTimeout, match="adopt it, or check the VM and then discard it"):
        jobs.begin("vm", "modify", wait=0)
