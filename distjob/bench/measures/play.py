"""Processes play for one VM. Each begins, holds the job for a moment, ends, and again.

It says how fast the job changes hands, and how long the unluckiest waited.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from multiprocessing import Pipe
from multiprocessing.connection import Connection, wait
from typing import NamedTuple

import msgspec

from distjob import clock
from distjob.bench.baselines import trips
from distjob.bench.comparison import Block, Contest, Failed
from distjob.bench.context import Bench
from distjob.bench.fairness import Turn, judged
from distjob.bench.locks.lock import Lock
from distjob.bench.locks.programs import built, started
from distjob.bench.locks.registry import find
from distjob.bench.workers import Crew
from distjob.config import Settings

YARDSTICK = "one bare write"
_WARM_UP = 3
"""So often each takes a lock before the game begins."""
_GRACE = 5.0
"""Seconds, and as many as a game has, until who is still waiting has lost it."""


class Game(NamedTuple):
    """How long it is played."""

    hold: float
    """Seconds that each holds the job."""
    seconds: float
    """Nobody begins anew after these."""
    rounds: int = 1_000_000
    """Nor after so many turns of its own."""


def hold_of(players: int) -> float:
    """Seconds that each holds the job, so that some wait at any time: 20 ms for two, 2 for many."""
    return min(0.02, max(0.002, 0.05 / players))


def contests(bench: Bench) -> list[Contest]:
    """By the number of players."""
    names = [name for name, known in bench.locks.items() if not known.opens_async]
    found = []
    for players in bench.less((2, 10, 40, 100), (2, 4)):
        game = Game(hold_of(players), bench.less(2.0, 0.3))
        entrants: dict[str, Block] = {YARDSTICK: partial(trips, bench.yard, bench.less(200, 10))}
        for name in names:
            entrants[name] = partial(_judged, bench, name, players, game)
        blocks = bench.less(3 if players < 40 else 2, 1)
        found.append(Contest(f"{players} processes", players, entrants, blocks, YARDSTICK))
    return found


def _judged(bench: Bench, who: str, players: int, game: Game) -> dict[str, float]:
    return judged(play(who, bench.settings, bench.names(1)[0], players, game), players)


def play(who: str, settings: Settings, vm: str, players: int, game: Game) -> list[Turn]:
    """Let so many processes play for ``vm`` by the lock of that name; all turns, in their order."""
    work: Callable[..., None] = _by_python
    members, each = players, 1
    if program := find(who, settings).program:
        built(program)  # once, and not by each
        work = _by_program
        if program.together:
            members, each = 1, players
    parts = [(who, settings, vm, game, number, each) for number in range(members)]
    with Crew(work, parts) as crew:
        crew.hear()
        crew.tell(clock.monotonic() + 0.02)
        turns = crew.hear()
        # Nobody leaves before all have played: a process that does takes the others' processor.
        crew.tell("leave")
    return sorted(turn for some in turns for turn in some)


def _by_python(
    link: Connection, who: str, settings: Settings, vm: str, game: Game, number: int, _: int
) -> None:
    """In each process."""
    opens = find(who, settings).opens
    assert opens is not None
    named = msgspec.structs.replace(settings, controller=f"player-{number}")
    # The lock's client is closed first: that calls back who waits, if the bench is interrupted.
    with ThreadPoolExecutor(1) as thread, opens(named, [vm, f"{vm}-{number}"]) as (lock, own):
        thread.submit(_warm_up, own).result()
        link.send("ready")
        player = _Player(lock, number, link.recv())
        playing = thread.submit(player.play, game)
        over, end = Pipe(duplex=False)
        playing.add_done_callback(lambda _: end.send("over"))
        patience = player.start + 2 * game.seconds + _GRACE - clock.monotonic()
        late = over not in wait([over, link], patience)
        if not late:
            playing.result()
        link.send(player.turns + ([player.still_waiting()] if late else []))
        link.recv()
        if late:
            os._exit(0)  # nobody can call it back


def _warm_up(own: Lock) -> None:
    """A process that was just forked copies each page that it touches: that is no lock's doing."""
    for _ in range(_WARM_UP):
        own.acquire()
        own.release()


class _Player:
    def __init__(self, lock: Lock, number: int, start: float) -> None:
        self._lock = lock
        self._number = number
        self.start = start
        self._asked = start
        self.turns: list[Turn] = []

    def play(self, game: Game) -> None:
        pause = threading.Event()
        pause.wait(self.start - clock.monotonic())
        while len(self.turns) < game.rounds:
            self._asked = clock.monotonic()
            if self._asked > self.start + game.seconds:
                break
            if self._lock.acquire() is False:
                raise Failed("a player has given up")
            held = clock.monotonic()
            pause.wait(game.hold)
            self.turns.append(Turn(held, self._asked, clock.monotonic(), self._number))
            self._lock.release()

    def still_waiting(self) -> Turn:
        """What is to be said of one who has not had it long after the end of the game."""
        return Turn(clock.monotonic(), self._asked, math.inf, self._number)


def _by_program(
    link: Connection, who: str, settings: Settings, vm: str, game: Game, number: int, each: int
) -> None:
    """In each process, which has started one that plays, or all that do."""
    program = find(who, settings).program
    assert program is not None
    with started(program, settings, vm, each) as playing:
        playing.ask(f"pairs {_WARM_UP}")
        link.send("ready")
        link.recv()
        found = playing.ask(f"play {game.hold} {game.seconds}")
        link.send(
            [
                Turn(held, asked, ended, number + place)
                for place, turns in enumerate(found)
                for held, asked, ended in turns
            ]
        )
        link.recv()
