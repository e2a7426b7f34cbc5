"""One process of a campaign: random operations on a few VMs, written down as they begin and end.

Several threads share one client, blocking or on asyncio. It plays until its standard input ends,
ends what it holds, and closes the client; so it ends with whoever started it, too.
"""

from __future__ import annotations

import logging
import random
import socket
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

import distjob
from distjob import AgentJob, AsyncJob, Job, OnOwnerLoss, aio, clock
from distjob.errors import BackendUnavailable, StaleToken
from distjob.testing.campaign.journal import Journal
from distjob.testing.campaign.register import SHARED, Registers
from distjob.testing.sync_adapter import LoopThread, Proxy

JOBS = (Job.QUERY, Job.MODIFY, Job.DESTROY, Job.SUSPEND)
HEAVY = frozenset((Job.MODIFY, Job.SUSPEND))
"""Jobs that keep, and are kept by, async jobs off the VM, unless a mask lets them in."""


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """What a player is told, as JSON."""

    name: str
    seed: str
    settings: dict[str, Any]
    folder: str
    """For its journal and the registers."""
    vms: Sequence[str]
    hands: int
    """Threads that play."""
    asyncio: bool
    linger: float = 0.0
    """Seconds for which some jobs are held at most, with their leases checked all the time."""
    ways: Mapping[str, str]
    """For the address of each server, where to connect to in its stead."""


class Player:
    """One thread's part."""

    def __init__(
        self, jobs: Any, journal: Journal, task: Task, registers: Mapping[str, Registers], hand: int
    ) -> None:
        self.jobs = jobs
        self.journal = journal
        self.vms = task.vms
        self.linger = task.linger
        self.registers = registers
        self.rng = random.Random(f"{task.seed} {hand}")
        self.who = f"{task.name}.{hand}"
        self.vm = ""

    def play(self, over: threading.Event) -> None:
        """Until it is ``over``."""
        while not over.wait(self.rng.random() * 0.05):
            # The first is asked for by most of them: a crowd; the last is idle now and then.
            self.vm = self.rng.choice(self.vms[: self.rng.randint(1, len(self.vms))])
            dice = self.rng.random()
            if dice < 0.45:
                self._sync()
            elif dice < 0.5:
                self._several()
            elif dice < 0.6:
                self._agent()
            elif dice < 0.8:
                self._long()
            elif dice < 0.9:
                self._do("status", lambda: self.jobs.status(self.vm))
            else:
                self._meddle()

    def _do(self, what: str, call: Callable[[], Any], **facts: Any) -> Any:
        return self.journal.do(what, self.vm, call, who=self.who, **facts)

    def _begin(self, what: str, call: Callable[..., Any], **facts: Any) -> Any:
        """An operation that waits."""
        wait = self.rng.choice((0.3, 2.0, 6.0))
        return self._do(what, partial(call, wait=wait), wait=wait, **facts)

    def _sync(self) -> None:
        job = self.rng.choice(JOBS)
        agent = AgentJob.QUERY if self.rng.random() < 0.1 else None
        slots = ["sync", "agent"] if agent else ["sync"]
        if self.rng.random() < 0.3:
            call = partial(self.jobs.try_begin, self.vm, job, agent=agent)
            lease = self._do("try", call, slots=slots, job=job)
        else:
            call = partial(self.jobs.begin, self.vm, job, agent=agent)
            lease = self._begin("begin", call, slots=slots, job=job)
        self._work(lease, ["sync", SHARED] if job in HEAVY else ["sync"])
        self._end(lease, slots)

    def _several(self) -> None:
        """All or none."""
        vms = self.rng.sample(self.vms, min(2, len(self.vms)))
        wanted = dict.fromkeys(vms, Job.MODIFY)
        many = self._begin(
            "several",
            partial(self.jobs.begin_many, wanted),
            told=lambda many: {"tokens": {vm: many[vm].token for vm in vms}},
            vms=vms,
            slots=["sync"],
            job=Job.MODIFY,
        )
        if many is None:
            return
        for self.vm in vms:
            self._work(many[self.vm], ["sync", SHARED])
        tokens = {vm: many[vm].token for vm in vms}
        self._do("end several", many.end, told=lambda _: {}, tokens=tokens, slots=["sync"])

    def _agent(self) -> None:
        call = partial(self.jobs.begin_agent, self.vm, AgentJob.QUERY)
        lease = self._begin("begin", call, slots=["agent"], job="agent")
        self._work(lease, ["agent"])
        self._end(lease, ["agent"])

    def _long(self) -> None:
        stays = self.rng.random() < 0.3
        policy = OnOwnerLoss.ORPHAN if stays else OnOwnerLoss.RELEASE
        mask = [Job.QUERY, Job.MODIFY] if self.rng.random() < 0.2 else None
        call = partial(
            self.jobs.begin_async, self.vm, AsyncJob.BACKUP, mask=mask, on_owner_loss=policy
        )
        job = self._begin("begin", call, slots=["async"], job="async", mask=mask, stays=stays)
        self._own(job, alone=mask is None)

    def _own(self, job: Any, *, alone: bool) -> None:
        """An async job's life; ``alone``: its mask lets in nobody who writes what is shared."""
        if job is None:
            return
        self._work(job, ["async", SHARED] if alone else ["async"])
        if self.rng.random() < 0.3:
            self._do("allow", lambda: job.allow(Job.MODIFY), of=job.token, mask=["modify"])
        if self.rng.random() < 0.5:
            step = self._begin("step", job.nested, slots=["sync"], of=job.token)
            self._work(step, ["sync", SHARED])
            self._end(step, ["sync"])
        if self.rng.random() < 0.2:
            self._do("detach", job.detach, slots=["async"], of=job.token)
        else:
            self._end(job, ["async"])

    def _end(self, lease: Any, slots: Sequence[str]) -> None:
        if lease is not None:
            self._do("end", lease.end, slots=slots, of=lease.token)

    def _work(self, lease: Any, registers: Sequence[str]) -> None:
        """What is done while the job is held: it may be stopped at any point."""
        if lease is None:
            return
        there, fence = self.registers[self.vm], lease.fence
        try:
            seen = {name: there.read(name, fence) for name in registers}
            threading.Event().wait(self.rng.choice((0.0, 0.01, 0.03, 0.3)))
            if self.linger and self.rng.random() < 0.15:
                self._linger(lease)
            if self.rng.random() < 0.7:
                self._do("holds", lease.check, slots=[str(lease.slot)], of=lease.token)
            for name, value in seen.items():
                there.write(name, fence, value, self.who)
        except StaleToken as error:
            # It would have written: two believed that they hold. Did its lease know better?
            self.journal.write(
                refused=str(error), at=clock.monotonic(), vm=self.vm, token=lease.token,
                slots=[str(lease.slot)], lost=lease.lost, who=self.who,
            )  # fmt: skip

    def _linger(self, lease: Any) -> None:
        """Hold the job for long enough to span a fail-over, and record that the lease is valid."""
        until = clock.monotonic() + self.linger * self.rng.random()
        while clock.monotonic() < until and not lease.lost:
            self._do("holds", lease.check, slots=[str(lease.slot)], of=lease.token)
            threading.Event().wait(0.1)

    def _meddle(self) -> None:
        """With jobs of others; of half of them it says which one it means."""
        seen = None
        if (dice := self.rng.random()) > 0.4:
            seen = self._do("status", lambda: self.jobs.status(self.vm))
        meant = seen.long.ticket if seen is not None and seen.long else None
        if dice < 0.1 or 0.5 < dice < 0.7:
            call = partial(self.jobs.adopt, self.vm, AsyncJob.BACKUP, ticket=meant)
            self._own(self._do("adopt", call, slots=["async"], job="async"), alone=False)
        elif dice < 0.2 or 0.7 < dice < 0.8:
            self._do("discard", partial(self.jobs.discard, self.vm, ticket=meant))
        elif dice < 0.5 or dice < 0.85:
            self._do("abort", partial(self.jobs.abort, self.vm, ticket=meant))
        elif seen is not None and (jobs := [*seen.holders, *seen.waiters]):
            some = self.rng.sample(jobs, self.rng.randint(1, len(jobs)))
            held = [(str(job.slot), job.token) for job in some if job.slot]
            tickets = [job.ticket for job in some]
            self._do("evict", lambda: self.jobs.evict(self.vm, tickets), held=held)


