"""The VM of an async job is free afterwards if, and only if, there is nothing to repair.

The cases are generated: each way of leaving the job, at each point of its work, for each entry
point and each option. tests/support/situations.py has the expected results.
"""

from __future__ import annotations

import asyncio
import subprocess
import threading
from contextlib import closing, suppress

import pytest

from distjob import BackendUnavailable, BadRequest, Client, DistjobError, JobCancelled, JobTimeout
from distjob.aio import AsyncClient
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.situations import S, Situation, assert_result, keeps_vm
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


def other_vm_busy(job, other):
    busy = f"busy-{job.vm}"
    with other.begin(busy, "modify"), pytest.raises(JobTimeout), job.nested():
        other.begin(busy, "modify", wait=0.01)


def change_timed_out(job, other):
    with suppress(TimeoutError), job.nested():
        raise TimeoutError


def command_timed_out(job, other):
    with suppress(subprocess.TimeoutExpired), job.nested():
        subprocess.run(["sleep", "60"], timeout=0, check=False)


def request_timed_out(job, other):
    with suppress(Refused), job.nested():
        try:
            raise TimeoutError
        except TimeoutError:
            raise Refused from None  # as an HTTP client does


def one_of_two_changes_timed_out(job, other):
    with suppress(ExceptionGroup), job.nested():
        raise ExceptionGroup("two tasks", [Refused(), TimeoutError()])


def phase_set(job, other):
    job.set_phase("copy")


POINTS = {
    nothing: S.FAILS_BEFORE_ITS_WORK,
    progress_and_labels: S.FAILS_BEFORE_ITS_WORK,
    invalid_phase: S.FAILS_BEFORE_ITS_WORK,
    nested_job_timed_out: S.FAILS_BEFORE_ITS_WORK,
    change_refused: S.FIRST_CHANGE_IS_REFUSED,
    other_vm_busy: S.FIRST_CHANGE_IS_REFUSED,
    change_timed_out: S.FIRST_CHANGE_TIMES_OUT,
    command_timed_out: S.FIRST_CHANGE_TIMES_OUT,
    request_timed_out: S.FIRST_CHANGE_TIMES_OUT,
    one_of_two_changes_timed_out: S.FIRST_CHANGE_TIMES_OUT,
    change_made: S.FAILS_AFTER_A_CHANGE,
    change_made_without_a_block: S.FAILS_AFTER_A_CHANGE,
    change_made_and_next_refused: S.FAILS_AFTER_A_CHANGE,
    change_interrupted: S.FAILS_AFTER_A_CHANGE,
    phase_set: S.FAILS_AFTER_A_CHANGE,
}
"""The situation after an ordinary exception at each point."""

# -- ways of leaving -------------------------------------------------------------------------------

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
WAYS = {
    "block ends": S.SUCCEEDS,
    "exception after end()": S.SUCCEEDS,
    "exception": None,  # see `POINTS`
    "Ctrl-C": S.IS_STOPPED,
    "exit": S.IS_STOPPED,
    "cancellation": S.IS_STOPPED,
    "outage": S.STORE_FAILS,
    "client closes": S.CLIENT_IS_CLOSED,
    "session ends": S.OWNER_DIES,
}


def test_each_situation_has_a_case():
    in_own_test = S.REACHES_ITS_TIME_LIMIT
    assert {*POINTS.values(), *WAYS.values(), in_own_test} >= set(Situation)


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
    for way, situation in WAYS.items():
        owner, expected, blocks = clients("owner", ttl=TTL), {}, []
        for point, after_error in POINTS.items():
            vm = f"{way}/{point.__name__}"
            block, job = entry(owner, vm, **OPTIONS[option])
            blocks.append(block)  # so that the garbage collector ends no job
            point(job, other)
            leave(way, block, job)
            failure = S.FAILS_AFTER_A_CHANGE if entry is adopt else after_error
            expected[vm] = not keeps_vm(situation or failure, option)
        if way == "client closes":
            owner.close()
        elif way == "session ends":
            store.close_session(owner._state.session.id)

        for vm, free in expected.items():
            assert_result(other, vm, is_kept=not free)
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
    assert_result(other, "vm", is_kept=keeps_vm(S.REACHES_ITS_TIME_LIMIT))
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


@pytest.mark.parametrize("api", ["blocking", "asyncio"])
def test_timeout_before_the_job_does_not_turn_a_refusal_into_a_change(api):
    """This needs a real task: the adapter of the other tests enters blocks in another thread."""

    async def on_asyncio():
        async with AsyncClient(AsyncMemoryStore(server)) as own:
            with suppress(Refused):
                async with own.begin_async("vm", KIND) as job, job.nested():
                    raise Refused

    server = MemoryServer()
    with Client(MemoryStore(server)) as jobs:
        try:
            raise TimeoutError("a health check")
        except TimeoutError:
            if api == "asyncio":
                asyncio.run(on_asyncio())
            else:
                with suppress(Refused), jobs.begin_async("vm", KIND) as job, job.nested():
                    raise Refused from None
        assert_result(jobs, "vm", is_kept=keeps_vm(S.FIRST_CHANGE_IS_REFUSED))


def test_waiter_is_told_to_check_the_vm_before_a_discard(clients):
    jobs = clients("a", ttl=TTL)
    jobs.begin_async("vm", KIND).detach()
    with pytest.raises(JobTimeout, match="adopt it, or check the VM and then discard it"):
        jobs.begin("vm", "modify", wait=0)
