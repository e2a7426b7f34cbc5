"""Tests of the plans and the central scheduler of the benchmark ``evacuation``."""

from __future__ import annotations

import asyncio
from pathlib import Path

from distjob.bench.evacuation import Migration, Plan, central_seconds, measure_seconds


def test_central_scheduler_starts_the_oldest_request_that_fits() -> None:
    a, b = {"a": 1}, {"b": 1}
    # The third request passes the second, and delays it until 3.
    assert central_seconds([Migration(a, 1), Migration(a | b, 5), Migration(b, 3)]) == 8
    assert central_seconds([Migration(a, 1), Migration(a | b, 5), Migration(b, 1)]) == 6
    assert central_seconds([Migration({"a": 2}, 1)] * 5) == 3


def test_order_of_a_plan_selects_the_sources() -> None:
    for order, expected in (("host by host", "0011"), ("interleaved", "0101")):
        migrations = Plan("", 4, 2, 1, order).migrations()
        assert [next(iter(each.limits)) for each in migrations] == [
            f"source-{number}/out" for number in expected
        ]


def test_measured_migrations_wait_for_their_limit(tmp_path: Path) -> None:
    migrations = [Migration({"out": 1}, 0.05)] * 4
    assert asyncio.run(measure_seconds(f"sqlite://{tmp_path / 'jobs.db'}", migrations)) >= 0.2
