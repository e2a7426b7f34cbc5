"""The lock driver's campaign: interrupted migrations and careless resumes on three hosts.

In a round, each guest gets one operation, mostly a migration that is interrupted at one of its
phases. At that moment of one migration, a daemon, an agent or the store is also killed or frozen.
After each operation, paused copies are resumed at random and at the same time. Some rounds end
with the documented repair; after the others, the next operation meets what is left.
"""

from __future__ import annotations

import signal
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from random import Random
from typing import Any, NamedTuple, TypeVar

import distjob
from distjob._util import clock
from distjob.testing.campaign.target import Target
from support.fixtures.hosts import HookedHost
from support.libvirt_campaign.migration import (
    MOMENTS,
    PEER_MOMENTS,
    Interruption,
    connected,
    migrate,
)
from support.lock_driver import Fleet, frozen
from support.servers import require_libvirt

T = TypeVar("T")

GUESTS = ("web-1", "web-2", "web-3", "web-4")
BALLAST = 3
"""MiB of data in each guest, and thus the seconds for which a throttled migration copies."""
PATIENCE = 3
"""Seconds after which hooks and agents give up on the store. Long faults last longer."""
AGENT_SILENCE = 10
"""Seconds after which the driver gives up on the agent."""
TIMEOUT = 300.0
FAULTS = tuple(
    f"{who} {how}" for who in ("daemon", "agent", "store") for how in ("killed", "frozen")
)
PHASES = (
    *((moment, False) for moment in MOMENTS),
    *((moment, True) for moment in PEER_MOMENTS),
    *(("finish reply", peer_to_peer) for peer_to_peer in (False, True)),  # the hardest one, again
)
"""Where a migration is interrupted, and whether it is peer-to-peer."""
MIGRATE = "migration"
_WHILE_RUNNING = {MIGRATE: 12, "suspend": 3, "destroy": 1, "second start": 1}
_WHILE_PAUSED = {MIGRATE: 1, "resume": 1}
_OUTCOMES = {
    "refused by the driver": ("is outdated", "is also on host"),
    "refused by the hook": ("is on host",),
    "store unreachable": ("cannot check guest", "cannot read the state"),
    "agent unreachable": ("the agent does not answer",),
    "libvirt error": ("",),
}
"""The outcomes of a failed call, with parts of libvirt's message. The first match counts."""


class Operation(NamedTuple):
    kind: str
    guest: str
    source: HookedHost
    target: HookedHost
    moment: str
    cut: bool
    peer_to_peer: bool
    stay_paused: bool
    resumes: Sequence[HookedHost]
    """The hosts on which a paused copy is resumed afterwards."""

    def __str__(self) -> str:
        text = f"{self.kind} of {self.guest} on {self.source.name}"
        return f"{text} to {self.target.name}, {self.phase}" if self.kind == MIGRATE else text

    @property
    def phase(self) -> str:
        how = "peer-to-peer" if self.peer_to_peer else "managed"
        return f"{how}, cut at {self.moment}" if self.cut else f"{how}, not cut"


