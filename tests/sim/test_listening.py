"""Tests of `Listening` in virtual time, with feeds that disconnect, hang, resume or lose events.

Every event that was sent must be received, or be followed by `Missed`. This also holds when the
receiver is cancelled or interrupted. No task may busy-loop.

`Listening` receives a store's events from feeds (subscriptions). A vital feed is one that carries
wake-ups. `Missed` tells the receiver that events may have been lost. "s" is the only session.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Collection, Sequence
from typing import Any

import pytest

from distjob.backend.inbox import Inbox
from distjob.backend.life import Life
from distjob.backend.listening import Listening
from distjob.backend.source import Fault
from distjob.store import Event, Missed, Woken
from support.virtual_time import Cancelled, SimTask, SimWorld

SILENCE_TIMEOUT = 1.0
FAULT_DURATION = 60.0
"""The virtual seconds for which a run injects faults and sends events."""


class Scheduler:
    """Runs callbacks in the order of their virtual time."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.steps = 0
        self._queue: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._entries = 0

    def after(self, seconds: float, callback: Callable[..., None], *args: Any) -> None:
        self._entries += 1
        heapq.heappush(self._queue, (self.now + seconds, self._entries, callback, args))

    def jitter(self) -> float:
        return self.rng.random() * 0.001

    def run(self, until: float) -> None:
        while self._queue and self._queue[0][0] <= until:
            self.steps += 1
            self.now, _, callback, args = heapq.heappop(self._queue)
            callback(*args)
        self.now = until


