"""Jobs that are held for so long at most, and begins that an event ends while they wait."""

from __future__ import annotations

import asyncio
import math
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import pytest

from distjob import (
    BadRequest,
    Client,
    JobCancelled,
    LeaseLost,
    NotOwner,
)
from distjob.aio import AsyncClient
from distjob.hooks import Lost
from distjob.protocol.begin import JobSpec
from distjob.protocol.effects import Call, CloseSession, Commit, Interrupt, Op, Within
from distjob.protocol.housekeeping import callback_loop, housekeeping_loop
from distjob.protocol.lease import check_in_store, end_later, expire_hold_limits
from distjob.protocol.state import HOUSEKEEPING, MARGIN, HeldJob
from distjob.rules.jobs import Job, OnOwnerLoss
from distjob.rules.ticket import Left
from distjob.store import Committed
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.state import client_state
from support.wait import until

PATIENCE = 20.0


@pytest.fixture
def server() -> MemoryServer:
    return MemoryServer()


@pytest.fixture
def jobs(server: MemoryServer) -> Iterator[Client]:
    with Client(MemoryStore(server), controller="a") as client:
        yield client


# -- hold ------------------------------------------------------------------------------------------


def test_a_hung_body_loses_its_job_and_the_next_is_let_in(
    server: MemoryServer, pool: ThreadPoolExecutor
) -> None:
    told: list[Any] = []
    lost = threading.Event()
    with Client(MemoryStore(server), hooks=[told.append]) as a, Client(MemoryStore(server)) as b:
        hangs = a.begin("vm", "modify", hold=timedelta(seconds=0.3))
        assert hangs.remaining <= 0.3
        hangs.on_lost(lost.set)
        b.begin("vm", "modify", wait=PATIENCE).end()
        assert lost.wait(PATIENCE)
        assert hangs.lost
        assert a.status("vm").idle
        for call in (hangs.check, hangs.end, hangs.__enter__):
            with pytest.raises(LeaseLost, match=r"reached its time limit \(hold=0\.3\)"):
                call()
        a.begin("vm", "modify").end()  # the session goes on
        [event] = [event for event in told if isinstance(event, Lost)]
        assert (event.vm, event.how, event.grave) == ("vm", "hold", True)


def test_who_ends_in_time_hears_nothing_of_it(jobs: Client) -> None:
    with jobs.begin("vm", "modify", hold=60) as lease:
        assert lease.remaining <= jobs._state.ttl  # of its session
    with pytest.raises(NotOwner, match="ended already"):
        lease.end()


def test_every_way_to_begin_takes_it(jobs: Client) -> None:
    leases = [
        jobs.begin("a", "modify", hold=0.2),
        jobs.try_begin("b", "modify", hold=0.2),
        jobs.begin_agent("c", "query", hold=0.2),
        jobs.begin_async("d", "save", hold=0.2),
        *jobs.begin_many({"e": "modify", "f": "query"}, hold=0.2).values(),
    ]
    long = jobs.begin_async("g", "backup")
    leases.append(long.nested(hold=0.2))
    until(lambda: all(lease is not None and lease.lost for lease in leases))
    until(lambda: [vm.vm for vm in jobs.list()] == ["g"])
    until(lambda: [job.slot for job in jobs.status("g").holders] == ["async"])
    long.end()
    for hold in (0, -1, float("nan"), "5s", 1e9):
        with pytest.raises(BadRequest, match="hold must be a number of seconds"):
            jobs.begin("vm", "modify", hold=hold)  # type: ignore[arg-type]


def test_a_step_goes_with_its_job_and_what_is_to_outlive_its_owner_is_left(jobs: Client) -> None:
    job = jobs.begin_async("vm", "backup", on_owner_loss="orphan", hold=2)
    job.set_phase("copy")
    step = job.nested(hold=60)
    assert job.remaining >= step.remaining
    until(lambda: step.lost and job.lost)
    with pytest.raises(LeaseLost, match=r"its own or its async job's time limit"):
        step.check()
    until(lambda: len(jobs.status("vm").holders) == 1)
    until(lambda: jobs.status("vm").long.left)  # type: ignore[union-attr]
    left = jobs.status("vm").long
    assert left is not None
    assert (left.left, left.phase) == (Left.DETACHED, "copy")
    jobs.discard("vm", ticket=left.ticket)


