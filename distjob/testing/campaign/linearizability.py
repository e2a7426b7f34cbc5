"""The search for an order that explains a history of one VM.

It goes through the history in time, as Lowe's just-in-time linearisation does, and keeps every
state in which the VM may be, each with those operations under way that have taken effect. An
operation is put into an order when it returns, not before: then some state must let it in, perhaps
after others that are under way. So where nothing is under way but a few states are left, and the
work grows with how much goes on at once, not with how long the history is.

An operation that may never have taken effect is tried when its time is up, and is never a duty. Of
two ways to one state the one that has used fewer of these, and settled more reads, is enough.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from distjob.testing.campaign.model import GRANTS, READS, Op, Rules, State

LIMIT = 200_000
"""So many steps for one operation; then the check is given up."""
CALLED, DUE = 0, 1


class Found(NamedTuple):
    """What a search has come to."""

    verdict: str
    """``explained``, ``unexplained``, or ``unfinished``: given up, which is neither."""
    op: Op | None = None
    """That no order explains, or at which it was given up."""
    states: tuple[State, ...] = ()
    """In which the VM may have been before it."""
    checked: int = 0
    """How many operations were explained."""


class TooMuch(Exception):
    """The search has taken `LIMIT` steps for one operation."""


def explained(ops: Iterable[Op], starts: Sequence[State] = (State(),), limit: int = LIMIT) -> Found:
    """Whether the rules, from one of ``starts``, explain ``ops`` of one VM."""
    events = [
        event
        for number, op in enumerate(ops)
        for event in ((op.began, CALLED, number, op), (op.returned, DUE, number, op))
        if event[0] < math.inf
    ]
    events.sort(key=lambda event: event[:3])
    search = _Search(starts, limit)
    checked = 0
    for _, kind, number, op in events:
        if op.what == "void":
            if kind == CALLED:
                search.rules.mortal[op.slots[0], op.token] = op.more
        elif kind == CALLED:
            search.call(number, op)
        else:
            before = search.configs
            try:
                there = search.settle(number, op)
            except TooMuch:
                return Found("unfinished", op, _states(before), checked)
            if not there:
                return Found("unexplained", op, _states(before), checked)
            checked += op.sure
    return Found("explained", None, _states(search.configs), checked)


Config = tuple[State, int]
"""Where the VM may be, and which of the operations under way have taken effect, as bits."""


def _states(configs: Iterable[Config]) -> tuple[State, ...]:
    return tuple(dict.fromkeys(state for state, _ in configs))


class _Ways:
    """Configs, without those that another one, in the same state, is as good as."""

    def __init__(self, reads: int, unsure: int, configs: Iterable[Config] = ()) -> None:
        self._reads, self._unsure = reads, unsure
        self._costs: dict[Config, list[int]] = {}
        for config in configs:
            self.add(config)

    def add(self, config: Config) -> bool:
        """Whether it is of use."""
        state, done = config
        cost = (self._reads & ~done) | (self._unsure & done)
        known = self._costs.setdefault((state, done & ~self._reads & ~self._unsure), [])
        if any(not other & ~cost for other in known):
            return False
        known[:] = [other for other in known if cost & ~other]
        known.append(cost)
        return True

    def __iter__(self) -> Iterator[Config]:
        for (state, done), costs in self._costs.items():
            for cost in costs:
                yield state, done | (self._reads & ~cost) | (self._unsure & cost)


class _Act(NamedTuple):
    """An operation under way that changes something."""

    bit: int
    op: Op
    grants: bool
    due: bool
    """It is a grant that was made, and has its place by its token."""
    alike: object
    """Of those that may never have taken effect, the first of equals to end is tried alone."""


class _Search:
    def __init__(self, starts: Sequence[State], limit: int) -> None:
        self.rules = Rules()
        self.configs: list[Config] = [(state, 0) for state in starts]
        self.limit = limit
        self.bits: dict[int, int] = {}
        """Of each operation under way."""
        self.acts: list[_Act] = []
        """By when they return."""
        self.looks: list[tuple[int, Op]] = []
        """Those that change nothing."""
        self.reads = self.unsure = 0
        """The bits of these, and of those that may never have taken effect."""

    def call(self, number: int, op: Op) -> None:
        """``op`` is under way from now on."""
        used = sum(self.bits.values())
        bit = ~used & (used + 1)
        self.bits[number] = bit
        if op.what in READS:
            self.reads |= bit
            self.looks.append((bit, op))
            self.configs = [(state, self._read(state, done)) for state, done in self.configs]
            return
        grants = op.what in GRANTS
        alike = bit if op.sure else (op.what, op.slots, op.token, op.job, op.more)
        self.acts.append(_Act(bit, op, grants, grants and op.sure and op.token > 0, alike))
        self.acts.sort(key=lambda act: act.op.returned)
        if not op.sure:
            self.unsure |= bit

    def settle(self, number: int, op: Op) -> bool:
        """``op`` has taken effect by now, or, if it is not sure, perhaps never; False: it can't."""
        bit = self.bits.pop(number)
        found = self._through(bit, needed=op.sure)
        self.acts = [act for act in self.acts if act.bit != bit]
        self.looks = [look for look in self.looks if look[0] != bit]
        self.reads &= ~bit
        self.unsure &= ~bit
        without = ((state, done & ~bit) for state, done in found)
        self.configs = list(_Ways(self.reads, self.unsure, without))
        return bool(self.configs)

    def _through(self, bit: int, *, needed: bool) -> list[Config]:
        """All that may follow up to the moment at which the operation of ``bit`` takes effect."""
        found = [] if needed else list(self.configs)
        ways = _Ways(self.reads, self.unsure, self.configs)
        line, steps = deque(self.configs), 0
        while line:
            state, done = line.popleft()
            if done & bit:
                found.append((state, done))
                continue
            line += (new for new in self._next(state, done) if ways.add(new))
            steps += 1
            if steps > self.limit:
                raise TooMuch
        return found

    def _next(self, state: State, done: int) -> Iterator[Config]:
        for after in self.rules.fates(state):
            yield after, self._read(after, done)
        # A smaller token that is due has to come first.
        least = min(
            (act.op.token for act in self.acts if act.due and not done & act.bit), default=0
        )
        tried = set()
        for act in self.acts:
            late = act.grants and 0 < least < act.op.token
            if done & act.bit or late or act.alike in tried:
                continue
            tried.add(act.alike)
            new = self.rules.follow(state, act.op)
            if new is not None:
                yield new, self._read(new, done | act.bit)

    def _read(self, state: State, done: int) -> int:
        """``done``, and what is read here by those under way: to wait with that wins nothing."""
        if self.reads & ~done:
            for bit, op in self.looks:
                if not done & bit and self.rules.follow(state, op) is not None:
                    done |= bit
        return done
