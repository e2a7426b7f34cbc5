"""One VM's history, judged: all of it, in parts if need be, and what no order explains, made small.

Where a fail-over may have lost writes that were acknowledged, a store promises nothing: `Gap`. The
history is judged before it, and again after it, from whatever state the VM may then be in. The same
is done after a violation, so that the next one is found, too.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import product
from typing import NamedTuple

from distjob.testing.campaign.linearizability import LIMIT, Found, explained
from distjob.testing.campaign.model import GRANTS, READS, SOMEBODY, Fate, Op, State

MOST = 5
"""So many violations of one VM are looked for."""


class Gap(NamedTuple):
    """A time in which acknowledged writes may have been lost."""

    began: float
    ended: float


class Violation(NamedTuple):
    """What no order explains."""

    op: Op
    states: tuple[State, ...]
    """In which the VM may have been before it."""
    part: tuple[Op, ...]
    """Few operations, ``op`` among them, that no order explains, whatever was before them."""


class Judged(NamedTuple):
    """What became of one VM's history."""

    checked: int
    """Operations that were explained."""
    outside: int
    """Those of gaps, of which nothing is promised."""
    violations: tuple[Violation, ...]
    unfinished: tuple[Op, ...]
    """At which the search was given up: what followed was judged anew."""


def judge(ops: Sequence[Op], gaps: Sequence[Gap] = (), limit: int = LIMIT) -> Judged:
    """Judge the history of one VM."""
    checked = outside = 0
    violations: list[Violation] = []
    unfinished: list[Op] = []
    since = -math.inf
    for gap in (*sorted(gaps), Gap(math.inf, math.inf)):
        while since < gap.began:
            part, states = _between(ops, since, gap.began)
            found = explained(part, states, limit)
            checked += found.checked
            if found.op is None:
                break
            since = found.op.returned
            if found.verdict == "unfinished":
                unfinished.append(found.op)
            else:
                violations.append(Violation(found.op, found.states, _smallest(ops, found)))
            if len(violations) + len(unfinished) >= MOST:
                return Judged(checked, outside, tuple(violations), tuple(unfinished))
        since = max(since, gap.ended)
        outside += sum(op.sure and _overlaps(op, gap) for op in ops if op.what != "void")
    return Judged(checked, outside, tuple(violations), tuple(unfinished))


def _overlaps(op: Op, gap: Gap) -> bool:
    return op.began < gap.ended and op.returned > gap.began and gap.began < math.inf


# -- a part of a history --------------------------------------------------------------------------


def _between(ops: Sequence[Op], since: float, until: float) -> tuple[list[Op], list[State]]:
    """What was done in that time, and the states in which the VM may have been before."""
    if since == -math.inf:
        return list(_cut(ops, since, until)), [State()]
    part = list(_cut(ops, since, until))
    before = [op for op in ops if op.what in GRANTS and op.token and op.returned <= since]
    granted = {  # a grant that was cut may have been made before
        (slot, op.token)
        for op in part
        if op.what in GRANTS and op.began > since
        for slot in op.slots
    }
    old = {slot: {0, SOMEBODY} for slot in ("sync", "agent", "async")}
    for slot, token in _named(part):
        if token and (slot, token) not in granted:
            old[slot].add(token)
    both = {op.token for op in before if len(op.slots) == 2}
    last = max((op.token for op in before), default=0)
    states = [
        State(sync, agent, long, sync == agent and sync in both, left=left, mask=None, last=last)
        for sync, agent, long in product(*old.values())
        for left in ((False, True) if long else (False,))
    ]
    fate = Fate(gone=True, left=True)
    void = [
        Op("void", since, slots=(slot,), token=token, more=fate)
        for slot, tokens in old.items()
        for token in tokens - {0, SOMEBODY}
    ]
    sure = {(op.slots[0], op.token) for op in before}
    return [*void, *(op for op in part if not _belief(op, sure))], states


def _belief(op: Op, old: set[tuple[str, int]]) -> bool:
    """Whether it is that of a holder from before, who may not have heard of its loss."""
    return op.what == "holds" and (op.slots[0], op.token) in old


def _cut(ops: Iterable[Op], since: float, until: float) -> Iterator[Op]:
    """What reaches beyond may have taken effect there."""
    for op in ops:
        if op.what == "void":
            if op.began < until:
                yield op._replace(began=max(op.began, since))
        elif op.began >= since and op.returned <= until:
            yield op
        elif op.began < until and op.returned > since and op.what not in READS:
            began, returned = max(op.began, since), min(op.returned, until)
            yield op._replace(began=began, returned=returned, sure=False)


def _named(ops: Iterable[Op]) -> Iterator[tuple[str, int]]:
    """Jobs, by slot and token, that ``ops`` speak of."""
    for op in ops:
        if op.what == "status":
            yield from zip(("sync", "agent", "async"), op.more[:3], strict=True)
        elif op.what == "evict":
            yield from op.more
        elif op.what == "step" and op.more:
            yield "async", op.more
        elif op.what != "void":
            yield from ((slot, op.token) for slot in op.slots)


# -- the smallest part ----------------------------------------------------------------------------


def _smallest(ops: Sequence[Op], found: Found) -> tuple[Op, ...]:
    """A few operations up to the one that was ``found`` which are not explained either.

    First the shortest time, whatever was before it; then without each job, and each read, that is
    not needed for it.
    """
    culprit = found.op
    assert culprit is not None
    until = culprit.returned
    first = min(op.began for op in ops)
    since, seconds = culprit.began, max(until - culprit.began, 0.001)
    while True:
        part, states = _between(ops, since if since > first else -math.inf, until)
        if since <= first or _shown(part, states, culprit):
            break
        since, seconds = since - seconds, seconds * 1.5
    size = 0
    while size != len(part):  # what was needed for something that has gone goes next
        size = len(part)
        for name in dict.fromkeys(_name(op) for op in reversed(part) if op != culprit):
            rest = [op for op in part if _name(op) != name or op == culprit]
            if _shown(rest, states, culprit):
                part = rest
    shown = {_fact(op) for op in part}
    return tuple(op for op in ops if op.began <= until and _fact(op) in shown)


def _fact(op: Op) -> Op:
    """``op``, whether it was cut or not."""
    return op if op.what in READS else op._replace(began=0.0, returned=0.0, sure=True)


def _shown(part: Sequence[Op], states: Sequence[State], culprit: Op) -> bool:
    """Whether it is ``culprit`` for which ``part`` can't be explained."""
    rest = [op for op in part if op != culprit]
    wrong = explained(part, states).verdict == "unexplained"
    return wrong and explained(rest, states).verdict == "explained"


def _name(op: Op) -> object:
    """What has to be left out together."""
    if op.what in READS or not op.token:
        return op
    return op.token
