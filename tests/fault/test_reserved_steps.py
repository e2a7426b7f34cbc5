"""Repeat, delay and kill the calls of a reservation, on every store and in both APIs.

support/reserved_steps.py states the invariant, and sim/test_reserved_steps_can_fail.py shows that
its checks can fail.
"""

from __future__ import annotations

import os
from functools import partial

import pytest

from support import reserved_steps
from support.fixtures.stores import opener_of
from support.guards import Guard
from support.reserved_steps import Fault, Message, Schedule, generate

SEEDS = {"memory": 15, "sqlite": 5, "redis": 5, "etcd": 3, "zookeeper": 3}
"""The number of schedules for each store and API. Each variant gets different ones."""
VARIANTS = (*SEEDS, *(f"{store}+asyncio" for store in SEEDS))
LATER = 100
"""A number of turns that ends after the last delivery."""


@pytest.fixture
def check(kind, request, manual_clock, quick_folder, fresh_namespace):
    """Provide ``check(schedule)``. With ``open_store``, the gate would run only one server."""
    opener = opener_of(kind, request, quick_folder, fresh_namespace)
    with Guard(quick_folder / "guard.db") as guard:
        yield partial(reserved_steps.check, opener, manual_clock, guard)


def seeds(kind, times):
    prefix, count = os.environ.get("DISTJOB_TEST_SEED", ""), SEEDS[kind.partition("+")[0]]
    return [f"{prefix}/{kind}/{times}/{number}" for number in range(times * count)]


@pytest.mark.parametrize("kind", VARIANTS)
def test_disturbed_operation_keeps_its_vm_and_its_steps_land_in_order(check, kind):
    for seed in seeds(kind, 1):
        check(generate(seed))


@pytest.mark.third_tier
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", VARIANTS)
def test_many_disturbed_operations_keep_their_vms(check, kind):
    for seed in seeds(kind, 8):
        check(generate(seed))


@pytest.mark.parametrize("kind", ["memory"])
def test_reserve_that_has_lost_its_grant_to_a_repeat_reports_no_removal(check):
    frozen = Message("reserve", "a", faults=(Fault("after commit", "expire", LATER),))
    log = check(Schedule([frozen, Message("reserve", "a")]))
    assert any(line.startswith("reserve a: -> LeaseLost") for line in log)


@pytest.mark.parametrize("kind", ["memory"])
def test_end_that_overlaps_the_reserve_and_a_killed_end_frees_the_vm(check):
    slow = Message("end", "a", faults=(Fault("after read", "pause", LATER),))
    killed = Message("end", "a", faults=(Fault("after commit_range", "kill"),))
    log = check(Schedule([slow, Message("reserve", "a"), killed]))
    assert log[log.index("the healthy retry") - 1] == "end a 0: -> None"


@pytest.mark.parametrize("kind", ["redis"])
def test_end_succeeds_while_a_late_reserve_has_the_vm_for_a_moment(check):
    late = (Fault("after read_range", "pause", 2), Fault("after commit", "pause", LATER))
    # The end writes its entry and confirms it twice. It then confirms the VM's record.
    slow = (*[Fault("after commit_range", "pause")] * 2, Fault("after commit_range", "pause", 4))
    log = check(Schedule([Message("reserve", "a", faults=late), Message("end", "a", faults=slow)]))
    assert next(line for line in log if " -> " in line) == "end a 0: -> None"