def test_no_step_begins_when_the_hold_of_its_job_is_over(
    server: MemoryServer, pool: ThreadPoolExecutor
) -> None:
    """Be it let in before that job has ended in the store, or never."""
    with Client(MemoryStore(server)) as jobs, Client(MemoryStore(server)) as other:
        for let_in in (True, False):
            job = jobs.begin_async("vm", "backup", mask=["modify"], hold=0.2)
            with other.begin("vm", "modify") as inside:
                call = pool.submit(job.nested)
                until(lambda: other.status("vm").waiters)
                until(lambda job=job: job.lost)  # type: ignore[misc]
                if let_in:
                    inside.end()
                with pytest.raises(LeaseLost, match="the async backup has reached its hold limit"):
                    call.result(PATIENCE)
            until(lambda: jobs.status("vm").idle)


def test_on_asyncio_it_cancels_the_body(server: MemoryServer) -> None:
    async def main() -> None:
        async with AsyncClient(AsyncMemoryStore(server)) as jobs:
            with pytest.raises(LeaseLost, match=r"time limit \(hold=0\.2\)"):
                async with (
                    jobs.begin("vm", "modify", hold=0.2) as lease,
                    lease.cancel_if_lost(),
                ):
                    await asyncio.sleep(PATIENCE)
            async with jobs.begin("vm", "modify"):
                pass

    asyncio.run(main())


class Hung:
    """A client whose clock is moved by hand, and that holds one job."""

    def __init__(self, loss: OnOwnerLoss = OnOwnerLoss.RELEASE) -> None:
        self.now = 100.0
        self.state = client_state(clock=self)
        self.state.start_session("s", self.now)
        from distjob.protocol.begin import begin

        op = begin(self.state, "vm", JobSpec("api", job=Job.MODIFY, hold=3.0), 1.0)
        next(op)  # how long it waits
        next(op)
        self.held: HeldJob = self.last(op, Committed(5))

    def monotonic(self) -> float:
        return self.now

    def wall(self) -> float:
        return self.now

    @staticmethod
    def last(op: Op[Any], reply: Any) -> Any:
        with pytest.raises(StopIteration) as done:
            op.send(reply)
        return done.value.value


def test_the_holder_is_told_before_the_store() -> None:
    hung = Hung()
    calls = callback_loop(hung.state)
    assert next(calls).seconds == 3.0  # type: ignore[attr-defined]
    hung.now += 3.0
    calls.send(None)
    assert (hung.held.loss_cause, hung.held.is_valid(hung.now)) == ("hold", False)
    hands = housekeeping_loop(hung.state)
    assert next(hands).timeout == MARGIN * 10.0  # type: ignore[attr-defined]
    hung.now += MARGIN * 10.0
    sent = hands.send([])
    assert isinstance(sent, Commit)
    assert sent.value is None


def test_so_it_is_when_the_session_was_lost() -> None:
    """The store answers again at the deadline: what the holder was about to write comes first."""
    hung = Hung()
    hung.now += 9.0
    assert hung.state.session is not None
    hung.state.lose_session(hung.state.session, "it could not be renewed in time")
    hung.state.start_session("next", hung.now)
    hands = housekeeping_loop(hung.state)
    assert next(hands).timeout == pytest.approx(MARGIN * 10.0)  # type: ignore[attr-defined]
    hung.now += MARGIN * 10.0
    assert hands.send([]) == CloseSession("s")


def test_hands_whose_calls_hang_see_to_it_too() -> None:
    """A user's callback never returns, so that nobody but the hands finds out."""
    hung = Hung()
    hands = housekeeping_loop(hung.state)
    assert next(hands).timeout == 3.0  # type: ignore[attr-defined]
    hung.now += 3.0
    hands.send([])
    assert hung.held.loss_cause == "hold"


def test_hands_that_listen_are_told_before_a_callback_may_hang() -> None:
    """The job was begun after they had begun to listen: they know of no limit."""
    hung = Hung()
    hung.held.loss_callbacks = (hung.monotonic,)  # type: ignore[assignment]
    hung.state.waiting.receiver = HOUSEKEEPING
    calls = callback_loop(hung.state)
    next(calls)
    hung.now += 3.0
    assert isinstance(calls.send(None), Interrupt)
    assert isinstance(calls.send(None), Call)


