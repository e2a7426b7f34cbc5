"""Requests for several VMs that cross, in virtual time, judged by the watch."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest

from distjob.errors import JobTimeout
from distjob.protocol import begin_many as many
from distjob.protocol import lease as holding
from distjob.protocol.begin import JobSpec
from distjob.protocol.begin_many import Part, begin_many, end_many
from distjob.protocol.effects import Op, Wait, perform
from distjob.protocol.state import SWEEPER, ClientState, HeldJob
from distjob.rules.jobs import AgentJob, AsyncJob, Job
from distjob.testing.engine.host import acquire
from distjob.testing.sim import workload
from distjob.testing.sim.machine import Machine
from distjob.testing.sim.profiles import Profile
from distjob.testing.sim.workers import Worker
from distjob.testing.sim.world import RandomSimulation

CALM = Profile(name="crossing")
VMS = [f"vm{number}" for number in range(10)]
PLAYERS, ROUNDS = 20, 4
WAIT = 100.0
"""Seconds for three VMs."""
SLACK = 1.0
"""Seconds for what is given back at the deadline."""
WISHES = (
    JobSpec("", job=Job.MODIFY),
    JobSpec("", job=Job.ASYNC, kind=AsyncJob.BACKUP),
    JobSpec("", job=Job.SUSPEND, agent=AgentJob.QUERY),
)


class Player(Worker):
    """Holds three VMs together, time and again, as a client's shell would have it."""

    def __init__(self, world: RandomSimulation, machine: Machine, *, ordered: bool) -> None:
        super().__init__(world, machine)
        self.ordered = ordered
        self.told: Counter[str] = Counter()

    def run(self, rounds: Iterator[int]) -> Op[None]:
        while self.state.session is None:
            yield from perform(Wait(0.05))
        for _ in rounds:
            yield from self.together(self.rng.sample(VMS, 3))

    def together(self, vms: list[str]) -> Op[None]:
        asked = self.state.clock.monotonic()
        parts = [Part(vm, self.rng.choice(WISHES)) for vm in (sorted(vms) if self.ordered else vms)]
        plan = begin_many([(self, part) for part in parts], asked, WAIT)
        try:
            held = yield from self.carry_out(plan)
        except JobTimeout as error:
            held = []
            named = error.vm in vms and error.blockers
        assert self.state.clock.monotonic() - asked <= WAIT + SLACK
        self.told["done" if held else "timed out" if named else "timed out, nobody named"] += 1
        if held:
            assert [job.vm for _, job in held] == [part.vm for part in parts]
            yield from perform(Wait(self.rng.random()))
            yield from self.carry_out(end_many(held))

    def carry_out(self, plan: Any) -> Op[Any]:
        reply, error = None, None
        while True:
            try:
                runner, op = plan.send(reply) if error is None else plan.throw(error)
            except StopIteration as stop:
                return stop.value
            assert runner is self
            reply = error = None
            try:
                reply = yield from op
            except BaseException as raised:  # noqa: BLE001  the plan decides
                error = raised


@pytest.fixture
def world(seed: int, monkeypatch: pytest.MonkeyPatch) -> RandomSimulation:
    """One whose watch is told what the plans do."""
    world = RandomSimulation(seed, CALM)
    world.max_queued, world.vms = 0, VMS
    leases, leave, end = world.checker.history.leases, holding.end_later, holding.end

    def watched_begin(state: ClientState, vm: str, wish: JobSpec, wait: float) -> Op[HeldJob]:
        [machine] = [one for one in world.machines if one.state is state]
        call = world.checker.begin_started(machine, vm, wish, wait)
        try:
            held = yield from acquire(state, vm, call.spec, wait)
        except JobTimeout as error:
            world.checker.begin_raised(call, error)
            raise
        assert world.checker.begin_returned(call, held)
        assert held
        return held

    def watched_leave(state: ClientState, held: HeldJob) -> None:
        leases[held.ticket.id].finished = True
        leave(state, held)

    def watched_end(state: ClientState, held: HeldJob) -> Op[None]:
        leases[held.ticket.id].finished = leases[held.ticket.id].call.end_called = True
        return end(state, held)

    monkeypatch.setattr(many.begin, "begin", watched_begin)
    monkeypatch.setattr(many.lease, "end_later", watched_leave)
    monkeypatch.setattr(many.lease, "end", watched_end)
    return world


def play(world: RandomSimulation, *, ordered: bool) -> Counter[str]:
    players = []
    for _ in range(PLAYERS):
        machine = workload.start_client(world)
        machine.name = f"player {len(players)}"
        player = Player(world, machine, ordered=ordered)
        player.task = machine.spawn("play", player.run(iter(range(ROUNDS))))
        players.append(player)
    world.checker.liveness.check_periodically()
    world.run_until(10_000.0, lambda: workload.all_workers_done(world))
    assert workload.all_workers_done(world)
    world.run_until(world.now + world.ttl)  # what the hands have to do
    assert {vm for vm, _ in world.server.scan()} <= {SWEEPER}
    return sum((player.told for player in players), Counter())


@pytest.mark.parametrize("seed", range(2))
def test_requests_that_cross_are_all_served(world: RandomSimulation) -> None:
    assert play(world, ordered=True) == {"done": PLAYERS * ROUNDS}


@pytest.mark.parametrize("seed", [0])
def test_it_is_the_order_that_keeps_them_from_a_deadlock(world: RandomSimulation) -> None:
    """Else they wait in a circle until one of them gives up, and give back what they held."""
    told = play(world, ordered=False)
    assert told["timed out"]
    assert told["done"] + told["timed out"] == PLAYERS * ROUNDS
