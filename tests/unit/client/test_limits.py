"""Tests of ``hold=`` (time limit), ``cancel=`` (cancellation event) and ``check(ask=True)``.

A step is a sync job nested in an async job. Housekeeping is the client's background task that
receives events and cleans up. ``MARGIN * 10.0`` is the safety margin at the tests' TTL of 10
seconds: the time between a holder's loss and the release of its job in the store.
"""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest

from distjob import BadRequest, Client, JobCancelled, LeaseLost, NotOwner
from distjob._util import deadline
from distjob.aio import AsyncClient
from distjob.hooks import Lost
from distjob.protocol.effects import Call, CloseSession, Commit, Interrupt, Op
from distjob.protocol.housekeeping import callback_loop, housekeeping_loop
from distjob.protocol.lease import check_in_store, end_later, expire_hold_limits
from distjob.protocol.requests import JobRequest
from distjob.protocol.state import HOUSEKEEPING, MARGIN, HeldJob
from distjob.rules.jobs import Job, OnOwnerLoss
from distjob.rules.ticket import Left
from distjob.store import Committed
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.fixtures.clock import ManualClock
from support.state import client_state
from support.wait import until

TIMEOUT = 20.0


@pytest.fixture
def manual_jobs(server: MemoryServer, manual_clock: ManualClock) -> Iterator[Client]:
    with Client(MemoryStore(server), controller="a") as client:
        yield client


@pytest.fixture
def jobs(server: MemoryServer) -> Iterator[Client]:
    with Client(MemoryStore(server), controller="a") as client:
        yield client


# -- hold ------------------------------------------------------------------------------------------


def test_expired_hold_loses_the_lease_and_grants_the_next_waiter(
    server: MemoryServer, manual_clock: ManualClock
) -> None:
    events: list[Any] = []
    lost = threading.Event()
    with Client(MemoryStore(server), hooks=[events.append]) as a, Client(MemoryStore(server)) as b:
        stuck = a.begin("vm", "modify", hold=timedelta(seconds=0.3))
        assert stuck.remaining == pytest.approx(0.3)
        stuck.on_lost(lost.set)
        manual_clock.advance(0.4)
        assert lost.wait(TIMEOUT)
        manual_clock.advance(MARGIN * 10.0)
        b.begin("vm", "modify", wait=TIMEOUT).end()
        assert stuck.lost
        assert a.status("vm").idle
        for call in (stuck.check, stuck.end, stuck.__enter__):
            with pytest.raises(LeaseLost, match=r"reached its time limit \(hold=0\.3\)"):
                call()
        a.begin("vm", "modify").end()  # The session is still valid.
        # A background thread delivers the event, after the callback.
        until(lambda: any(isinstance(event, Lost) for event in events))
        # `grave` events are logged as warnings.
        [event] = [event for event in events if isinstance(event, Lost)]
        assert (event.vm, event.how, event.grave) == ("vm", "hold", True)


def test_job_ended_within_its_hold_limit_is_not_lost(jobs: Client) -> None:
    with jobs.begin("vm", "modify", hold=60) as lease:
        assert lease.remaining <= jobs._state.ttl  # The lease deadline is earlier than the limit.
    with pytest.raises(NotOwner, match="ended already"):
        lease.end()


def test_every_begin_method_accepts_hold(manual_jobs: Client, manual_clock: ManualClock) -> None:
    jobs = manual_jobs
    leases = [
        jobs.begin("a", "modify", hold=0.2),
        jobs.try_begin("b", "modify", hold=0.2),
        jobs.begin_agent("c", "query", hold=0.2),
        jobs.begin_async("d", "save", on_owner_loss="release", hold=0.2),
        *jobs.begin_many({"e": "modify", "f": "query"}, hold=0.2).values(),
    ]
    async_job = jobs.begin_async("g", "backup")
    leases.append(async_job.nested(hold=0.2))
    assert not any(lease.lost for lease in leases)
    manual_clock.advance(0.3 + MARGIN * 10.0)
    until(lambda: all(lease is not None and lease.lost for lease in leases))
    until(lambda: [vm.vm for vm in jobs.list()] == ["g"])
    until(lambda: [job.slot for job in jobs.status("g").holders] == ["async"])
    async_job.end()
    for hold in (0, -1, float("nan"), "5s", 1e9):
        with pytest.raises(BadRequest, match="hold must be a number of seconds"):
            jobs.begin("vm", "modify", hold=hold)  # type: ignore[arg-type]


def test_expired_hold_ends_the_step_and_detaches_a_job_with_orphan_policy(
    manual_jobs: Client, manual_clock: ManualClock
) -> None:
    jobs = manual_jobs
    job = jobs.begin_async("vm", "backup", on_owner_loss="orphan", hold=0.2)
    job.set_phase("copy")
    step = job.nested(hold=60)
    assert job.remaining >= step.remaining
    manual_clock.advance(0.3 + MARGIN * 10.0)
    until(lambda: step.lost and job.lost)
    with pytest.raises(LeaseLost, match=r"its own or its async job's time limit"):
        step.check()
    until(lambda: len(jobs.status("vm").holders) == 1)
    # `long` is the VM's async job, and `left` says why it has no owner.
    until(lambda: jobs.status("vm").long.left)  # type: ignore[union-attr]
    orphan = jobs.status("vm").long
    assert orphan is not None
    assert (orphan.left, orphan.phase) == (Left.DETACHED, "copy")
    jobs.discard("vm", ticket=orphan.ticket)


