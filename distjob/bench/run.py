"""One run: the measures that were chosen, in turn, in a namespace that is left empty."""

from __future__ import annotations

import secrets
import signal
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from math import inf
from typing import NamedTuple

import msgspec

from distjob import clock
from distjob.bench import workers
from distjob.bench.baselines import yardstick
from distjob.bench.comparison import Contest, hold
from distjob.bench.context import Bench
from distjob.bench.environment import machine, versions
from distjob.bench.locks.registry import PEERS, importable
from distjob.bench.measures import (
    held,
    herd,
    idle,
    kill,
    pair,
    play,
    rate,
    together,
    waiters,
)
from distjob.bench.results import Line, Report
from distjob.config import Settings
from distjob.errors import BadRequest
from distjob.sharded import connect


class Measure(NamedTuple):
    """What can be asked for by name."""

    about: str
    contests: Callable[[Bench], Sequence[Contest]]


MEASURES: Mapping[str, Measure] = {
    "pair": Measure("begin and end a job on a VM that nobody else wants", pair.contests),
    "play": Measure("processes compete for one VM", play.contests),
    "rate": Measure("jobs per second of one client", rate.contests),
    "herd": Measure("many sessions ask for one VM at the same moment", herd.contests),
    "waiters": Measure("a line of sessions, each gets the job once", waiters.contests),
    "together": Measure("many calls of one client give up at the same moment", together.contests),
    "held": Measure("one client holds many jobs", held.contests),
    "idle": Measure("a process waits, and nothing happens", idle.contests),
    "kill": Measure("a process is killed while it holds a job", kill.contests),
}


class Watcher(NamedTuple):
    """Who follows a run."""

    next: Callable[[str, int, int], None]
    """What is under way, how many turns are over, and how many there are."""
    done: Callable[[Sequence[Line]], None]
    """What a measure has found."""


def run(
    settings: Settings,
    names: Sequence[str],
    watcher: Watcher,
    *,
    quick: bool,
    peers: bool,
    rounds: int | None = None,
    sizes: Collection[int] = (),
) -> Report:
    """Take these measures. ``peers``: of the locks of others, too.

    ``rounds``: how often, however long it takes; None: as often as each measure thinks right.
    ``sizes``: only the cases with so many processes, sessions or jobs; none: all cases.

    Raises what connecting raises, and `ConfigError` for a backend without a yardstick;
    `BadRequest` for a measure without any of these sizes. Whatever ends it, nothing of it is left
    in the store.
    """
    namespace = f"bench-{secrets.token_hex(4)}"  # a new one, which cannot have the pinned identity
    own = msgspec.structs.replace(settings, namespace=namespace, store_id="")
    connect(own).close()  # what is wrong is told now, and the client library is imported
    others = [known for known in PEERS.get(own.backend, {}).values() if peers]
    workers.prepare(*filter(importable, (known.module for known in others if known.opens)))
    yard = yardstick(own)
    bench = Bench(own, yard, quick=quick, peers=peers)
    try:
        todo = {name: _chosen(bench, name, rounds, sizes) for name in names}
        lines = _taken(bench, todo, watcher)
        return Report(
            made=datetime.fromtimestamp(clock.wall(), UTC).date().isoformat(),
            quick=quick,
            server=yard.server,
            machine=machine(),
            versions=versions(yard.library, *(known.module for known in others)),
            lines=lines,
        )
    finally:
        with _undisturbed(), closing(yard):
            try:
                bench.close()
            finally:
                yard.empty()


def _chosen(bench: Bench, name: str, rounds: int | None, sizes: Collection[int]) -> list[Contest]:
    """The cases of a measure, as `run` was asked for them."""
    cases = MEASURES[name].contests(bench)
    chosen = [case for case in cases if not sizes or case.size in sizes]
    if not chosen:
        known = ", ".join(map(str, sorted({case.size for case in cases})))
        raise BadRequest(f"the measure {name} has no case of that size; it has {known}")
    return [case._replace(blocks=rounds, limit=inf) for case in chosen] if rounds else chosen


def _taken(bench: Bench, todo: Mapping[str, Sequence[Contest]], watcher: Watcher) -> list[Line]:
    turns = sum(contest.turns for contests in todo.values() for contest in contests)
    over = 0
    lines: list[Line] = []
    for name, contests in todo.items():
        found: list[Line] = []
        for contest in contests:

            def told(who: str, turn: int, case: str = contest.case, over: int = over) -> None:
                watcher.next(f"{name}, {case}: {who}", over + turn, turns)  # noqa: B023  called here

            found += hold(contest, name, told)
            over += contest.turns
        bench.close()
        watcher.done(found)
        lines += found
    return lines


@contextmanager
def _undisturbed() -> Iterator[None]:
    """Who presses Ctrl-C a second time would leave behind what is being removed."""
    signals = (signal.SIGINT, signal.SIGTERM)
    before = [signal.signal(number, signal.SIG_IGN) for number in signals]
    try:
        yield
    finally:
        for number, handler in zip(signals, before, strict=True):
            signal.signal(number, handler)
