"""A campaign: players on a store, whom and which somebody hurts; then rest; then all is judged."""

from __future__ import annotations

import json
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec

import distjob
from distjob import clock
from distjob.errors import BackendUnavailable, LeaseLost, NotOwner, OutcomeUnknown, WrongJob
from distjob.testing.campaign.checker import Gap
from distjob.testing.campaign.ground import Blow, Ground, network
from distjob.testing.campaign.history import served
from distjob.testing.campaign.network import Links, Way
from distjob.testing.campaign.worker import Task

PATIENCE = 240.0
"""Seconds for what takes one, on a busy machine: the end of a player, a job of an idle VM."""
AFTER = 1.0
"""Seconds that a new leader, and its clients, have before it is taken at its word."""
PROBES = [f"probe-{number}" for number in range(32)]
"""Idle VMs on which a pause of grants is measured: enough to be in all of eight shards."""
TROUBLE = ("Traceback", "ResourceWarning", "never retrieved", "never awaited", "left in the loop")
"""What no player may complain of."""


class Struck(msgspec.Struct, frozen=True):
    """A fault, as it is written down."""

    fault: str
    on: str
    began: float
    ended: float


class Played(msgspec.Struct, frozen=True, kw_only=True):
    """What is left of a campaign, beside the files in its folder."""

    ttl: float
    began: float
    ended: float
    faults: Sequence[Struck]
    gaps: Sequence[Gap]
    pauses: Sequence[float] = ()
    """Seconds from each forced fail-over until idle VMs of all shards were granted again."""
    left: Sequence[str]
    """What was there in the end, and should not have been."""
    complaints: Sequence[str]
    """Of the players: errors that are none of distjob's, things left behind."""


