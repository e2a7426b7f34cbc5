"""Nobody waits for the dead: whoever asks for a job looks whether those in its way live."""

from __future__ import annotations

from collections.abc import Callable
from math import inf

import pytest

from distjob import AgentJob, Client, Job, JobTimeout
from support.expired import left_by_the_dead
from support.fixtures.stores import KINDS, Opener
from support.leases import keep
from support.wait import until

Clients = Callable[..., Client]
in_threads = pytest.mark.parametrize("open_store", KINDS, indirect=True)
"""For tests that reach into the client."""


def test_who_does_not_wait_looks_whether_the_holder_lives(
    clients: Clients, open_store: Opener
) -> None:
    jobs = clients("ctl", ttl=30.0)
    left_by_the_dead(open_store(), "vm", 1)
    jobs.begin("vm", Job.MODIFY, wait=0).end()
    left_by_the_dead(open_store(), "vm", 4)
    jobs.begin("vm", Job.MODIFY, wait=0).end()
    assert jobs.list() == []


def test_a_timeout_names_the_living(clients: Clients, open_store: Opener) -> None:
    jobs, other = clients("ctl", ttl=30.0), clients("other", ttl=30.0)
    left_by_the_dead(open_store(), "vm", 1, job=None, agent=AgentJob.MODIFY)
    with other.begin("vm", Job.MODIFY), pytest.raises(JobTimeout, match="other") as caught:
        jobs.begin("vm", Job.MODIFY, agent=AgentJob.MODIFY, wait=0)
    assert [holder.ticket.owner.controller for holder in caught.value.blockers] == ["other"]
    assert jobs.list() == []


@pytest.mark.second_tier
def test_a_sweep_takes_out_all_of_the_dead_and_nobody_else(
    clients: Clients, open_store: Opener
) -> None:
    jobs, other = clients("ctl", ttl=30.0), clients("other", ttl=30.0)
    held = keep(jobs.begin("held", Job.MODIFY))
    detached = jobs.begin_async("detached", "backup")
    detached.detach()
    for number in range(30):
        left_by_the_dead(open_store(), f"vm-{number:02}", 1 + number % 3)
    swept = other.sweep()
    assert [vm.vm for vm in swept] == [f"vm-{number:02}" for number in range(30)]
    assert [len(vm.holders) + len(vm.waiters) for vm in swept] == [1, 2, 3] * 10
    assert [vm.vm for vm in other.list()] == ["detached", "held"]
    held.check()
    assert other.sweep() == []


@in_threads
def test_one_client_of_a_namespace_sweeps(clients: Clients, open_store: Opener) -> None:
    """And another does when that one has gone."""
    first, second = clients("first", ttl=30.0), clients("second", ttl=30.0)
    left_by_the_dead(open_store(), "vm", 2)
    let_sweep(first)
    assert second.list() == []
    left_by_the_dead(open_store(), "vm", 2)
    let_sweep(second)
    assert [vm.vm for vm in first.list()] == ["vm"], "it is the first one's to sweep"
    first.close()
    let_sweep(second)
    assert second.list() == []
    second.close()
    store = open_store()
    assert list(store.scan()) == []
    store.close()


def let_sweep(jobs: Client) -> None:
    """Let it be this client's turn, and wait for the end of that."""
    jobs._state.cleanup.sweep_at = 0.0
    jobs._state.cleanup.housekeeping_wakeup.set()
    jobs._store.interrupt()
    until(lambda: 0.0 < jobs._state.cleanup.sweep_at < inf)


@in_threads
def test_what_is_lost_here_is_ended_in_the_store(clients: Clients) -> None:
    """Others need not wait for the rest of its TTL."""
    jobs, other = clients("ctl", ttl=30.0), clients("other", ttl=30.0)
    lease = keep(jobs.begin("vm", Job.MODIFY))
    session = jobs._state.session
    assert session is not None
    jobs._state.lose_session(session, "as if it could not be renewed in time")
    jobs._store.interrupt()  # who listens for wake-ups looks at the rest thrice in a TTL
    until(lambda: not other.status("vm").holders[0].alive)
    assert lease.lost


@pytest.mark.second_tier
def test_many_jobs_are_all_free_when_their_client_has_closed(
    clients: Clients, caplog: pytest.LogCaptureFixture
) -> None:
    jobs, other = clients("ctl", ttl=30.0), clients("other", ttl=30.0)
    leases = [keep(jobs.begin(f"vm-{number}", Job.MODIFY)) for number in range(60)]
    jobs.close()
    assert other.list() == []
    assert "was removed" not in caplog.text, "it was told that it has closed"
    assert all(lease.lost for lease in leases)
