"""Only the outermost ``with`` block of a lease ends its job."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from distjob import LeaseLost
from support.wait import until

pytestmark = pytest.mark.parametrize("open_store", ["memory", "memory+asyncio"], indirect=True)
BEGINS = {
    "sync": lambda jobs: jobs.begin("a", "modify"),
    "async": lambda jobs: jobs.begin_async("a", "backup", on_error="detach"),
    "many": lambda jobs: jobs.begin_many({"a": "modify", "b": "backup"}),
    "resource": lambda jobs: jobs.acquire("a"),
}


@pytest.fixture
def jobs(clients):
    return clients("jobs")


def busy(jobs):
    return sorted(status.vm for status in jobs.list()) + [one.name for one in jobs.resources()]


@pytest.mark.parametrize("kind", BEGINS)
def test_inner_block_neither_ends_nor_detaches_the_job(jobs, kind):
    with BEGINS[kind](jobs) as lease:
        with lease:
            pass
        with pytest.raises(KeyError), lease:
            raise KeyError
        lease.check()
        assert "a" in busy(jobs)
    assert busy(jobs) == []


def test_block_of_one_lease_inside_the_block_of_all_keeps_the_job(jobs):
    with BEGINS["many"](jobs) as leases:
        with leases["a"]:
            pass
        assert busy(jobs) == ["a", "b"]
    assert busy(jobs) == []


def test_block_of_all_leases_inside_the_block_of_one_ends_only_the_others(jobs):
    leases = BEGINS["many"](jobs)
    with leases["a"]:
        with leases:
            pass
        assert busy(jobs) == ["a"]
    assert busy(jobs) == []


@pytest.mark.parametrize("kind", ["sync", "many"])
def test_inner_block_reports_a_loss(jobs, kind):
    outer, inner = ExitStack(), ExitStack()
    lease = outer.enter_context(BEGINS[kind](jobs))
    inner.enter_context(lease)
    jobs.evict("a", [jobs.status("a").holders[0].ticket])
    until(lambda: lease.lost)
    for block in (inner, outer):
        with pytest.raises(LeaseLost):
            block.close()
    assert busy(jobs) == []


@pytest.mark.parametrize("kind", BEGINS)
def test_explicit_end_in_an_inner_block_ends_the_job(jobs, kind):
    with BEGINS[kind](jobs) as lease, lease:
        lease.end()
        assert busy(jobs) == []


def test_exit_without_an_entry_ends_the_job(jobs):
    with ExitStack() as stack:
        stack.push(jobs.begin("a", "modify"))
    assert busy(jobs) == []