class Campaign:
    """``players`` processes, of so many ``hands`` (threads), play on ``vms`` VMs of ``ground``.

    ``seed``: what they do, and what is done to them and to the servers. ``folder``: for journals
    and registers; it should be empty. With ``failovers`` the only fault of the servers is a forced
    fail-over under stalled replication (`Ground.stalled`), and some jobs are held for long.
    """

    def __init__(
        self,
        ground: Ground,
        folder: Path,
        *,
        seed: int = 0,
        ttl: float = 3.0,
        players: int = 4,
        hands: int = 2,
        vms: int = 3,
        failovers: bool = False,
    ) -> None:
        self.ground = ground
        self.folder = folder
        self.seed = seed
        self.ttl = ttl
        self.vms = [f"vm-{number}" for number in range(vms)]
        self._settings = {**ground.settings, "session": {"ttl": ttl}}
        self._links = Links()
        self._players: list[tuple[str, subprocess.Popen[bytes]]] = []
        self._size, self._hands = players, hands
        self._failovers = failovers
        self._pauses: list[float] = []
        self._started = 0
        self._faults: list[Struck] = []
        self._over = threading.Event()
        self._errors: list[BaseException] = []

    def run(self, seconds: float) -> Played:
        """Fight for so long, then rest. Raises what went wrong with the campaign itself."""
        reigns: list[tuple[float, Any]] = []
        jobs = [self._hurt_players, self._fail_over if self._failovers else self._hurt_servers]
        rested = threading.Event()  # a fail-over may outlast the faults, so the watch goes on
        watch = threading.Thread(target=self._guarded, args=(lambda: self._watch(reigns, rested),))
        hands = [threading.Thread(target=self._guarded, args=(job,)) for job in jobs]
        self._players = [self._start() for _ in range(self._size)]
        try:
            watch.start()
            self._wait_for_players()
            began = clock.monotonic()
            for hand in hands:
                hand.start()
            self._over.wait(seconds)
            self._over.set()
            for hand in hands:
                hand.join()
            left = [] if self._errors else self._rest()
            if self._errors:
                raise self._errors[0]
        finally:
            self._over.set()
            rested.set()
            watch.join()
            for _, player in self._players:
                _end(player)
            self._links.close()
        return Played(
            ttl=self.ttl,
            began=began,
            ended=clock.monotonic(),
            faults=sorted(self._faults, key=lambda one: one.began),
            gaps=gaps_of(reigns),
            pauses=self._pauses,
            left=left,
            complaints=list(self._complaints()),
        )

    def _guarded(self, job: Callable[[], None]) -> None:
        try:
            job()
        except BaseException as error:  # noqa: BLE001  it is raised where the campaign is run
            self._errors.append(error)
            self._over.set()

    # -- players -----------------------------------------------------------------------------------

    def _start(self) -> tuple[str, subprocess.Popen[bytes]]:
        self._started += 1
        name = f"p{self._started}"
        ways = self._links.join(name, self.ground.servers)
        settings = json.dumps({**self._settings, "controller": name})
        for server, way in ways.items():
            settings = settings.replace(server, way)
        task = Task(
            name=name,
            seed=f"{self.seed} {name}",
            settings=json.loads(settings),
            folder=str(self.folder),
            vms=self.vms,
            hands=self._hands,
            asyncio=self._started % 2 == 0,
            linger=1.5 * self.ttl if self._failovers else 0.0,
            ways=ways,
        )
        words = ["-W", "always::ResourceWarning", "-m", "distjob.testing.campaign.worker"]
        with (self.folder / f"{name}.err").open("wb") as errors:
            player = subprocess.Popen(
                [sys.executable, *words, msgspec.json.encode(task).decode()],
                stdin=subprocess.PIPE,
                stderr=errors,
            )
        return name, player

    def _wait_for_players(self) -> None:
        """Until each has connected."""
        until = clock.monotonic() + PATIENCE
        for name, _ in self._players:
            while not self._plays(name) and clock.monotonic() < until:
                self._over.wait(0.05)

    def _plays(self, name: str) -> bool:
        file = self.folder / f"{name}.jsonl"
        return file.exists() and file.stat().st_size > 0

    def _hurt_players(self) -> None:
        rng = random.Random(f"{self.seed} players")
        while not self._over.wait(self.ttl * rng.uniform(0.2, 0.8)):
            number, dice = rng.randrange(self._size), rng.random()
            name, player = self._players[number]
            if not self._plays(name):
                continue  # on a busy machine nobody would ever get as far as that
            if dice < 0.4:
                with self._written("a player is killed", name):
                    _end(player)
                (self.folder / f"{name}.killed").write_text(str(clock.monotonic()))
                self._links.leave(name)
                self._players[number] = self._start()
            else:
                long = dice < 0.8
                what = f"a player is stopped for {'more' if long else 'less'} than a TTL"
                share = rng.uniform(1.1, 2.0) if long else rng.uniform(0.1, 0.8)
                with self._written(what, name):
                    player.send_signal(signal.SIGSTOP)
                    self._over.wait(self.ttl * share)
                    player.send_signal(signal.SIGCONT)

    # -- servers -----------------------------------------------------------------------------------

    def _hurt_servers(self) -> None:
        rng = random.Random(f"{self.seed} servers")
        faults = [*self.ground.faults(), *network(self._links, self.ground.servers)]
        bag: list[Blow] = []
        while faults and not self._over.wait(self.ttl * rng.uniform(0.3, 1.2)):
            bag = bag or rng.sample(faults, len(faults))  # each of them, then each again
            fault = bag.pop()
            with fault.strike(rng) as on, self._written(fault.name, on):
                self._over.wait(self.ttl * rng.uniform(fault.shortest, fault.longest))

    def _fail_over(self) -> None:
        """Force fail-overs that lose writes, while half of the players can reach no server."""
        rng = random.Random(f"{self.seed} fail-overs")
        while not self._over.wait(self.ttl * rng.uniform(0.5, 1.0)):
            with self.ground.stalled(rng) as promote:
                self._over.wait(self.ttl * rng.uniform(0.2, 0.5))
                players = self._links.players()
                cut_off = rng.sample(players, len(players) // 2)
                ways = [way for player in cut_off for way in self._links.of(player)]
                self._links.do(ways, Way.hang)
                try:
                    with self._written("a fail-over under stalled replication", promote()):
                        self._pauses.append(self._until_granted())
                finally:
                    self._links.do(ways, Way.flow)

    def _until_granted(self) -> float:
        """Return the seconds until a new client has been granted idle VMs of all shards."""
        began = clock.monotonic()
        while True:
            try:
                with distjob.connect(self._settings) as jobs:
                    # A shard's pause begins with the first request that reaches it.
                    for vm in PROBES:
                        if lease := jobs.try_begin(vm, distjob.Job.MODIFY):
                            lease.end()
                    for vm in PROBES:
                        jobs.begin(vm, distjob.Job.MODIFY, wait=PATIENCE).end()
                    return clock.monotonic() - began
            except (BackendUnavailable, LeaseLost, OutcomeUnknown):
                if clock.monotonic() > began + PATIENCE:
                    raise
                threading.Event().wait(0.1)

    @contextmanager
    def _written(self, fault: str, on: str) -> Iterator[None]:
        began = clock.monotonic()
        try:
            yield
        finally:
            self._faults.append(Struck(fault, on, began, clock.monotonic()))

    def _watch(self, reigns: list[tuple[float, Any]], rested: threading.Event) -> None:
        while self.ground.lossy and not rested.wait(0.2):
            asked = clock.monotonic()
            if (reign := self.ground.reign()) is not None:
                reigns.append((asked, reign))

    # -- the end -----------------------------------------------------------------------------------

    def _rest(self) -> list[str]:
        """Some healthy time; then nobody plays, and nothing may be left. What is, all the same."""
        self.ground.heal()
        healed, pause = clock.monotonic(), threading.Event()
        unserved = set(self.vms)
        while unserved and clock.monotonic() < healed + PATIENCE:
            pause.wait(self.ttl / 3)
            unserved = set(self.vms) - served(self.folder, healed)
        left = [f"{vm}: no player was let in again" for vm in sorted(unserved)]
        for _, player in self._players:
            assert player.stdin is not None
            player.stdin.close()
        for name, player in self._players:
            try:
                if player.wait(PATIENCE):
                    left.append(f"{name} ended with {player.returncode}")
            except subprocess.TimeoutExpired:
                left.append(f"{name} did not end within {PATIENCE:.0f} s")
        with distjob.connect(self._settings) as jobs:
            for vm in self.vms:
                self._tidy(jobs, vm)
                # In all slots: a dead holder who is in nobody's way is not removed.
                agent = distjob.AgentJob.MODIFY
                jobs.begin(vm, distjob.Job.MODIFY, agent=agent, wait=PATIENCE).end()
            return [*left, *(str(status) for status in jobs.list())]

    def _tidy(self, jobs: distjob.Client, vm: str) -> None:
        """Discard the async job that was left, or will be as soon as its owner is dead."""
        until, pause = clock.monotonic() + PATIENCE, threading.Event()
        while jobs.status(vm).long and clock.monotonic() < until:
            try:
                jobs.discard(vm)
            except WrongJob:
                return
            except NotOwner:
                pause.wait(0.1)

    def _complaints(self) -> Iterator[str]:
        for file in sorted(self.folder.glob("*.err")):
            text = file.read_text(encoding="utf-8", errors="replace")
            found = [text.index(word) for word in TROUBLE if word in text]
            if found:
                yield f"{file.name}: {text[max(0, min(found) - 200) :][:1500]}"


def _end(player: subprocess.Popen[bytes]) -> None:
    player.kill()
    player.wait()
    if player.stdin is not None:
        player.stdin.close()


def gaps_of(reigns: Sequence[tuple[float, Any]]) -> list[Gap]:
    """From when one leader was surely followed by all to when another one is."""
    gaps: list[Gap] = []
    for (before, old), (after, new) in pairwise(reigns):
        if old != new:
            gap = Gap(before - AFTER, after + AFTER)
            if gaps and gap.began <= gaps[-1].ended:
                gap = Gap(gaps.pop().began, gap.ended)
            gaps.append(gap)
    return gaps
