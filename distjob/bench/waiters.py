"""Sessions that wait for one VM: clients of their own, on the event loops of a few processes."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from multiprocessing.connection import Connection
from typing import NamedTuple

from distjob import clock
from distjob.aio import AsyncClient
from distjob.bench.comparison import Failed
from distjob.bench.counting import Counts, counted_client
from distjob.bench.fairness import Turn
from distjob.bench.workers import Crew
from distjob.config import Settings, open_backend, shards_of
from distjob.hooks import Event, Waiting
from distjob.rules.jobs import Job
from distjob.rules.shards import shard_of
from distjob.sharded import connect

PATIENCE = 60.0
"""Seconds until all must be in line, and again until all must have had the job."""
_TOGETHER = 25
"""Sessions in one process. Hundreds would measure how their threads wait for the interpreter."""
_AT_ONCE = 2
"""So many clients connect at a time in each process, of which there may be forty."""


class Queued(NamedTuple):
    """What came of it."""

    seconds: float
    """From the first request until all were in line."""
    asked: Counts
    """What was asked of the store for that."""
    length: int
    """Bytes of the VM's record when all were in line."""
    freed: float
    """When the VM's holder ended its job."""
    turns: Sequence[Turn]
    """Who had it then; each ended at once."""
    passed: Counts
    """What was asked of the store for that."""


class _Seen(NamedTuple):
    """By one process, when all of its sessions are in line, or its patience was at its end."""

    in_line: int
    last: float
    counts: Counts


def shares_of(sessions: int, fewest: int = 1) -> list[int]:
    """How many of ``sessions`` each process has, of which there are ``fewest`` or more."""
    processes = min(sessions, max(fewest, sessions // _TOGETHER))
    return [sessions // processes + (n < sessions % processes) for n in range(processes)]


@contextmanager
def waiting(
    settings: Settings, vm: str, shares: Sequence[int], *, at_once: bool
) -> Iterator[tuple[Crew, float, Counts]]:
    """Have as many sessions in line for ``vm``, which is held, as ``shares`` names by process.

    They ask all at one moment, or else one after the other. Gives those who wait, the seconds until
    all were in line, and what was asked of the store for that. Raises `Failed` if they are not
    within `PATIENCE`.
    """
    with Crew(_wait, [(settings, vm, share, at_once) for share in shares]) as crew:
        crew.hear()
        start = clock.monotonic() + 0.05
        seen: list[_Seen]
        if at_once:
            crew.tell(start)
            seen = crew.hear(PATIENCE + 10)
        else:
            seen = crew.ask_each(start, PATIENCE + 10)
        if (in_line := sum(part.in_line for part in seen)) < sum(shares):
            raise Failed(f"{in_line:,} of {sum(shares):,} were in line after {PATIENCE:g} s")
        counts = sum((part.counts for part in seen), Counts())
        yield crew, max(part.last for part in seen) - start, counts


def queue(settings: Settings, vm: str, shares: Sequence[int], *, at_once: bool) -> Queued:
    """Have sessions in line, as `waiting` does, and then let each have the job.

    Raises `Failed`, too, if not all have had it within `PATIENCE`.
    """
    with connect(settings) as holder:
        lease = holder.begin(vm, Job.MODIFY)
        with waiting(settings, vm, shares, at_once=at_once) as (crew, seconds, asked):
            length = _length(settings, vm)
            freed = clock.monotonic()
            lease.end()
            crew.tell("go on")
            had: list[tuple[list[Turn], Counts]] = crew.hear(PATIENCE + 10)
            crew.tell("leave")
    turns = sorted(turn for some, _ in had for turn in some)
    return Queued(seconds, asked, length, freed, turns, sum((c for _, c in had), Counts()))


def _length(settings: Settings, vm: str) -> int:
    store = open_backend(settings, shard_of(vm, shards_of(settings)))
    try:
        return len(store.read(vm).value or b"")
    finally:
        store.close()


def _wait(link: Connection, settings: Settings, vm: str, sessions: int, at_once: bool) -> None:
    """In each process."""
    asyncio.run(_Part(link, settings, vm, sessions).play(at_once=at_once))


class _Part:
    """The sessions of one process."""

    def __init__(self, link: Connection, settings: Settings, vm: str, sessions: int) -> None:
        self._link = link
        self._settings = settings
        self._vm = vm
        self._sessions = sessions
        self._counts = Counts()
        self._in_line = asyncio.Semaphore(0)
        self._moments: list[float] = []

    def _told(self, event: Event) -> None:
        """A hook of all clients."""
        if isinstance(event, Waiting):
            self._moments.append(clock.monotonic())
            self._in_line.release()

    async def play(self, *, at_once: bool) -> None:
        async with AsyncExitStack() as stack:
            clients = await self._connected(stack)
            self._counts.taken()
            self._link.send("ready")
            start = await asyncio.to_thread(self._link.recv)
            await asyncio.sleep(start - clock.monotonic())
            begins: list[asyncio.Task[Turn]] = []
            try:
                async with asyncio.timeout(PATIENCE):
                    for number, client in enumerate(clients):
                        begins.append(asyncio.create_task(self._begin(client, number)))
                        if not at_once:
                            await self._in_line.acquire()
                    for _ in clients if at_once else ():
                        await self._in_line.acquire()
            except TimeoutError:
                pass  # the bench says how many were not
            last = max(self._moments, default=0.0)
            self._link.send(_Seen(len(self._moments), last, self._counts.taken()))
            await asyncio.to_thread(self._link.recv)
            async with asyncio.timeout(PATIENCE):
                turns = await asyncio.gather(*begins)
            self._link.send((turns, self._counts.taken()))
            await asyncio.to_thread(self._link.recv)
            await asyncio.gather(*(client.close() for client in clients))

    async def _connected(self, stack: AsyncExitStack) -> Sequence[AsyncClient]:
        gate = asyncio.Semaphore(_AT_ONCE)

        async def client() -> AsyncClient:
            async with gate:
                jobs = await counted_client(self._settings, self._vm, self._counts, self._told)
                return await stack.enter_async_context(jobs)

        return await asyncio.gather(*(client() for _ in range(self._sessions)))

    async def _begin(self, jobs: AsyncClient, number: int) -> Turn:
        asked = clock.monotonic()
        lease = await jobs.begin(self._vm, Job.MODIFY, wait=3 * PATIENCE)
        held = clock.monotonic()
        await lease.end()
        return Turn(held, asked, held, number)
