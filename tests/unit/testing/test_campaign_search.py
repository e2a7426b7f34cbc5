"""The search explains what the rules allow, and nothing else: as trying all orders does."""

from __future__ import annotations

import math
import random
from itertools import permutations

import pytest

from distjob.testing.campaign.checker import Gap, judge
from distjob.testing.campaign.linearizability import explained
from distjob.testing.campaign.model import FIRST_MASK, Fate, Op, Rules, State

SYNC, AGENT, ASYNC = ("sync",), ("agent",), ("async",)
ENDS = Fate(gone=True, left=False)


def sync(token: int, began: float, returned: float, job: str = "modify") -> Op:
    return Op("begin", began, returned, SYNC, token, job)


def ends(token: int, began: float, returned: float, slots: tuple[str, ...] = SYNC) -> Op:
    return Op("end", began, returned, slots, token)


def busy(began: float, returned: float, job: str = "query") -> Op:
    return Op("busy", began, returned, SYNC, job=job)


def dies(token: int, at: float = 0, slots: tuple[str, ...] = SYNC, *, stays: bool = False) -> Op:
    return Op("void", at, slots=slots, token=token, more=Fate(gone=not stays, left=stays))


def status(began: float, returned: float, *held: int, mask: frozenset[str] = FIRST_MASK) -> Op:
    return Op("status", began, returned, more=(*held, mask))


def adopts(token: int, began: float, returned: float) -> Op:
    return Op("adopt", began, returned, ASYNC, token, "async")


LONG = Op("begin", 0, 1, ASYNC, 5, "async", FIRST_MASK)
ALLOWED = Op("allow", 2, 3, token=5, more=frozenset(("modify", "destroy")))

RIGHT = {
    "one after another": [sync(1, 0, 1), ends(1, 2, 3), sync(2, 0, 4)],
    "the dead": [sync(1, 0, 1), dies(1), sync(2, 2, 9)],
    "a grant nobody heard of": [
        Op("begin", 0, 5, SYNC, 0, "modify", sure=False),
        busy(1, 2),
        sync(7, 3, 4),
    ],
    "by the mask": [LONG, sync(6, 2, 3, "query")],
    "a mask that was set": [LONG, ALLOWED, sync(6, 2, 4)],
    "adopted": [LONG, Op("detach", 2, 3, ASYNC, 5), adopts(6, 3, 4)],
    "an orphan": [LONG, dies(5, slots=ASYNC, stays=True), adopts(6, 3, 4)],
    "status": [sync(1, 0, 1), status(2, 3, 1, 0, 0)],
    "evicted before it knew": [
        sync(1, 0, 1),
        ends(1, 2, 3),
        Op("begin", 2, 5, SYNC, 3, sure=False),
        Op("evict", 4, 5, more=(("sync", 3),)),
        sync(7, 1, 8),
    ],
    "two slots": [
        Op("begin", 0, 1, ("sync", "agent"), 1, "modify"),
        status(2, 3, 1, 1, 0),
        ends(1, 4, 5),
        status(6, 7, 0, 0, 0),
    ],
    "two of one commit": [sync(4, 0, 1, "query"), LONG._replace(token=4), ends(4, 2, 3)],
}
WRONG = {
    "two holders": [sync(1, 0, 1), sync(2, 2, 3), ends(1, 4, 5)],
    "tokens fall": [sync(2, 0, 1), ends(2, 2, 3), sync(1, 4, 5)],
    "a token that was given before": [sync(2, 0, 1), ends(2, 2, 3), sync(2, 4, 5)],
    "an end that frees nothing": [sync(1, 0, 1), ends(1, 2, 3), busy(4, 5)],
    "past the mask": [LONG, sync(6, 2, 3)],
    "adopted from a living one": [LONG, adopts(6, 2, 3)],
    "a step of another's": [LONG, Op("step", 2, 3, SYNC, 6, more=4)],
    "status of what has ended": [sync(1, 0, 1), ends(1, 2, 3), status(4, 5, 1, 0, 0)],
    "status with another mask": [LONG, ALLOWED, status(4, 5, 0, 0, 5)],
    "a discarded job that has an owner": [LONG, Op("discard", 2, 3, ASYNC, 5)],
    "one that believes what has passed on": [
        sync(1, 0, 1),
        dies(1),
        sync(2, 2, 3),
        Op("holds", 4, 4.1, SYNC, 1),
    ],
    "an orphan that vanished": [LONG, dies(5, slots=ASYNC, stays=True), status(3, 4, 0, 0, 0)],
}


@pytest.mark.parametrize("name", RIGHT)
def test_what_the_rules_allow_is_explained(name: str) -> None:
    assert explained(RIGHT[name]).verdict == "explained"


@pytest.mark.parametrize("name", WRONG)
def test_what_they_do_not_is_not(name: str) -> None:
    found = explained(WRONG[name])
    assert found.verdict == "unexplained"
    assert found.op in WRONG[name]


