"""Tests of `Listening` in virtual time, with subscriptions that fail, hang, resume or lose events.

Every event that was sent must be received, or be followed by `Missed`. This also holds when the
receiver is cancelled or interrupted. No task may busy-loop.

`Listening` receives a store's events from subscriptions. A vital subscription is
one that carries wake-ups. `Missed` tells the receiver that events may have been lost. "s" is the
only session.
"""

from __future__ import annotations

import heapq
import random
from collections.abc import Callable, Collection, Sequence
from typing import Any

import pytest

from distjob.backend.connection import StoreError
from distjob.backend.inbox import Inbox
from distjob.backend.lifecycle import Lifecycle
from distjob.backend.subscriptions import Listening
from distjob.store import Event, Missed, Woken
from support.virtual_time import Cancelled, SimRuntime, SimTask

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
    """Sends events to the open subscriptions, and keeps them for those that resume."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.subscribed: set[SimSubscription] = set()
        self.sent: list[Event] = []
        self.down_until = 0.0

    def send(self) -> None:
        self.sent.append(event := Woken("vm", len(self.sent) + 1, None))
        for subscription in self.subscribed:
            subscription.arrive(event)

    @property
    def down(self) -> bool:
        return self.scheduler.now < self.down_until


class SimSubscription:
    """A simulated subscription. If ``resumes`` is true, it loses no events when it reconnects."""

    def __init__(self, runtime: SimRuntime, server: Server, *, vital: bool, resumes: bool) -> None:
        self.vital = vital
        self.resumes = resumes
        self.opened = 0
        self._runtime = runtime
        self._server = server
        self._pending: list[tuple[str, Event]] = []
        self._other_messages = 0
        self._resume_position = 0
        self._hung = False
        self._disconnected = False

    async def open(self) -> bool:
        """Subscribe, and return whether events may have been lost since the last subscription."""
        rng = self._server.scheduler.rng
        await self._runtime.sleep(rng.choice((0.001, 0.01, 0.3)))
        if self._server.down:
            raise StoreError("the server is down")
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
            raise StoreError("disconnected")
        if not self._pending and not self._other_messages:
            return None
        self._other_messages = 0
        events, self._pending = self._pending, []
        return events

    async def prod(self) -> None:
        """Ping the server, which answers unless it is down or the subscription hangs."""
        if not self._hung and not self._server.down:
            self._other_messages += 1
            self._runtime.wakeup.set()

    def when_readable(self) -> int | None:
        return None

    def pause(self) -> float:
        """Return the time until the next poll: never, as ``wakeup`` wakes the receiver."""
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
            self._runtime.wakeup.set()

    def disconnect(self) -> None:
        self._disconnected = self in self._server.subscribed
        self._server.subscribed.discard(self)
        self._runtime.wakeup.set()

    def hang(self) -> None:
        """Stop delivering messages without reporting an error."""
        self._hung = True


class SimStoreConnection:
    """Has one vital subscription (one of two, unless it resumes) and sometimes a non-vital one."""

    def __init__(self, runtime: SimRuntime, scheduler: Scheduler) -> None:
        rng = scheduler.rng
        self.server = Server(scheduler)
        resumes = rng.random() < 0.3
        self.vital = [
            SimSubscription(runtime, self.server, vital=True, resumes=resumes)
            for _ in range(1 if resumes else 2)
        ]
        self.other = SimSubscription(runtime, Server(scheduler), vital=False, resumes=False)
        self.with_other = rng.random() < 0.5
        self._runtime = runtime

    async def feeds(self) -> Collection[SimSubscription]:
        await self._runtime.sleep(0.001)
        rng = self.server.scheduler.rng
        if rng.random() < 0.1:
            raise StoreError("feed discovery failed")
        return [rng.choice(self.vital), *([self.other] if self.with_other else [])]


class Simulation:
    """One run, with a receiver that is cancelled and interrupted at random."""

    def __init__(self, seed: int, listening: type[Listening] = Listening) -> None:
        self.scheduler = scheduler = Scheduler(seed)
        self.runtime = SimRuntime(scheduler, lambda: scheduler.now)
        self.store_connection = SimStoreConnection(self.runtime, scheduler)
        self.inbox = Inbox()
        self.listening = listening(
            self.store_connection,
            self.runtime,
            self.inbox,
            Lifecycle(self.runtime),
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
                for event in await self.listening.receive(
                    "s", self.scheduler.rng.choice((0.0, 5.0))
                ):
                    self.received_events.append((self.scheduler.now, event))
            except StoreError:
                self.fault_times.append(self.scheduler.now)
                await self.runtime.sleep(0.1)
            if self.scheduler.now == started:
                await self.runtime.sleep(0.01)

    def start(self) -> None:
        def on_done(_: object, error: BaseException | None) -> None:
            assert isinstance(error, Cancelled), error
            self.start()

        self.receiving = SimTask(self.scheduler, self.receive(), on_done)

    def inject_fault(self) -> None:
        """Inject a random fault, or none, and schedule the next call."""
        rng, store_connection = self.scheduler.rng, self.store_connection
        if self.faulty:
            match rng.randrange(8):
                case 0:
                    rng.choice([*store_connection.vital, store_connection.other]).disconnect()
                case 1:
                    rng.choice([*store_connection.vital, store_connection.other]).hang()
                case 2:
                    store_connection.server.down_until = self.scheduler.now + rng.random() * 5
                    for subscription in store_connection.vital:
                        subscription.disconnect()
                case 3 if self.receiving:
                    self.receiving.cancel()
                case 4:
                    self.listening.interrupt()
            self.scheduler.after(rng.random() * 2, self.inject_fault)

    def send_events(self) -> None:
        self.store_connection.server.send()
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
            min(after, default=len(self.store_connection.server.sent) + 1)
            if last_missed >= 0
            else 0
        )
        return [
            event.version
            for event in self.store_connection.server.sent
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
    assert any(
        subscription.opened > 3
        for simulation in simulations
        for subscription in simulation.store_connection.vital
    )


class NeverPings(Listening):
    """A mutant that never checks whether a silent subscription is alive."""

    async def _check_silence(self, subscription: Any) -> None: ...


class DropsMissed(Listening):
    """A mutant that discards the `Missed` event after it opens a subscription."""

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
