"""A new job needs the canonical spelling of a UUID. A stored job keeps the one that it has."""

import asyncio
from contextlib import contextmanager

import pytest

import distjob
from distjob import BadRequest, worker
from distjob._util import names
from distjob.worker import aio as aio_worker

UUID = "6f1c2a9e-03bd-4e57-a1c8-5d2f7b90e4aa"
UPPER = UUID.upper()
SPELLINGS = [UPPER, f"{{{UUID}}}", f"urn:uuid:{UUID}", f"{UUID}\n", f"\N{NO-BREAK SPACE}{UPPER} "]
CALLS = {
    "begin": lambda jobs, vm: jobs.begin(vm, "modify"),
    "begin with limits": lambda jobs, vm: jobs.begin(vm, "modify", limits={"pool": 1}),
    "try_begin": lambda jobs, vm: jobs.try_begin(vm, "modify"),
    "begin_agent": lambda jobs, vm: jobs.begin_agent(vm, "modify"),
    "begin_async": lambda jobs, vm: jobs.begin_async(vm, "backup"),
    "begin_many": lambda jobs, vm: jobs.begin_many({"a": "modify", vm: "backup"}),
    "reserve": lambda jobs, vm: jobs.reserve(vm, "backup", operation="op"),
    "accept": lambda jobs, vm: worker_of(jobs).accept(jobs, vm, "backup"),
    "accept with a key": lambda jobs, vm: worker_of(jobs).accept(jobs, vm, "backup", key="k"),
}


def worker_of(jobs):
    return worker if isinstance(jobs, distjob.Client) else aio_worker


@pytest.fixture
def settings(fresh_namespace):
    return {"memory": {"name": fresh_namespace}, "history": True}


@pytest.fixture
def jobs(settings):
    with distjob.connect(settings) as jobs:
        yield jobs


@contextmanager
def without_the_check():
    """Store jobs as a release did that accepted every spelling."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(names, "_SPELLED_UUID", names.re.compile("(?!)"))
        yield


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_both_clients_refuse_a_new_job_and_show_the_spelling(jobs, settings, call):
    async def on_asyncio(vm):
        async with distjob.aio.connect(settings) as jobs:
            await call(jobs, vm)

    for vm in SPELLINGS:
        with pytest.raises(BadRequest, match=f"use '{UUID}'"):
            call(jobs, vm)
        with pytest.raises(BadRequest, match=f"use '{UUID}'"):
            asyncio.run(on_asyncio(vm))
    assert jobs.list() == []


@pytest.mark.parametrize("vm", [UUID, f"{UPPER}/vda", UUID.replace("-", ""), "Web 1"])
def test_other_names_are_granted(jobs, vm):
    jobs.begin(vm, "modify").end()


def test_stored_job_is_listed_adopted_continued_and_discarded(jobs):
    with without_the_check():
        jobs.begin_async(UPPER, "backup").detach()
    assert [status.vm for status in jobs.orphans()] == [UPPER]
    lease = jobs.adopt(UPPER, "backup")
    lease.nested().end()
    lease.detach()
    jobs.discard(UPPER)
    assert jobs.list() == []


def test_stored_reservation_is_repeated_and_finished(jobs):
    with without_the_check():
        ticket = jobs.reserve(UPPER, "backup", operation="op")
    assert jobs.reserve(UPPER, "backup", operation="op") == ticket
    jobs.begin_step(UPPER, operation="op", step=1).end()
    jobs.end_reservation(UPPER, operation="op", last_step=1)
    assert jobs.list() == []


def test_key_of_a_stored_job_still_returns_its_ticket(jobs):
    with without_the_check():
        ticket = worker.accept(jobs, UPPER, "backup", key="k")
    assert worker.accept(jobs, UPPER, "backup", key="k") == ticket
