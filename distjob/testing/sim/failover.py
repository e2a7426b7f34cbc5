"""Simulated worlds whose store loses its last writes at a fail-over.

Replication stalls, and later the replica is promoted with the data that it had. Some controllers
keep using the old primary for a while. The store behaves as the Redis backend does: the old primary
renews no session, the new one pauses grants, and replicated values need a replica that follows.

The judges of world.py compare each commit with the one before it, which a loss of writes breaks.
These worlds check only what the users can observe:

    one holder   two leases for one slot are valid at the same moment
    owner loss   a job that outlives its owner was acknowledged, and no replica has it
    in time      a waiter is not granted a free slot, although no fault or pause prevents it
    no surprise  an operation raises an error that is not distjob's

To replay one: ``python -m distjob.testing.sim.failover SEED``
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import combinations
from typing import Any

from distjob.errors import BackendUnavailable, DistjobError
from distjob.protocol import lease as holding
from distjob.protocol.async_job import detach_job
from distjob.protocol.begin import JobSpec, begin
from distjob.protocol.effects import (
    Append,
    Commit,
    Effect,
    KeepAlive,
    Op,
    OpenSession,
    Wait,
    perform,
)
from distjob.protocol.housekeeping import callback_loop, housekeeping_loop
from distjob.protocol.keepalive import keepalive_loop
from distjob.protocol.state import HeldJob
from distjob.rules.codec import decode
from distjob.rules.jobs import AgentJob, AsyncJob, Job, OnOwnerLoss
from distjob.rules.pause import due
from distjob.store import Committed, Gone, Marked, Paused, Recovered, Reply, Settled, Versioned
from distjob.testing.sim import mishaps
from distjob.testing.sim.machine import Machine
from distjob.testing.sim.network import Network, SimServer
from distjob.testing.sim.profiles import Profile
from distjob.testing.sim.workers import begins
from distjob.testing.sim.world import World

PROFILE = Profile(name="failover", refused=0.01, unheard=0.02, late=0.01, drift=0.03)
SPAN = 20.0
"""Virtual seconds during which the users begin jobs."""
PROMPT = 1.5
"""Seconds within which a waiter must be granted a free slot when nothing is wrong."""


class Replicated(SimServer):
    """A server whose data can be copied to a replica."""

    paused_until = 0.0

    def replica(self) -> Replicated:
        """Return a server with the data that this one has now."""
        other = copy.copy(self)  # the numbers of settlings stay shared: Redis restores them
        vars(other).update(_values=dict(self._values), _sessions=copy.deepcopy(self._sessions))
        return other

    def promote(self, old: Replicated) -> None:
        """Replace ``old``. Versions follow the clock, and session ids are never used twice."""
        self._version, self._opened = old._version + 10_000, old._opened


class LossyNetwork(Network):
    """A primary with one replica. With ``pauses`` false, grants continue after a fail-over."""

    server: Replicated

    def __init__(self, world: World, server: Replicated, *, pauses: bool) -> None:
        super().__init__(world, server, PROFILE)
        self.tells_ends = False
        self.primary = server
        self.stalled: Replicated | None = None
        """The replica, while it receives no writes."""
        self.behind: dict[Machine, Replicated] = {}
        """The controllers that still use an old primary."""
        self.epoch = 0
        self._pauses = pauses
        self._opened_in: dict[str, int] = {}

    def heal(self) -> None:
        """Lose no more requests or replies."""
        self.faulty = False

    def stall(self) -> None:
        """Stop replication."""
        self.stalled = self.stalled or self.primary.replica()

    def fail_over(self) -> None:
        """Promote the replica. Each controller finds out at a moment of its own."""
        world, old = self.world, self.primary
        self.server = self.primary = self.stalled or old.replica()
        self.primary.promote(old)
        self.stalled = None
        self.epoch += 1
        world.seen["lost writes"] += self.primary.scan() != old.scan()
        if self._pauses:
            longest = max(machine.state.ttl for machine in world.machines)
            self.primary.paused_until = world.now + longest
        for machine in world.machines:
            self.behind.setdefault(machine, old)
            world.after(world.rng.random() ** 3 * world.ttl, self._switch, machine)
            if world.rng.random() < 0.2:
                mishaps.cut(world, machine)

    def _switch(self, machine: Machine) -> None:
        # The news of the fail-over may never reach a controller's listener.
        if self.behind.pop(machine, None) and self.world.rng.random() < 0.5:
            self._disconnect(machine)

    def apply(self, machine: Machine, effect: Effect[Any], settled: int) -> Any:
        if isinstance(effect, KeepAlive | OpenSession):
            self._switch(machine)  # a majority confirms the primary first
        self.server = self.behind.get(machine, self.primary)
        try:
            reply = super().apply(machine, effect, settled)
        finally:
            self.server = self.primary
        if isinstance(effect, OpenSession):
            self._opened_in[reply] = self.epoch
        elif isinstance(effect, KeepAlive) and self._opened_in[effect.session] != self.epoch:
            return reply and Recovered(self.epoch)
        return reply

    def _commit(self, effect: Commit, settled: int) -> Any:
        server, value = self.server, effect.value
        if server.alive(effect.author) and settled != server.settled[effect.author]:
            return Settled()
        pause = server.paused_until - self.world.now
        if isinstance(value, Marked) and value.exclusive and pause > 0:
            self.world.seen["paused"] += 1
            return Paused(pause, "the simulated store has failed over")
        reply: Reply = server.commit(effect.vm, effect.expected, value, effect.author, effect.wake)
        if isinstance(reply, Committed):
            for session in sorted(effect.wake):
                if self.behind.get(self.world.watch.homes[session], self.primary) is server:
                    self._drain(session)
            followed = server is self.primary and self.stalled is None
            if isinstance(value, Marked) and value.replicated and not followed:
                self.world.seen["not replicated"] += 1
                return BackendUnavailable("simulated: no replica confirms", unanswered=True)
        return reply

    def _append(self, effect: Append, settled: int) -> Versioned | Gone | Settled:
        if self.server.alive(effect.author) and settled != self.server.settled[effect.author]:
            return Settled()
        return self.server.append(effect.vm, effect.line, effect.author)


class FailoverWorld(World):
    """One world with one to three fail-overs. `run` raises `Violated` if a check fails."""

    net: LossyNetwork

    def __init__(self, seed: int, *, pauses: bool = True, trace: bool = False) -> None:
        super().__init__(seed, PROFILE, trace=trace)
        self.max_queued = 0
        self.server = Replicated(lambda: self.now)
        self.net = LossyNetwork(self, self.server, pauses=pauses)
        self._leases: dict[HeldJob, Machine] = {}
        self._due_since: dict[str, float] = {}

    @property
    def replay(self) -> str:
        return f"python -m distjob.testing.sim.failover {self.seed}"

    def _run(self) -> None:
        rng, users = self.rng, []
        for name in "abcde"[: rng.randint(2, 5)]:
            machine = Machine(self, name)
            machine.state.pauses, machine.state.ttl = True, self.ttl * rng.choice((0.5, 1.0, 1.0))
            self.machines.append(machine)
            for op in (keepalive_loop, housekeeping_loop, callback_loop):
                machine.run(op.__name__, op(machine.state))
            users += [machine.run(f"w{n}", self._use(machine)) for n in range(rng.randint(1, 3))]
        for _ in range(rng.randint(1, 3)):
            stall = rng.uniform(0.5, SPAN / 2)
            self.after(stall, self.net.stall)
            self.after(stall + rng.uniform(0.1, self.ttl), self.net.fail_over)
        for fault in rng.sample((mishaps.crash, mishaps.sleep, mishaps.cut), rng.randint(0, 2)):
            self.after(rng.uniform(0.5, SPAN / 2), fault, self, rng.choice(self.machines))
        self.after(SPAN / 2, self.net.heal)
        self._every(0.25, self._check_waiters)
        self._go_on(200.0, lambda: self._check_leases() or all(user.done for user in users))
        if not all(user.done for user in users):
            self.watch.fail("in time", "a user's call never returned")

    def _every(self, seconds: float, check: Callable[[], None]) -> None:
        check()
        self.after(seconds, self._every, seconds, check)

    def _use(self, machine: Machine) -> Op[None]:
        """Begin, hold and end random jobs."""
        rng, state = self.rng, machine.state
        while self.now < SPAN:
            yield from perform(Wait(rng.random() * 0.5))
            vm, wish = rng.choice(self.vms), rng.choice(_WISHES)
            wait = rng.choice((None, 1.0, 2 * self.ttl))
            with suppress(DistjobError):
                if (held := (yield from begins(state, vm, wish, wait))) is None:
                    continue
                if held.ticket.stays and not wish.adopts:
                    self._check_replicated(held)
                yield from self._hold(machine, held)

    def _hold(self, machine: Machine, held: HeldJob) -> Op[None]:
        rng, state = self.rng, machine.state
        self._leases[held] = machine
        self.seen["granted"] += 1
        self.log(machine.name, f"holds {held.ticket.id} of {held.vm}")
        epoch = self.net.epoch
        longest = 4 * self.ttl if self.net.stalled else 2 * self.ttl  # a lost grant is held on
        yield from perform(Wait(rng.choice((0.1, 0.5, longest)) * rng.random()))
        self.seen["survived"] += epoch != self.net.epoch and held.is_valid(state.clock.monotonic())
        if held.is_async and rng.random() < 0.5:
            step = JobSpec(
                "step", job=Job.ASYNC_NESTED, kind=AsyncJob.BACKUP, parent=held.ticket.id
            )
            with suppress(DistjobError):
                yield from self._hold(machine, (yield from begin(state, held.vm, step, 1.0)))
        del self._leases[held]
        yield from (detach_job if held.is_async and rng.random() < 0.2 else holding.end)(
            state, held
        )

    def _check_leases(self) -> bool:
        """Run after every step."""
        valid = [h for h, m in self._leases.items() if m.up and h.is_valid(m.clock.monotonic())]
        for one, other in combinations(valid, 2):
            if one.vm == other.vm and set(one.fence.own) & set(other.fence.own):
                both = f"{one.ticket.id} and {other.ticket.id}"
                self.watch.fail("one holder", f"{one.vm}: the leases of {both} are both valid")
        return False

    def _check_replicated(self, held: HeldJob) -> None:
        found = (self.net.stalled or self.net.primary).read(held.vm)
        running = decode(held.vm, found.version, found.value).async_
        alive = self.net.primary.alive(held.session.id)
        if alive and not (running and running.outlives):
            self.watch.fail("owner loss", f"{held.vm}: no replica has {held.ticket.id}")

    def _check_waiters(self) -> None:
        """A due waiter claims its job when the pause ends."""
        primary = self.net.primary
        waiting = [
            ticket
            for vm, found in primary.scan()
            for ticket in due(decode(vm, found.version, found.value))
            if primary.alive(ticket.session)
            # A fail-over can bring back a ticket that has left. The next commit removes it.
            and (vm, ticket.id) in self.watch.homes[ticket.session].state.cleanup.in_flight
        ]
        self._due_since = {t.id: self._due_since.get(t.id, self.now) for t in waiting}
        self.seen["due"] += len(waiting)
        calm = max(primary.paused_until, self.disturbed, SPAN / 2)
        for ticket, since in self._due_since.items():
            if self.now > max(since, calm) + PROMPT:
                self.watch.fail("in time", f"{ticket} waits for a free slot")


_LONG: dict[str, Any] = {"job": Job.ASYNC, "kind": AsyncJob.BACKUP}
_WISHES = (
    *(JobSpec("sync", job=job) for job in (Job.MODIFY, Job.QUERY, Job.QUERY)),
    JobSpec("agent", agent=AgentJob.QUERY),
    JobSpec("both", job=Job.QUERY, agent=AgentJob.QUERY),
    JobSpec("async", **_LONG),
    JobSpec("orphaning", on_owner_loss=OnOwnerLoss.ORPHAN, **_LONG),
    JobSpec("adopt", adopts=True, **_LONG),
)

if __name__ == "__main__":
    sys.stdout.write(f"{FailoverWorld(int(sys.argv[1]), trace=True).run().story()}\n")
