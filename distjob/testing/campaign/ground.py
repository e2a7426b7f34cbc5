"""What a campaign is fought on: a store of one's own, how it can be hurt, and what hurts any store.

A fault is a context manager: it strikes when it is entered, yields what it has struck, and is over
when it is left. What its random numbers say comes from the campaign's seed.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from random import Random
from typing import Any, NamedTuple, TypeAlias

from distjob.testing.campaign.network import Links, Way

Strike: TypeAlias = Callable[[Random], AbstractContextManager[str]]


class Blow(NamedTuple):
    """Something that goes wrong for a while."""

    name: str
    strike: Strike
    shortest: float = 0.1
    """In TTLs, as `longest`: how long it lasts."""
    longest: float = 0.5


class Ground:
    """A store that is the campaign's alone. Override what there is."""

    settings: Mapping[str, Any] = {}
    """As a settings file has them, without ``session``."""
    servers: Sequence[str] = ()
    """"host:port" of each that a client may connect to: players come there by ways of their own."""
    lossy = False
    """Whether a fail-over may lose acknowledged writes: then `reign` tells of them."""

    def faults(self) -> Sequence[Blow]:
        """What can be done to the servers."""
        return ()

    def stalled(self, rng: Random) -> AbstractContextManager[Callable[[], str]]:
        """Stall the replication of one primary. Only a `lossy` ground needs this.

        The context manager yields a function that promotes the replica, and describes the result.
        """
        raise NotImplementedError

    def heal(self) -> None:
        """Have all servers up, and one again; returns when they are."""

    def reign(self) -> Hashable:
        """Names who leads, and is followed in step by the others; None if that can't be said."""
        return None


def network(links: Links, servers: Sequence[str]) -> list[Blow]:
    """What can go wrong between players and servers."""
    if not servers:
        return []

    def fault(begin: Callable[[Way], object], end: Callable[[Way], object]) -> Strike:
        @contextmanager
        def strike(rng: Random) -> Iterator[str]:
            who, ways = _some(rng, links, servers)
            links.do(ways, begin)
            try:
                yield who
            finally:
                links.do(ways, end)

        return strike

    return [
        Blow("links hang for less than a TTL", fault(Way.hang, Way.flow), 0.1, 0.7),
        Blow("links hang for more than a TTL", fault(Way.hang, Way.flow), 1.1, 2.0),
        Blow("links are reset", fault(Way.cut, Way.accept), 0.0, 0.1),
        Blow("links are refused", fault(Way.refuse, Way.accept), 0.2, 1.5),
        Blow("links are slow", fault(Way.slow, Way.fast), 0.5, 2.0),
    ]


def _some(rng: Random, links: Links, servers: Sequence[str]) -> tuple[str, list[Way]]:
    """Those of one player, or of all to one server, or of all."""
    dice, player, server = rng.random(), rng.random(), rng.choice(servers)
    if dice < 0.6 and (players := links.players()):
        chosen = players[int(player * len(players))]
        return chosen, links.of(chosen)
    if dice < 0.9:
        return f"all to {server}", links.of(server=server)
    return "all", links.of()
