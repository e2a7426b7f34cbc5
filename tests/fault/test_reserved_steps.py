"""Repeat, delay and kill the calls of a reservation, on every store and in both APIs.

support/reserved_steps.py states the invariant, and sim/test_reserved_steps_can_fail.py shows that
its checks can fail.
"""

from __future__ import annotations

import math
import os
import re
from functools import partial
from itertools import cycle

import pytest

from distjob.config import load, open_backend, open_backend_async, shards_of
from support import reserved_steps
from support.fixtures.stores import AsyncOpener, Opener, opener_of, settings_of
from support.guards import Guard
from support.reserved_steps import (
    Fault,
    Message,
    Schedule,
    generate,
    generate_rollback,
    generate_succession,
)

SEEDS = {"memory": 10, "sqlite": 5, "redis": 5, "etcd": 3, "zookeeper": 3}
"""The number of schedules for each store and API. Each variant gets different ones."""
VARIANTS = (*SEEDS, *(f"{store}+asyncio" for store in SEEDS))
SHARDED = tuple(f"{variant}+shards" for variant in VARIANTS)
"""Two namespaces of a store, or two memory servers, which a client uses as its shards."""
CLUSTERS = ("redis-cluster", "redis-cluster+asyncio")
GENERATORS = (generate, generate_succession, generate_rollback)
FLEETS = ("default", "history", "mixed")
LATER = 100
"""A number of turns that ends after the last delivery."""


@pytest.fixture
def check(kind, request, manual_clock, quick_folder, fresh_namespace):
    """Provide ``check(schedule)``. It runs on the stores that ``kind`` names."""
    openers = openers_of(kind, request, quick_folder, fresh_namespace)
    with Guard(quick_folder / "guard.db") as guard:
        yield partial(reserved_steps.check, openers, manual_clock, guard)


def openers_of(kind, request, folder, namespace):
    """Return the `Opener` of each shard."""
    if kind in SHARDED:
        variant = kind.removesuffix("+shards")
        return [opener_of(variant, request, folder, f"{namespace}-{shard}") for shard in (0, 1)]
    if kind in CLUSTERS:
        settings = load(settings_of("redis-cluster", request, folder, namespace))
        shards = range(shards_of(settings))
        if kind.endswith("+asyncio"):
            return [AsyncOpener(partial(open_backend_async, settings, shard)) for shard in shards]
        return [Opener(partial(open_backend, settings, shard)) for shard in shards]
    return [opener_of(kind, request, folder, namespace)]


def seeds(kind, times):
    """Return ``times`` the store's number of seeds, and at least one."""
    prefix, store = os.environ.get("DISTJOB_TEST_SEED", ""), re.split("[-+]", kind)[0]
    count = math.ceil(times * SEEDS[store])
    return [f"{prefix}/{kind}/{times}/{number}" for number in range(count)]


def on_shards(schedule):
    """Give the operations a permit, without which they would use only the shard of their VM."""
    return schedule._replace(limit=schedule.limit or 1)


@pytest.mark.parametrize("kind", VARIANTS)
def test_disturbed_operation_keeps_its_vm_and_its_steps_land_in_order(check, kind):
    for seed in seeds(kind, 1):
        check(generate(seed))


@pytest.mark.parametrize("kind", VARIANTS)
def test_disturbed_operation_keeps_its_vm_with_the_default_settings(check, kind):
    for seed in seeds(kind, 0.2):
        check(generate(seed)._replace(fleet="default"))


@pytest.mark.parametrize("kind", VARIANTS)
def test_delayed_calls_do_not_affect_the_next_operation(check, kind):
    for seed, fleet in zip(seeds(kind, 0.2), cycle(FLEETS)):
        check(generate_succession(seed)._replace(fleet=fleet))


@pytest.mark.parametrize("kind", VARIANTS)
def test_repeat_of_an_interrupted_end_is_late_after_a_rollback(check, kind):
    for seed, fleet in zip(seeds(kind, 0.2), cycle(FLEETS)):
        check(generate_rollback(seed)._replace(fleet=fleet))


@pytest.mark.parametrize("kind", ["memory+asyncio+shards", "redis+shards"])
@pytest.mark.parametrize("generator", GENERATORS)
def test_disturbed_operation_keeps_its_vm_and_its_permit_on_two_shards(check, kind, generator):
    for seed, fleet in zip(seeds(kind, 0.1), cycle(FLEETS)):
        check(on_shards(generator(seed))._replace(fleet=fleet))


@pytest.mark.third_tier
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", VARIANTS)
@pytest.mark.parametrize(("generator", "times"), [*zip(GENERATORS, (12, 3, 3), strict=True)])
def test_many_disturbed_operations_keep_their_vms(check, kind, generator, times):
    for seed, fleet in zip(seeds(kind, times), cycle(FLEETS)):
        check(generator(seed)._replace(fleet=fleet))


@pytest.mark.third_tier
@pytest.mark.timeout(900)
@pytest.mark.parametrize("kind", [*SHARDED, *CLUSTERS])
@pytest.mark.parametrize("generator", GENERATORS)
def test_many_disturbed_operations_keep_their_vms_on_shards(check, kind, generator):
    for seed, fleet in zip(seeds(kind, 1), cycle(FLEETS)):
        check(on_shards(generator(seed))._replace(fleet=fleet))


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


@pytest.mark.parametrize("kind", ["memory+shards", "redis+shards", "redis+asyncio+shards"])
def test_step_whose_session_was_ended_early_leaves_the_permit_to_the_next_step(check):
    outdated = Message("step", "a", 1, faults=(Fault("after commit", "expire", 1),))
    working = Message("step", "a", 2, faults=(Fault("working", "pause", LATER),))
    log = check(Schedule([Message("reserve", "a"), outdated, working], limit=1))
    assert "step a 2: -> None" in log[: log.index("the healthy retry")]


@pytest.mark.parametrize("kind", ["redis"])
def test_end_succeeds_while_a_late_reserve_has_the_vm_for_a_moment(check):
    late = (Fault("after read_range", "pause", 2), Fault("after commit", "pause", LATER))
    # The end writes its entry and confirms it twice. It then confirms the VM's record.
    slow = (*[Fault("after commit_range", "pause")] * 2, Fault("after commit_range", "pause", 4))
    log = check(Schedule([Message("reserve", "a", faults=late), Message("end", "a", faults=slow)]))
    assert next(line for line in log if " -> " in line) == "end a 0: -> None"
