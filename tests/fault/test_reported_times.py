"""An error never says that a request has waited longer than its call took."""

from __future__ import annotations

import random
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from math import inf

import pytest

from distjob._util import clock, deadline
from distjob.errors import BackendUnavailable
from support.outages import ROUNDING, VARIANTS, RealStore, reported_seconds

TIMEOUT = 1.5


@pytest.mark.parametrize("variant", VARIANTS)
def test_error_of_a_silent_store_names_at_most_the_elapsed_time(variant, request):
    real, rng = RealStore(variant, request, TIMEOUT), random.Random(variant)
    # Each call has a delay and a time limit. The later ones share the first one's connection.
    calls = [(0.0, inf), (0.0, 0.3), (0.6, inf), (0.1, -0.1)]
    calls += [(rng.uniform(0, 1), rng.choice([inf, rng.uniform(0, 1)])) for _ in range(6)]

    def fail(delay, limit):
        time.sleep(delay)
        started_at = clock.monotonic()
        deadline.wait_until(started_at + limit)
        with pytest.raises(BackendUnavailable) as caught:
            # A locked SQLite file can still be read.
            store.keep_alive(session) if real.kind == "sqlite" else store.read("vm")
        return caught.value, clock.monotonic() - started_at

    with closing(real.open()) as store:
        session = store.open_session(60.0, "owner")
        store.read("vm")
        with real.outage(), ThreadPoolExecutor(len(calls)) as pool:
            alone = pool.submit(fail, 0.0, 0.3).result()
            futures = [pool.submit(fail, *call) for call in calls]
            results = [alone, *(future.result() for future in futures)]

    assert any(reported_seconds(error) for error, _ in results)
    for error, elapsed in results:
        assert (reported_seconds(error) or 0.0) <= elapsed + ROUNDING, error
