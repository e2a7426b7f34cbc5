"""An answer about a reservation survives a failover, or the call raises."""

from __future__ import annotations

from functools import partial

import pytest

from distjob import reservations
from distjob.errors import BackendUnavailable, JobTimeout, OutcomeUnknown, StepRefused
from distjob.protocol import lease as lease_ops
from distjob.testing.contract import try_until
from fault.redis import test_accepted_jobs as accepted
from fault.redis import test_lost_writes as lost_writes
from support.servers import wait_for

stack, start, server = lost_writes.stack, lost_writes.start, lost_writes.server
replica, stall_replica = lost_writes.replica, lost_writes.stall_replica
settings, fail_over = accepted.settings, accepted.fail_over
fail_over_before = accepted.fail_over_before


class Engine(accepted.Controller):
    """Makes the calls of one operation."""

    def __init__(self, stack, api, settings):
        super().__init__(stack, api, settings)
        self.reserve = partial(self, self.jobs.reserve, "vm", "backup", operation="op")
        self.begin_step = partial(self, self.jobs.begin_step, "vm", operation="op")
        self.end = partial(self, self.jobs.end_reservation, "vm", operation="op", last_step=9)


@pytest.fixture(params=[False, True], ids=["default settings", "history"])
def engine(request, stack, api, settings):
    return Engine(stack, api, settings | {"history": request.param})


@pytest.fixture
def stall_replica_before(monkeypatch, stall_replica):
    """A function that stalls the replica before the next call of a module's function."""
    return partial(accepted.run_before, monkeypatch, stall_replica)


def test_step_waits_through_the_pause_after_a_failover(stack, api, settings, fail_over):
    settings["session"] = {"ttl": 5}  # the pause lasts this long
    engine = Engine(stack, api, settings)
    try_until(engine.reserve)
    fail_over()
    lease = engine.begin_step(step=1, wait=lost_writes.WAIT_TIMEOUT)
    assert engine.shard.state.paused_until
    assert engine.job().reservation.step == 1
    lost_writes.keep(lease)


@pytest.mark.parametrize("call", ["step", "end"])
def test_call_times_out_if_the_pause_outlasts_its_wait(engine, fail_over, call):
    engine.reserve()
    fail_over()
    wait = engine.end if call == "end" else partial(engine.begin_step, step=1)
    with pytest.raises(JobTimeout, match="grants are paused for another") as caught:
        wait(wait=0.2)
    assert caught.value.paused
    assert engine.job().reservation.step is None


def test_step_whose_number_the_replica_lacks_does_not_begin(engine, stall_replica):
    engine.reserve()
    stall_replica()
    with pytest.raises(OutcomeUnknown):
        engine.begin_step(step=2, wait=0)


def test_number_of_a_step_survives_a_failover(engine, stall_replica, fail_over):
    engine.reserve()
    lost_writes.keep(engine.begin_step(step=2))
    stall_replica()
    fail_over()
    with pytest.raises(StepRefused, match="step 1 is late"):
        engine.begin_step(step=1)


def test_repeated_reserve_returns_no_ticket_that_the_replica_lacks(engine, stall_replica):
    stall_replica()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine.shard.state.session, "retry_period", 1.0)
        with pytest.raises(OutcomeUnknown):
            engine.reserve()
    wait_for(lambda: engine.job().reservation, "the reservation on the primary")
    with pytest.raises(OutcomeUnknown, match="the reservation is in effect"):
        engine.reserve()


def test_end_raises_if_the_replica_still_has_the_job(engine, stall_replica_before):
    engine.reserve()
    stall_replica_before(lease_ops, "end")
    with pytest.raises(OutcomeUnknown, match="the end of the reservation is in effect"):
        engine.end()
    assert engine.job() is None


def test_end_keeps_the_job_until_the_replica_has_the_entry(engine, stall_replica_before):
    engine.reserve()
    stall_replica_before(reservations, "_report_end")
    with pytest.raises((BackendUnavailable, OutcomeUnknown)):
        engine.end()
    assert engine.job().reservation


def test_repeated_end_raises_if_a_failover_loses_the_entry(engine, stall_replica, fail_over_before):
    stall_replica()
    with pytest.raises(BackendUnavailable):
        engine.end()
    fail_over_before(reservations, "_refusal")  # the call has just read the entry
    with pytest.raises(BackendUnavailable, match="has lost the end"):
        engine.end()


@pytest.mark.parametrize("call", ["discard", "evict"])
def test_removal_that_the_replica_lacks_raises(engine, stall_replica, call):
    ticket = engine.reserve()
    stall_replica()
    with pytest.raises(OutcomeUnknown, match="removal of the job is in effect"):
        engine(getattr(engine.jobs, call), "vm", *([[ticket]] if call == "evict" else []))
    assert engine.job() is None