def test_step_does_not_begin_after_the_hold_of_its_job_expired(
    server: MemoryServer, pool: ThreadPoolExecutor, manual_clock: ManualClock
) -> None:
    """The step fails whether or not it is granted before the async job ends in the store."""
    with Client(MemoryStore(server)) as jobs, Client(MemoryStore(server)) as other:
        for grant_step in (True, False):
            job = jobs.begin_async("vm", "backup", mask=["modify"], hold=0.2)
            with other.begin("vm", "modify") as blocker:
                call = pool.submit(job.nested)
                until(lambda: other.status("vm").waiters)
                manual_clock.advance(0.3)
                assert job.lost
                if grant_step:
                    blocker.end()
                else:
                    manual_clock.advance(MARGIN * 10.0)
                with pytest.raises(LeaseLost, match="the async backup has reached its hold limit"):
                    call.result(TIMEOUT)
            manual_clock.advance(MARGIN * 10.0)
            until(jobs.orphans)
            jobs.discard("vm")
            assert jobs.status("vm").idle


def test_expired_hold_cancels_the_block_on_asyncio(
    server: MemoryServer, manual_clock: ManualClock
) -> None:
    async def pass_the_limit() -> None:
        manual_clock.advance(0.3 + MARGIN * 10.0)
        await asyncio.sleep(TIMEOUT)

    async def main() -> None:
        async with AsyncClient(AsyncMemoryStore(server)) as jobs:
            with pytest.raises(LeaseLost, match=r"time limit \(hold=0\.2\)"):
                async with (
                    jobs.begin("vm", "modify", hold=0.2) as lease,
                    lease.cancel_if_lost(),
                ):
                    await pass_the_limit()
            async with jobs.begin("vm", "modify"):
                pass

    asyncio.run(main())


class HolderScenario:
    """A client state with a manual clock, holding one job with ``hold=3.0``."""

    def __init__(self, loss: OnOwnerLoss = OnOwnerLoss.RELEASE) -> None:
        self.now = 100.0
        self.state = client_state(clock=self)
        self.state.start_session("s", self.now)
        from distjob.protocol.begin import begin

        op = begin(self.state, "vm", JobRequest("api", job=Job.MODIFY, hold=3.0), 1.0)
        next(op)
        self.held: HeldJob = self.finish(op, Committed(5))

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> float:
        return self.now

    @staticmethod
    def finish(op: Op[Any], reply: Any) -> Any:
        with pytest.raises(StopIteration) as done:
            op.send(reply)
        return done.value.value


def test_holder_learns_of_an_expired_hold_before_the_job_is_released() -> None:
    scenario = HolderScenario()
    calls = callback_loop(scenario.state)
    assert next(calls).seconds == 3.0  # type: ignore[attr-defined]
    scenario.now += 3.0
    calls.send(None)
    assert (scenario.held.loss_cause, scenario.held.is_valid(scenario.now)) == ("hold", False)
    housekeeping = housekeeping_loop(scenario.state)
    assert next(housekeeping).timeout == MARGIN * 10.0  # type: ignore[attr-defined]
    scenario.now += MARGIN * 10.0
    sent = housekeeping.send([])
    assert isinstance(sent, Commit)
    assert sent.value is None


def test_lost_session_is_closed_only_after_the_safety_margin() -> None:
    """If the store recovers at the deadline, the holder's last write must precede the release."""
    scenario = HolderScenario()
    # The session's local deadline: the TTL minus the margin.
    scenario.now += 9.0
    assert scenario.state.session is not None
    scenario.state.lose_session(scenario.state.session, "it could not be renewed in time")
    scenario.state.start_session("next", scenario.now)
    housekeeping = housekeeping_loop(scenario.state)
    assert next(housekeeping).timeout == pytest.approx(MARGIN * 10.0)  # type: ignore[attr-defined]
    scenario.now += MARGIN * 10.0
    assert housekeeping.send([]) == CloseSession("s")


def test_housekeeping_expires_a_hold_while_the_callback_loop_hangs() -> None:
    """If a user's callback never returns, only housekeeping can notice the limit."""
    scenario = HolderScenario()
    housekeeping = housekeeping_loop(scenario.state)
    assert next(housekeeping).timeout == 3.0  # type: ignore[attr-defined]
    scenario.now += 3.0
    housekeeping.send([])
    assert scenario.held.loss_cause == "hold"


def test_housekeeping_is_interrupted_before_a_loss_callback_runs() -> None:
    """Housekeeping began to receive before the job began, so it does not know the limit."""
    scenario = HolderScenario()
    # Any callable will do as the callback.
    scenario.held.loss_callbacks = (scenario.monotonic,)  # type: ignore[assignment]
    scenario.state.waiting.receiver = HOUSEKEEPING
    calls = callback_loop(scenario.state)
    next(calls)
    scenario.now += 3.0
    assert isinstance(calls.send(None), Interrupt)
    assert isinstance(calls.send(None), Call)