def test_a_job_that_has_ended_is_not_lost_later() -> None:
    hung = Hung()
    end_later(hung.state, hung.held)
    hung.now += 3.0
    assert expire_hold_limits(hung.state) == math.inf
    assert hung.held.loss_cause is None


def test_the_clock_is_looked_at_once_for_all_that_is_not_due() -> None:
    hung = Hung()
    assert expire_hold_limits(hung.state) == 3.0
    hung.state.holdings.set_hold_limit(hung.held, hung.now + 9.0)  # never later
    assert expire_hold_limits(hung.state) == 3.0
    hung.state.holdings.set_hold_limit(hung.held, hung.now + 1.0)
    assert expire_hold_limits(hung.state) == 1.0


# -- cancel ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["begin", "begin_agent", "begin_async", "nested", "begin_many"])
def test_an_event_ends_the_wait(jobs: Client, pool: ThreadPoolExecutor, how: str) -> None:
    stop = threading.Event()
    held = jobs.begin("vm", "modify", agent="modify")
    long = jobs.begin_async("other", "save")
    step = long.nested()
    calls = {
        "begin": lambda: jobs.begin("vm", "modify", cancel=stop),
        "begin_agent": lambda: jobs.begin_agent("vm", "query", cancel=stop),
        "begin_async": lambda: jobs.begin_async("vm", "backup", cancel=stop),
        "nested": lambda: long.nested(cancel=stop),
        "begin_many": lambda: jobs.begin_many({"a": "query", "vm": "query"}, cancel=stop),
    }
    call = pool.submit(calls[how])
    until(lambda: any(vm.waiters for vm in jobs.list()))
    stop.set()
    with pytest.raises(JobCancelled, match=r"VMs? .*cancelled by its caller"):
        call.result(PATIENCE)
    until(lambda: not any(vm.waiters for vm in jobs.list()))
    step.end()
    long.end()
    held.end()
    assert jobs.list() == []


def test_one_that_is_set_already_asks_for_nothing(jobs: Client, server: MemoryServer) -> None:
    stop = threading.Event()
    jobs.begin("vm", "modify", cancel=stop).end()
    stop.set()
    before = server.read("vm")
    with pytest.raises(JobCancelled) as told:
        jobs.begin("vm", "modify", cancel=stop)
    assert (told.value.vm, told.value.job) == ("vm", "modify")
    assert server.read("vm") == before
    with pytest.raises(BadRequest, match=r"cancel must be a threading\.Event, got str"):
        jobs.begin("vm", "modify", cancel="now")  # type: ignore[arg-type]


def test_who_waits_for_a_store_that_is_away_is_heard_too(
    server: MemoryServer, pool: ThreadPoolExecutor
) -> None:
    store, stop = MemoryStore(server), threading.Event()
    with Client(store) as jobs:
        away = threading.Event()
        commit = store.commit

        def refused(*asked: Any) -> Any:
            away.set()
            from distjob import BackendUnavailable

            raise BackendUnavailable("away")

        store.commit = refused  # type: ignore[method-assign]
        call = pool.submit(jobs.begin, "vm", "modify", wait=3600, cancel=stop)
        assert away.wait(PATIENCE)
        stop.set()
        assert isinstance(call.exception(PATIENCE), JobCancelled)
        store.commit = commit  # type: ignore[method-assign]


# -- ask -------------------------------------------------------------------------------------------


def test_check_may_ask_the_store(server: MemoryServer) -> None:
    """The store has lost the job, and has told nobody."""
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
        limit = next(check_in_store(jobs._state, lease._held))
        assert isinstance(limit, Within), "not for as long as a store's time-out is"
        server._sessions.clear()
        with pytest.raises(LeaseLost, match="its session has ended"):
            lease.check(ask=True)


def test_on_asyncio_that_is_awaited(server: MemoryServer) -> None:
    async def main() -> None:
        async with AsyncClient(AsyncMemoryStore(server), ttl=60) as jobs:
            lease = await jobs.begin("vm", "modify")
            await lease.check(ask=True)
            lease.check()
            server._values.clear()
            with pytest.raises(LeaseLost, match="removed by force"):
                await lease.check(ask=True)

    asyncio.run(main())
