"""Simulate libvirt on three hosts around the real rules of the hook and the lock driver's agent.

Each operation of libvirt is a generator, and a seeded scheduler advances one at a time. Requests to
the store get lost before or after they are applied, agents die at any step, and migrations are
interrupted at any phase. The guest has a *version*, which each resume raises. A process's memory
has the version with which it last ran, or that it received.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import dataclass, field
from random import Random

from distjob import Placement, WrongHost
from distjob.hypervisor import resumes
from distjob.hypervisor.resumes import Context, Copy, Decision
from distjob.placement import rules

VM, NAME = "vm", "web"
UNKNOWN = "unknown"
"""The driver's state for a pause without the agent."""
Steps = Generator[None, None, bool]


class Violation(Exception):
    """A guarantee is broken."""


@dataclass(eq=False)
class Process:
    copy: Copy
    """The agent's saved state."""
    version: int | None
    """None while it waits for its memory, or before it boots."""
    running: bool = False


@dataclass(eq=False)
class Host:
    name: str
    process: Process | None = None
    state: str = ""
    """The driver's state, which libvirt keeps even after the process has ended."""
    busy: bool = False
    """Whether libvirt has a job for the guest."""
    deciding: bool = False
    ended: list[Process] = field(default_factory=list)


class World:
    """One run. `run` raises `Violation`."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.hosts = [Host(name) for name in "abc"]
        self.placement = Placement(vm=VM)
        self.version = self.resumed = 0
        self.fault_rate = self.rng.choice((0.05, 0.2))
        self.memory_is_lost = False
        """Whether the only process that could continue may have been ended."""

    def run(self, steps: int = 300) -> None:
        operations = (self.start, self.resume, self.migrate) * 3 + (
            *(self.pause, self.resume, self.attach, self.settle, self.settle, self.sync),
            *[self.destroy, self.power_off] * self.rng.randrange(2),
        )
        actors: list[Iterator[None]] = []
        for _ in range(steps):
            if not actors or self.rng.random() < 0.3:
                actors.append(self.as_job(self.rng.choice(operations), self.rng.choice(self.hosts)))
            if next(actor := self.rng.choice(actors), "done"):
                actors.remove(actor)
        for actor in actors:
            list(actor)
        self.check_recovery()

    def as_job(self, operation, host: Host) -> Iterator[None]:
        if operation == self.settle:
            yield from operation(host)
        elif not host.busy:
            host.busy = True
            yield from operation(host) or ()
            host.busy = False

    def fails(self) -> bool:
        return self.rng.random() < self.fault_rate

    # -- the agent ---------------------------------------------------------------------------------

    def decide(self, host: Host, process: Process, begin) -> Steps:
        """Run a decision as the agent does. Return whether the driver gets a positive answer."""
        while host.deciding:
            if not self.rng.randrange(20):
                return False
            yield
        host.deciding = True
        context = Context(host.name, 0.0, f"{self.rng.getrandbits(64):x}")
        allowed = yield from self.perform(process, begin(process.copy, context))
        host.deciding = False
        return allowed

    def perform(self, process: Process, decision: Decision) -> Steps:
        try:
            step = next(decision)
            while True:
                yield
                if self.fails():  # the agent dies, or its request does not reach the store
                    return False
                if isinstance(step, Copy):
                    process.copy = step
                else:
                    self.change(step.edit(self.placement))
                    if self.fails():
                        return False
                step = decision.send(True)  # noqa: FBT003
        except WrongHost:
            process.copy = resumes.refused(process.copy)
            return False
        except StopIteration as stop:
            process.copy = stop.value
            return not self.fails()

    def change(self, new: Placement | None) -> None:
        if new is not None:
            self.placement = rules.decode(VM, 1, rules.encode(new))

    def settle(self, host: Host) -> Iterator[None]:
        for process in filter(None, (*host.ended, host.process)):

            def begin(copy: Copy, context: Context, process: Process = process) -> Decision:
                if copy.is_settled:
                    return copy
                return (yield from resumes.settle(copy, context, alive=process is host.process))

            if not process.copy.is_settled:
                yield from self.decide(host, process, begin)

    # -- libvirt -----------------------------------------------------------------------------------

    def spawn(self, host: Host, *, admit_as_target: bool, incoming: bool) -> bool:
        new = rules.start(self.placement, host.name, NAME, 0.0, incoming=admit_as_target)
        if new is not None:
            self.change(new)
            host.process = Process(Copy(VM, NAME, incoming), None)
        return new is not None

    def end(self, host: Host) -> None:
        host.ended.append(host.process)
        host.process = None
        if not self.fails():
            self.change(rules.release(self.placement, host.name))

    def start(self, host: Host) -> Iterator[None]:
        """Boot or restore. The hook can take a boot for the target of a migration."""
        restore = self.rng.random() < 0.3
        mistaken = not restore and self.rng.random() < 0.3
        if host.process or not self.spawn(host, admit_as_target=mistaken, incoming=restore):
            return
        if len(self.placement.claims) == 1 and self.fails():  # the driver is enabled afterwards
            host.process.running, host.process.version, host.state = True, self.version, ""
        elif not (yield from self.start_cpus(host)):
            self.end(host)
            return
        self.memory_is_lost = False

    def start_cpus(self, host: Host) -> Steps:
        process, state = host.process, host.state
        if not (yield from self.decide(host, process, lambda c, x: resumes.resume(c, state, x))):
            return False
        host.state = ""
        yield
        if any(other.process and other.process.running for other in self.hosts):
            raise Violation("two copies run")
        if process.version not in (None, self.version):
            raise Violation("an outdated copy runs")
        self.version, self.resumed = self.version + 1, self.resumed + 1
        process.running, process.version = True, self.version
        return True

    def pause(self, host: Host) -> None:
        if host.process and host.process.running:
            host.process.running = False
            host.state = UNKNOWN if self.fails() else resumes.state_of(host.process.copy, host.name)

    def resume(self, host: Host) -> Iterator[None]:
        if host.process and not host.process.running:
            yield from self.start_cpus(host)

    def attach(self, host: Host) -> Iterator[None]:
        if host.process and host.process.running:
            yield from self.decide(host, host.process, lambda c, x: resumes.resume(c, "", x))

    def migrate(self, source: Host) -> Iterator[None]:
        target = self.rng.choice([host for host in self.hosts if host is not source])
        if not (process := source.process):
            return
        was_running, state = process.running, source.state
        if was_running:
            if not (yield from self.decide(source, process, resumes.migrate)):
                return
            state = resumes.state_of(process.copy, source.name)
        yield
        if target.busy or target.process:
            return
        if self.spawn(target, admit_as_target=True, incoming=True):
            target.busy, target.state = True, state or target.state
            succeeded = yield from self.switch_over(source, target, was_running=was_running)
            target.busy = False
            yield
            if succeeded and not self.fails():  # otherwise the reply or the next call is lost
                self.end(source)
            elif was_running and not process.running and not self.fails():
                yield from self.start_cpus(source)

    def switch_over(self, source: Host, target: Host, *, was_running: bool) -> Steps:
        yield
        if not self.fails():
            self.pause(source)
            if was_running and self.fails():  # the source's daemon is down, and misses the pause
                source.state = ""
            target.process.version = source.process.version
            yield
            if not self.fails():
                stays_paused = not was_running or self.rng.random() < 0.3
                if stays_paused or (yield from self.start_cpus(target)):
                    return True
                self.memory_is_lost |= target.process.copy.has_run
        self.end(target)
        return False

    # -- the operator ------------------------------------------------------------------------------

    def destroy(self, host: Host) -> None:
        if host.process:
            self.memory_is_lost = True
            self.end(host)

    def sync(self, host: Host) -> None:
        if not host.process:
            self.change(rules.release(self.placement, host.name))

    def power_off(self, host: Host) -> None:
        """Fence the host. The operator accepts that a remaining copy may be outdated."""
        if host.deciding or any(other.busy for other in self.hosts if other is not host):
            return
        host.process, host.state, host.ended, self.memory_is_lost = None, "", [], True
        self.change(rules.release_powered_off(self.placement, host.name))
        for other in self.hosts:
            if other.process:
                other.process.version = self.version

    def check_recovery(self) -> None:
        """Without faults, the documented steps leave one running copy, and then nothing."""
        self.fault_rate = 0
        for host in self.hosts:
            list(self.settle(host))
            self.sync(host)
        copies = [host for host in self.hosts if host.process]
        copies.sort(
            key=lambda host: (host.process.running, host.name not in self.placement.outdated)
        )
        for host in copies[:-1]:
            self.end(host)
        if copies:
            list(self.resume(copies[-1]))
            if not (copies[-1].process.running or self.memory_is_lost):
                raise Violation("the current copy cannot be resumed")
            self.end(copies[-1])
        if self.placement != Placement(vm=VM):
            raise Violation("the placement outlives the guest")