def test_ended_job_is_not_lost_when_its_hold_expires() -> None:
    scenario = HolderScenario()
    end_later(scenario.state, scenario.held)
    scenario.now += 3.0
    assert expire_hold_limits(scenario.state) == math.inf
    assert scenario.held.loss_cause is None


def test_expire_hold_limits_returns_the_time_to_the_earliest_limit() -> None:
    scenario = HolderScenario()
    assert expire_hold_limits(scenario.state) == 3.0
    # A hold limit can be shortened, but not extended.
    scenario.state.holdings.set_hold_limit(scenario.held, scenario.now + 9.0)
    assert expire_hold_limits(scenario.state) == 3.0
    scenario.state.holdings.set_hold_limit(scenario.held, scenario.now + 1.0)
    assert expire_hold_limits(scenario.state) == 1.0


# -- cancel ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["begin", "begin_agent", "begin_async", "nested", "begin_many"])
def test_cancel_event_ends_the_wait(jobs: Client, pool: ThreadPoolExecutor, method: str) -> None:
    stop = threading.Event()
    held = jobs.begin("vm", "modify", agent="modify")
    async_job = jobs.begin_async("other", "save")
    step = async_job.nested()
    calls = {
        "begin": lambda: jobs.begin("vm", "modify", cancel=stop),
        "begin_agent": lambda: jobs.begin_agent("vm", "query", cancel=stop),
        "begin_async": lambda: jobs.begin_async("vm", "backup", cancel=stop),
        "nested": lambda: async_job.nested(cancel=stop),
        "begin_many": lambda: jobs.begin_many({"a": "query", "vm": "query"}, cancel=stop),
    }
    call = pool.submit(calls[method])
    until(lambda: any(vm.waiters for vm in jobs.list()))
    stop.set()
    with pytest.raises(JobCancelled, match=r"VMs? .*cancelled by its caller"):
        call.result(TIMEOUT)
    until(lambda: not any(vm.waiters for vm in jobs.list()))
    step.end()
    async_job.end()
    held.end()
    assert jobs.list() == []


def test_cancel_event_that_is_already_set_writes_nothing(
    jobs: Client, server: MemoryServer
) -> None:
    stop = threading.Event()
    jobs.begin("vm", "modify", cancel=stop).end()
    stop.set()
    before = server.read("vm")
    with pytest.raises(JobCancelled) as caught:
        jobs.begin("vm", "modify", cancel=stop)
    assert (caught.value.vm, caught.value.job) == ("vm", "modify")
    assert server.read("vm") == before
    with pytest.raises(BadRequest, match=r"cancel must be a threading\.Event, got str"):
        jobs.begin("vm", "modify", cancel="now")  # type: ignore[arg-type]


def test_cancel_event_ends_retries_against_an_unavailable_store(
    server: MemoryServer, pool: ThreadPoolExecutor
) -> None:
    store, stop = MemoryStore(server), threading.Event()
    with Client(store) as jobs:
        attempted = threading.Event()
        commit = store.commit

        def failing_commit(*args: Any) -> Any:
            attempted.set()
            from distjob import BackendUnavailable

            raise BackendUnavailable("away")

        store.commit = failing_commit  # type: ignore[method-assign]
        call = pool.submit(jobs.begin, "vm", "modify", wait=3600, cancel=stop)
        assert attempted.wait(TIMEOUT)
        stop.set()
        assert isinstance(call.exception(TIMEOUT), JobCancelled)
        store.commit = commit  # type: ignore[method-assign]


# -- check(ask=True) -------------------------------------------------------------------------------


def test_check_with_ask_detects_a_loss_in_the_store(server: MemoryServer) -> None:
    """The store loses the job without sending a wake-up."""
    with Client(MemoryStore(server), ttl=60) as jobs:
        lease = jobs.begin("vm", "modify")
        lease.check(ask=True)
        server._values.clear()
        lease.check()
        with pytest.raises(LeaseLost, match="removed by force"):
            lease.check(ask=True)
        with pytest.raises(LeaseLost):
            lease.check()
        lease = jobs.begin("vm", "modify")
        with deadline.suspended():
            next(check_in_store(jobs._state, lease._held))
            assert deadline.left(60.0) <= 2.0, "the check needs a timeout shorter than the store's"
        server._sessions.clear()
        with pytest.raises(LeaseLost, match="its session has ended"):
            lease.check(ask=True)


def test_check_with_ask_is_awaitable_on_asyncio(server: MemoryServer) -> None:
    async def main() -> None:
        async with AsyncClient(AsyncMemoryStore(server), ttl=60) as jobs:
            lease = await jobs.begin("vm", "modify")
            await lease.check(ask=True)
            lease.check()
            server._values.clear()
            with pytest.raises(LeaseLost, match="removed by force"):
                await lease.check(ask=True)

    asyncio.run(main())