class ResumeCampaign:
    """One campaign on the hosts of ``fleet``, with or without the driver. Call `close` at the end.

    ``outcomes`` counts the operations by kind and outcome, ``resumes`` the random resumes by
    outcome, ``phases`` the migrations by their interruption, and ``events`` the faults and repairs.
    """

    def __init__(self, fleet: Fleet, target: Target, seed: int, *, driver: bool) -> None:
        self.outcomes: Counter[tuple[str, str]] = Counter()
        self.resumes: Counter[str] = Counter()
        self.phases: Counter[str] = Counter()
        self.events: Counter[str] = Counter()
        self._fleet, self._hosts, self._target = fleet, fleet.hosts, target
        self._rng = Random(seed)
        self._phases = _shuffled_for_ever(Random(seed), PHASES)
        self._libvirt = require_libvirt()
        self._store = {**target.settings, "session": {"ttl": 30}}
        self._began, self._counting = clock.monotonic(), threading.Lock()
        with ExitStack() as stack:
            self.client = stack.enter_context(distjob.connect(self._store))
            fleet.use_store(self._store)
            fleet.use_driver(*(self._hosts if driver else ()))
            self.observer = stack.enter_context(fleet.observed())
            self._vms = {
                each: fleet.define(each, self.observer, ballast=BALLAST) for each in GUESTS
            }
            self._pool = stack.enter_context(ThreadPoolExecutor(4 * len(GUESTS)))
            self.close = stack.pop_all().close

    def run(self, operations: int) -> None:
        """Run rounds until there were enough operations and each fault, or a guest ran twice."""
        faults = _shuffled_for_ever(self._rng, (*FAULTS, ""))
        self._bring_back(GUESTS)
        while self.outcomes.total() < operations or not all(map(self.events.get, FAULTS)):
            self._round(next(faults))
            if self.observer.second_copies():
                return
            self._bring_back([guest for guest in GUESTS if self._rng.random() < 0.6])

    def finish(self) -> list[str]:
        """Bring back every guest and sync. Return the placements that disagree with libvirt."""
        self._bring_back(GUESTS)
        self._sync()
        wrong = []
        for guest, vm in self._vms.items():
            placement, hosts = self.client.placement(vm), [one.name for one in self._copies(guest)]
            holder = [placement.token.host] if placement.token else hosts
            if not list(placement.hosts) == holder == hosts or placement.outdated:
                wrong.append(f"{guest} is on {hosts}, but has {placement}")
        return wrong

    # -- a round -----------------------------------------------------------------------------------

    def _round(self, fault: str) -> None:
        rng = self._rng
        operations = [self._plan(guest) for guest in GUESTS]
        first = max(operations, key=lambda each: each.kind == MIGRATE)
        victim = rng.choice((first.source, first.target))
        is_long = rng.random() < 0.3
        longest = AGENT_SILENCE if fault.startswith("agent") else PATIENCE
        seconds = longest + 1 if is_long else rng.random()
        due, struck = threading.Event(), threading.Event()

        def strike() -> None:
            due.set()
            struck.wait(TIMEOUT)

        self._configure(PATIENCE if fault.startswith("store") else 60)
        running = [
            self._pool.submit(self._perform, each, strike if each is first else lambda: None)
            for each in operations
        ]
        assert due.wait(TIMEOUT), f"{first} hangs"
        with ExitStack() as healing:
            healing.callback(struck.set)
            if fault:
                self._log(f"{fault} for {seconds:.1f} s; the host is {victim.name}")
                self.events[fault] += 1
                healing.enter_context(self._injected(fault, victim))
                struck.set()
                _pause(seconds)
        for each in running:
            each.result(TIMEOUT)
        self._configure(60)

    def _plan(self, guest: str) -> Operation:
        rng, copies = self._rng, self._copies(guest)
        source, kind = rng.choice(list(copies) or self._hosts), "start"
        if copies:
            weights = _WHILE_RUNNING if copies[source] else _WHILE_PAUSED
            [kind] = rng.choices(list(weights), list(weights.values()))
        target = rng.choice([host for host in self._hosts if host is not source])
        if kind == "second start":
            source, target = target, source
        moment, peer_to_peer = next(self._phases) if kind == MIGRATE else ("", False)
        cut, stay_paused = rng.random() < 0.75, rng.random() < 0.2
        resumes = [host for host in self._hosts if rng.random() < 0.7]
        return Operation(
            kind, guest, source, target, moment, cut, peer_to_peer, stay_paused, resumes
        )

    def _perform(self, operation: Operation, strike: Callable[[], None]) -> None:
        """Run the operation and its resumes. Call ``strike`` at its moment, or else at its end."""
        kind, guest, source, target, moment, cut, peer_to_peer, stay_paused, resumes = operation
        if kind == MIGRATE:
            flags = self._libvirt.VIR_MIGRATE_PAUSED if stay_paused else 0

            def reached() -> None:
                self._count(self.phases, operation.phase)
                strike()

            options = {"peer_to_peer": peer_to_peer, "flags": flags}
            interruption = Interruption(moment, cut, reached)
            call = partial(migrate, self._vms[guest], source, target, interruption, **options)
        else:
            strike()
            call = partial(self._call, source, guest, "create" if "start" in kind else kind)
        self._count(self.outcomes, (kind, self._outcome(str(operation), call)))
        strike()
        for each in [self._pool.submit(self._resume_if_paused, host, guest) for host in resumes]:
            each.result(TIMEOUT)

    def _resume_if_paused(self, host: HookedHost, guest: str) -> None:
        with suppress(self._libvirt.libvirtError):  # the daemon is down
            if self._call(host, guest, "state")[0] == self._libvirt.VIR_DOMAIN_PAUSED:
                call = partial(self._call, host, guest, "resume")
                self._count(self.resumes, self._outcome(f"resume of {guest} on {host.name}", call))

    @contextmanager
    def _injected(self, fault: str, host: HookedHost) -> Iterator[None]:
        who, how = fault.split()
        process = self._fleet.agents[host] if who == "agent" else host.daemon
        if who == "store":
            word = "killed" if how == "killed" else "stopped"
            injection = next(each for each in self._target.faults() if word in each.name)
            with injection.strike(self._rng):
                yield
        elif how == "frozen":
            with frozen(process):
                yield
        else:
            process.send_signal(signal.SIGKILL)
            try:
                yield
            finally:
                (process if who == "agent" else host).restart()

    # -- the operator ------------------------------------------------------------------------------

    def _bring_back(self, guests: Sequence[str]) -> None:
        for each in [self._pool.submit(self._repair, guest) for guest in guests]:
            each.result(TIMEOUT)

    def _repair(self, guest: str) -> None:
        """Get one running copy, with the commands of docs/reference/lock-driver.md."""
        for _ in range(12):
            copies = self._copies(guest)
            if list(copies.values()) == [True] or sum(copies.values()) > 1:
                return
            try:
                outdated = self.client.placement(self._vms[guest]).outdated
            except distjob.BackendUnavailable:  # this client has not reconnected yet
                continue
            paused = [host for host, runs in copies.items() if not runs]
            paused.sort(key=lambda host: host.name not in outdated)
            if len(copies) > 1:
                step, host, method = "second copy destroyed", paused[0], "destroy"
            elif not copies:
                step, host, method = "guest started", Random(guest).choice(self._hosts), "create"
            elif paused[0].name in outdated:
                step, host, method = "only copy destroyed as outdated", paused[0], "destroy"
            else:
                step, host, method = "only copy resumed", paused[0], "resume"
            outcome = self._outcome(
                f"repair of {guest}: {step} on {host.name}",
                partial(self._call, host, guest, method),
            )
            if outcome == "ok":
                self._count(self.events, step)
            elif outcome.startswith("refused"):
                self._sync()
        raise AssertionError(f"cannot bring back {guest}")

    def _sync(self) -> None:
        self._count(self.events, "sync on all hosts")
        for host in self._hosts:
            result = host.sync()
            self._log(f"sync on {host.name}: {result.returncode} {result.stdout.splitlines()}")
            assert result.returncode in (0, 3), result.stderr

    # -- libvirt -----------------------------------------------------------------------------------

    def _call(self, host: HookedHost, guest: str, method: str) -> Any:
        with connected(host.uri) as conn:
            return getattr(conn.lookupByName(guest), method)()

    def _copies(self, guest: str) -> dict[HookedHost, bool]:
        """Wait until the guest has no long job. Return whether each of its copies runs."""
        libvirt, deadline = self._libvirt, clock.monotonic() + TIMEOUT
        while True:
            with suppress(libvirt.libvirtError):  # a migration's target, or a process just ended
                domains = {host: host.conn.lookupByName(guest) for host in self._hosts}
                active = {host: domain for host, domain in domains.items() if domain.isActive()}
                if not any(domain.jobInfo()[0] for domain in active.values()):
                    running = libvirt.VIR_DOMAIN_RUNNING
                    return {host: each.state()[0] == running for host, each in active.items()}
            assert clock.monotonic() < deadline, f"a job of {guest} does not end"
            _pause(0.2)

    def _outcome(self, description: str, call: Callable[[], object]) -> str:
        outcome, message = "ok", ""
        try:
            call()
        except self._libvirt.libvirtError as error:
            message = " ".join(str(error).split())
            outcome = next(
                name for name, parts in _OUTCOMES.items() if any(p in message for p in parts)
            )
        self._log(f"{description}: {outcome} {message}")
        return outcome

    def _configure(self, patience: int) -> None:
        self._fleet.configure(self._store, DISTJOB_HOOK_PATIENCE=str(patience))

    def _count(self, counter: Counter[T], key: T) -> None:
        with self._counting:
            counter[key] += 1

    def _log(self, text: str) -> None:
        sys.stderr.write(f"{clock.monotonic() - self._began:7.1f} s  {text}\n")


def _shuffled_for_ever(rng: Random, items: Sequence[T]) -> Iterator[T]:
    """Yield all items in a random order, again and again."""
    while True:
        yield from rng.sample(items, len(items))


def _pause(seconds: float) -> None:
    threading.Event().wait(seconds)