def test_a_check_that_is_too_long_is_no_pass() -> None:
    masks = [frozenset(("destroy", job)) for job in "abcdefgh"]
    unknown = [Op("allow", 2, 9, ASYNC, 5, more=mask, sure=False) for mask in masks]
    crowd = [LONG, *unknown, busy(3, 4, "modify")]
    assert explained(crowd).verdict == "explained"
    assert explained(crowd, limit=5).verdict == "unfinished"
    assert judge(crowd, limit=5).unfinished


# -- against trying all orders ---------------------------------------------------------------------


def drawn(rng: random.Random) -> list[Op]:
    """Some operations at random, of which about a half can be explained."""
    ops, token = [], 0
    for _ in range(rng.randint(2, 5)):
        began = rng.randrange(8)
        returned = began + rng.randint(1, 6) + 0.5
        token += rng.random() < 0.7
        number = max(token, 1)
        sure = rng.random() < 0.8
        ops.append(
            rng.choice(
                [
                    sync(number, began, returned, rng.choice(["query", "modify"])),
                    ends(number, began, returned),
                    Op("begin", began, returned, ASYNC, number, "async", FIRST_MASK),
                    ends(number, began, returned, ASYNC),
                    Op("begin", began, returned, SYNC, 0, "modify", sure=False),
                    busy(began, returned),
                    status(began, returned, rng.choice([0, number]), 0, rng.choice([0, number])),
                ]
            )
        )
        if ops[-1].what in ("begin", "end") and not sure:
            ops[-1] = ops[-1]._replace(sure=False)
    return ops


def possible(ops: list[Op], mortal: bool) -> bool:
    """Whether any order of all that are sure, and some of the others, is right."""
    rules = Rules()
    if mortal:
        rules.mortal = {(slot, token): ENDS for slot in ("sync", "async") for token in range(9)}

    def goes(order: tuple[Op, ...]) -> bool:
        now, states = -math.inf, {State()}
        for op in order:
            now = max(now, op.began)
            if now > op.returned:
                return False
            reached, more = set(states), list(states)
            while more:
                new = set(rules.fates(more.pop())) - reached
                reached |= new
                more += new
            states = {after for state in reached if (after := rules.follow(state, op))}
        return bool(states)

    unsure = [op for op in ops if not op.sure]
    for chosen in range(1 << len(unsure)):
        some = [op for i, op in enumerate(unsure) if chosen >> i & 1]
        if any(map(goes, permutations([*(op for op in ops if op.sure), *some]))):
            return True
    return False


@pytest.mark.parametrize("mortal", [False, True])
def test_the_search_is_as_right_as_trying_all_orders(mortal: bool) -> None:
    rng = random.Random(1)
    told = {True: 0, False: 0}
    for _ in range(600):
        ops = drawn(rng)
        voids = [dies(token, -1, (slot,)) for slot in ("sync", "async") for token in range(1, 9)]
        found = explained([*voids, *ops] if mortal else ops).verdict == "explained"
        assert found == possible(ops, mortal), ops
        told[found] += 1
    assert min(told.values()) > 80


# -- long histories, gaps, and the smallest part --------------------------------------------------


def played(seconds: float, seed: int = 1) -> list[Op]:
    """What three who take turns are told, right as it is."""
    rng = random.Random(seed)
    ops, now, token = [], 0.0, 0
    while now < seconds:
        token += 1
        ops.append(sync(token, now - 3 * rng.random(), now + 0.1))
        ops.append(Op("holds", now + 0.15, now + 0.2, SYNC, token))
        ops.append(busy(now + 0.11, now + 0.3))
        ops.append(ends(token, now + 0.25, now + 0.4 + rng.random()))
        now += 0.35
    return ops


def test_minutes_are_no_more_than_many_seconds() -> None:
    judged = judge(played(1200))
    assert judged.checked > 13_000
    assert judged.violations == judged.unfinished == ()


def test_each_violation_is_found_and_made_small() -> None:
    ops = played(60)
    for at in (20.0, 40.0):
        beside = next(i for i, op in enumerate(ops) if op.what == "holds" and op.began > at)
        ops.insert(beside, status(ops[beside].began, ops[beside].returned, 0, 0, 0))
    found = judge(ops).violations
    assert [[op.what for op in one.part] for one in found] == [["begin", "status"]] * 2


def test_of_a_gap_nothing_is_asked_and_of_what_follows_all() -> None:
    lost = [sync(1, 0, 1), sync(2, 11, 12), ends(2, 13, 14), status(30, 31, 0, 0, 0)]
    assert judge(lost).violations
    assert judge(lost, [Gap(5, 20)]).violations == ()
    assert judge(lost, [Gap(5, 20)]).outside == 2
    other = Op("begin", 6, 7, ("agent",), 2, "agent")
    late = [sync(1, 4, 30), other, status(31, 32, 1, 2, 0)]
    assert judge(late, [Gap(5, 20)]).violations == (), "told after a later one, and granted before"
    again = [*lost, sync(3, 32, 33), sync(4, 34, 35)]
    assert [one.op.token for one in judge(again, [Gap(5, 20)]).violations] == [4]