# -- the process ----------------------------------------------------------------------------------


def lead(ways: Mapping[str, str]) -> None:
    """Have whoever connects to a server, by whatever library in Python, come by its way."""
    if not ways:
        return
    there = {_pair(address): _pair(way) for address, way in ways.items()}
    connect = socket.socket.connect

    def led(self: socket.socket, address: Any) -> None:
        known = isinstance(address, tuple) and there.get(address[:2])
        connect(self, known or address)

    socket.socket.connect = led  # type: ignore[method-assign,assignment]


def _pair(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host, int(port)


def _connected(
    task: Task, journal: Journal, thread: LoopThread | None, over: threading.Event
) -> Any:
    """The client; the store may be away for a while. None if it is ``over`` first."""
    while not over.is_set():
        try:
            if thread is None:
                return distjob.connect(task.settings, hooks=[journal.hook])
            client = thread.run(aio.connect(task.settings, hooks=[journal.hook]))
            return Proxy(thread, client)
        except BackendUnavailable:
            over.wait(0.2)
    return None


def _until_told(over: threading.Event) -> None:
    sys.stdin.read()
    over.set()


def main() -> None:
    """Argument: the `Task`."""
    task = msgspec.json.decode(sys.argv[1], type=Task)
    lead(task.ways)
    folder, over = Path(task.folder), threading.Event()
    threading.Thread(target=_until_told, args=(over,), daemon=True).start()
    journal = Journal(folder / f"{task.name}.jsonl")
    logging.getLogger("distjob.redis").setLevel(logging.DEBUG)
    logging.getLogger("distjob.redis").addFilter(journal.note_pause)
    thread = LoopThread() if task.asyncio else None
    jobs = _connected(task, journal, thread, over)
    if jobs is None:
        return
    registers = {vm: Registers(folder, vm) for vm in task.vms}
    players = [Player(jobs, journal, task, registers, hand) for hand in range(task.hands)]
    threads = [threading.Thread(target=player.play, args=(over,)) for player in players]
    for one in threads:
        one.start()
    for one in threads:
        one.join()
    jobs.close()
    if thread is not None and (left := thread.close()):
        raise SystemExit(f"left in the loop: {left}")


if __name__ == "__main__":
    main()