class Server:
    """Sends events to the subscribed feeds, and keeps them for feeds that resume."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.subscribed: set[SimFeed] = set()
        self.sent: list[Event] = []
        self.down_until = 0.0

    def send(self) -> None:
        self.sent.append(event := Woken("vm", len(self.sent) + 1, None))
        for feed in self.subscribed:
            feed.arrive(event)

    @property
    def down(self) -> bool:
        return self.scheduler.now < self.down_until


class SimFeed:
    """A simulated subscription. If ``resumes`` is true, it loses no events when it reconnects."""

    def __init__(self, world: SimWorld, server: Server, *, vital: bool, resumes: bool) -> None:
        self.vital = vital
        self.resumes = resumes
        self.opened = 0
        self._world = world
        self._server = server
        self._pending: list[tuple[str, Event]] = []
        self._other_messages = 0
        self._resume_position = 0
        self._hung = False
        self._disconnected = False

    async def open(self) -> bool:
        """Subscribe, and return whether events may have been lost since the feed was last open."""
        rng = self._server.scheduler.rng
        await self._world.sleep(rng.choice((0.001, 0.01, 0.3)))
        if self._server.down:
            raise Fault("the server is down")
        self.opened += 1
        self._hung = self._disconnected = False
        if not self.resumes:
            self._pending.clear()
        else:
            self._pending += [("s", event) for event in self._server.sent[self._resume_position :]]
            self._resume_position = len(self._server.sent)
        self._server.subscribed.add(self)
        return not self.resumes

    async def take(self) -> Sequence[tuple[str, Event]] | None:
        if not self._pending and self._disconnected:
            raise Fault("disconnected")
        if not self._pending and not self._other_messages:
            return None
        self._other_messages = 0
        events, self._pending = self._pending, []
        return events

    async def prod(self) -> None:
        """Ping the server, which answers unless it is down or the feed hangs."""
        if not self._hung and not self._server.down:
            self._other_messages += 1
            self._world.bell.ring()

    def when_readable(self) -> int | None:
        return None

    def pause(self) -> float:
        """Return the time until the next poll: never, as ``bell`` wakes the receiver."""
        return float("inf")

    async def close(self) -> None:
        self._server.subscribed.discard(self)

    def arrive(self, event: Event) -> None:
        if not self._hung:
            self._resume_position = len(self._server.sent)
            if self.vital:
                self._pending.append(("s", event))
            else:
                self._other_messages += 1
            self._world.bell.ring()

    def disconnect(self) -> None:
        self._disconnected = self in self._server.subscribed
        self._server.subscribed.discard(self)
        self._world.bell.ring()

    def hang(self) -> None:
        """Stop delivering messages without reporting an error."""
        self._hung = True


class SimSource:
    """Offers one vital feed (one of two, unless it resumes) and sometimes a non-vital feed."""

    def __init__(self, world: SimWorld, scheduler: Scheduler) -> None:
        rng = scheduler.rng
        self.server = Server(scheduler)
        resumes = rng.random() < 0.3
        self.vital = [
            SimFeed(world, self.server, vital=True, resumes=resumes)
            for _ in range(1 if resumes else 2)
        ]
        self.other = SimFeed(world, Server(scheduler), vital=False, resumes=False)
        self.with_other = rng.random() < 0.5
        self._world = world

    async def feeds(self) -> Collection[SimFeed]:
        await self._world.sleep(0.001)
        rng = self.server.scheduler.rng
        if rng.random() < 0.1:
            raise Fault("feed discovery failed")
        return [rng.choice(self.vital), *([self.other] if self.with_other else [])]


class Simulation:
    """One run, with a receiver that is cancelled and interrupted at random."""

    def __init__(self, seed: int, listening: type[Listening] = Listening) -> None:
        self.scheduler = scheduler = Scheduler(seed)
        self.world = SimWorld(scheduler, lambda: scheduler.now)
        self.source = SimSource(self.world, scheduler)
        self.inbox = Inbox()
        self.listening = listening(
            self.source,
            self.world,
            self.inbox,
            Life(self.world),
            SILENCE_TIMEOUT,  # type: ignore[arg-type]
        )
        self.inbox.begin("s")
        self.received_events: list[tuple[float, Event]] = []
        self.fault_times: list[float] = []
        self.faulty = True
        self.receiving: SimTask | None = None
        self.interrupted_at = 0.0

    async def receive(self) -> None:
        while True:
            started = self.scheduler.now
            try:
                # hear() returns the session's events; its second argument is the timeout.
                for event in await self.listening.hear("s", self.scheduler.rng.choice((0.0, 5.0))):
                    self.received_events.append((self.scheduler.now, event))
            except Fault:
                self.fault_times.append(self.scheduler.now)
                await self.world.sleep(0.1)
            if self.scheduler.now == started:
                await self.world.sleep(0.01)

    def start(self) -> None:
        def on_done(_: object, error: BaseException | None) -> None:
            assert isinstance(error, Cancelled), error
            self.start()

        self.receiving = SimTask(self.scheduler, self.receive(), on_done)

    def inject_fault(self) -> None:
        """Inject a random fault, or none, and schedule the next call."""
        rng, source = self.scheduler.rng, self.source
        if self.faulty:
            match rng.randrange(8):
                case 0:
                    rng.choice([*source.vital, source.other]).disconnect()
                case 1:
                    rng.choice([*source.vital, source.other]).hang()
                case 2:
                    source.server.down_until = self.scheduler.now + rng.random() * 5
                    for feed in source.vital:
                        feed.disconnect()
                case 3 if self.receiving:
                    self.receiving.cancel()
                case 4:
                    self.listening.interrupt()
            self.scheduler.after(rng.random() * 2, self.inject_fault)

    def send_events(self) -> None:
        self.source.server.send()
        if self.faulty:
            self.scheduler.after(self.scheduler.rng.random() * 0.5, self.send_events)

    def run(self) -> None:
        self.start()
        self.send_events()
        self.inject_fault()
        self.scheduler.run(FAULT_DURATION)
        self.faulty = False
        self.scheduler.run(FAULT_DURATION + 20.0)
        if self.receiving:
            self.receiving.drop()

    def lost(self) -> list[int]:
        """Return the versions of the events that were neither received nor covered by `Missed`."""
        received = {event.version for _, event in self.received_events if isinstance(event, Woken)}
        last_missed = max(
            (
                number
                for number, (_, event) in enumerate(self.received_events)
                if isinstance(event, Missed)
            ),
            default=-1,
        )
        after = [
            event.version
            for _, event in self.received_events[last_missed:]
            if isinstance(event, Woken)
        ]
        # The last Missed covers every event before the first one received after it.
        first_after_missed = (
            min(after, default=len(self.source.server.sent) + 1) if last_missed >= 0 else 0
        )
        return [
            event.version
            for event in self.source.server.sent
            if isinstance(event, Woken)
            and event.version not in received
            and (last_missed < 0 or event.version > first_after_missed)
        ]


@pytest.mark.parametrize("seed", range(100))
def test_every_event_is_received_or_reported_as_missed(seed: int) -> None:
    simulation = Simulation(seed)
    simulation.run()
    assert not simulation.lost()
    assert simulation.received_events, "no event was received"
    assert simulation.scheduler.steps < 40_000, "a task is busy-looping"


def test_runs_include_faults_missed_events_and_reconnections() -> None:
    simulations = [Simulation(seed) for seed in range(40)]
    for simulation in simulations:
        simulation.run()
    assert any(simulation.fault_times for simulation in simulations)
    assert any(
        isinstance(event, Missed)
        for simulation in simulations
        for _, event in simulation.received_events
    )
    assert any(feed.opened > 3 for simulation in simulations for feed in simulation.source.vital)


class NeverPings(Listening):
    """A mutant that never checks whether a silent feed is alive."""

    async def _check_silence(self, subscription: Any) -> None: ...


class DropsMissed(Listening):
    """A mutant that discards the `Missed` event after it opens a feed."""

    async def _open(self, subscription: Any) -> None:
        await super()._open(subscription)
        self._inbox.take("s")


@pytest.mark.parametrize(("mutant", "first_seed"), [(NeverPings, 24), (DropsMissed, 0)])
def test_mutant_loses_events(mutant: type[Listening], first_seed: int) -> None:
    """``first_seed`` is known to expose the bug. Later seeds are tried in case its run changes."""
    for seed in range(first_seed, 100):
        simulation = Simulation(seed, mutant)
        simulation.run()
        if simulation.lost():
            return
    pytest.fail("the mutant lost no event in any run")
