"""Bounds on the Python calls, the live objects and the requests of an uncontended begin and end.

The counts do not depend on the machine's speed. They include distjob and its backends, but not the
client libraries. Each bound is about 5% above the count.
If a change needs a higher bound, measure it with ``distjob bench pair rate``.
The servers' own request counters are checked in test_round_trips.py.
"""

import asyncio
import gc
import sys
from collections import Counter

import pytest

import distjob
from distjob import aio
from distjob.config import load
from support.fixtures.stores import settings_of

MAX_CALLS = {"sqlite": 272, "redis": 235, "etcd": 290, "zookeeper": 360}
"""The function calls in the caller's thread. Resuming a generator counts as a call."""
MAX_OBJECTS = {"redis": 30, "etcd": 42}
"""The objects that the garbage collector tracks for one begin that waits for its reply."""
TASKS = 200


@pytest.fixture
def settings(request, tmp_path, fresh_namespace):
    return load(settings_of(request.param, request, tmp_path, fresh_namespace))


def calls_of(function):
    """Call ``function``, and return how often it called each function of distjob."""
    calls = Counter()

    def count(frame, event, _):
        if event == "call" and frame.f_globals.get("__name__", "").startswith("distjob"):
            calls[frame.f_code.co_qualname] += 1

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        function()
    finally:
        sys.setprofile(previous)
    return calls


@pytest.mark.parametrize("settings", MAX_CALLS, indirect=True)
def test_pair_makes_two_requests_and_few_calls(settings):
    with distjob.connect(settings) as jobs:

        def pair():
            with jobs.begin("vm", "modify", api="attach disk"):
                pass

        # The first pair fills caches, and a background thread can delay any other.
        calls = min((calls_of(pair) for _ in range(10)), key=Counter.total)
    requests = {name: count for name, count in calls.items() if name.endswith(".perform")}
    assert requests == {"Commit.perform": 2}
    bound = MAX_CALLS[settings.backend]
    assert bound / 2 < calls.total() <= bound, calls


@pytest.mark.parametrize("settings", MAX_OBJECTS, indirect=True)
def test_suspended_begin_keeps_few_objects_alive(settings):
    def tracked():
        gc.collect()
        return Counter(type(item).__name__ for item in gc.get_objects())

    async def main():
        async with aio.connect(settings) as jobs:
            await (await jobs.begin("warm-up", "modify")).end()
            before = tracked()
            # The loop does not run meanwhile, so each begin stops at its commit.
            begins = [jobs.begin(f"vm-{number}", "modify") for number in range(TASKS)]
            for begin in begins:
                begin.send(None)
            added = tracked() - before
            for begin in begins:
                begin.close()
        return added

    added = asyncio.run(main())
    assert 10 < added.total() / TASKS <= MAX_OBJECTS[settings.backend], added
