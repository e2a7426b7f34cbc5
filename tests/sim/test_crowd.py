"""Crowds in virtual time: many that play for one VM, and many that ask for it at one moment.

The protocol and the watch of `distjob.testing.sim.world`, without faults, on a server that serves
one request after the other, as one Redis does: who asks often holds up the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest

from distjob.protocol.begin import JobSpec
from distjob.protocol.effects import Append, Commit, Effect, Op, Read, Wait, perform
from distjob.rules.codec import decode
from distjob.rules.jobs import Job
from distjob.testing.sim import workload
from distjob.testing.sim.machine import Machine, Task
from distjob.testing.sim.network import Network, Request
from distjob.testing.sim.profiles import Profile
from distjob.testing.sim.workers import Worker
from distjob.testing.sim.world import RandomSimulation

CROWD = Profile(name="crowd")
VM = "vm0"
BEGINNING = 1.0
"""When all begin to ask."""
PATIENCE = 20.0
"""Seconds that each of them waits."""


class Speed(NamedTuple):
    service: float
    """Seconds that the server is busy with a request."""
    way: float
    """Seconds to it, or back, on average."""


SPEEDS = {"near": Speed(0.0001, 0.0002), "far": Speed(0.0001, 0.002)}


class OneByOne(Network):
    """Requests are served in the order in which they arrive, and counted."""

    def __init__(self, world: RandomSimulation, speed: Speed) -> None:
        super().__init__(world, world.checker)
        self.speed = speed
        self.asked: Counter[type[Effect[Any]]] = Counter()
        self._free = 0.0

    def latency(self) -> float:
        return self.speed.way * (0.5 + self.cluster.rng.random())

    def send(self, task: Task, effect: Effect[Any]) -> None:
        self.asked[type(effect)] += 1
        self.cluster.after(self.latency(), self._come, Request(self, task, effect))

    def _come(self, request: Request) -> None:
        self._free = max(self.cluster.now, self._free) + self.speed.service
        self.cluster.after(self._free - self.cluster.now, request.arrive)


class Turn(NamedTuple):
    held: float
    asked: float
    player: str


class Player(Worker):
    """Has the job so many times, so many seconds each; or is told that it was not to be had."""

    def __init__(
        self, world: RandomSimulation, machine: Machine, rounds: int, hold: float, turns: list[Turn]
    ) -> None:
        super().__init__(world, machine)
        self.rounds = rounds
        self.seconds = hold
        self.turns = turns

    def run(self, rounds: Iterator[int]) -> Op[None]:
        yield from perform(Wait(BEGINNING))
        for _ in rounds:
            asked = self.sim.now
            lease = yield from self.begin(VM, JobSpec("", job=Job.MODIFY), PATIENCE)
            if lease is not None:
                self.turns.append(Turn(self.sim.now, asked, self.machine.name))
                yield from perform(Wait(self.seconds))
                yield from self.end(lease)


@pytest.fixture
def world(seed: int, speed: str, monkeypatch: pytest.MonkeyPatch) -> RandomSimulation:
    monkeypatch.setattr("distjob.testing.sim.scheduler.MAX_STEPS", 3_000_000)
    world = RandomSimulation(seed, CROWD)
    world.ttl, world.max_queued = 10.0, 0
    world.network = OneByOne(world, SPEEDS[speed])
    monkeypatch.setattr(world, "jitter", lambda: world.rng.random() * 0.00002)
    return world


def enter(world: RandomSimulation, players: int, rounds: int, hold: float) -> list[Turn]:
    """Let so many controllers play; returns their turns, of which there are none yet."""
    turns: list[Turn] = []
    for number in range(players):
        machine = workload.start_client(world)
        machine.name = f"player {number}"
        player = Player(world, machine, rounds, hold, turns)
        player.task = machine.spawn("play", player.run(iter(range(rounds))))
    return turns


def waiting(world: RandomSimulation) -> int:
    found = world.server.read(VM)
    return len(decode(VM, found.version, found.value).queue)


@pytest.mark.parametrize("speed", SPEEDS)
@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize(
    ("players", "rounds", "hold"),
    [
        (10, 20, 0.005),
        pytest.param(40, 10, 0.002, marks=pytest.mark.second_tier),
        pytest.param(100, 4, 0.002, marks=pytest.mark.second_tier),
    ],
)
def test_none_of_a_crowd_starves(
    world: RandomSimulation, players: int, rounds: int, hold: float
) -> None:
    """A fair turn is the time in which each has the job once."""
    turns = enter(world, players, rounds, hold)
    world.run_until(1000.0, lambda: workload.all_workers_done(world))
    assert len(turns) == players * rounds
    fair = (turns[-1].held - turns[0].held) / (len(turns) - 1) * players
    assert max(turn.held - turn.asked for turn in turns) <= 1.5 * fair


@pytest.mark.parametrize("speed", SPEEDS)
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.second_tier
def test_a_herd_is_in_line_and_out_of_it_by_three_requests_each(world: RandomSimulation) -> None:
    """A hundred get in line at one moment, and give up at another.

    If all compared until they were first, each would be refused some 50 times.
    """
    herd = 100
    enter(world, herd + 1, 1, 2 * PATIENCE)
    for moment, left in ((BEGINNING, herd), (BEGINNING + PATIENCE, 0)):
        world.run_until(moment - 0.1)
        world.network.asked.clear()
        world.run_until(moment + 1.0, lambda left=left: waiting(world) == left)
        assert waiting(world) == left
        asked = world.network.asked
        assert asked[Commit] + asked[Append] + asked[Read] <= 3 * herd + 3
