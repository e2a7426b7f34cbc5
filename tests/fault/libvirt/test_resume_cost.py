"""Measure the time that the lock driver adds to a resume; see `make resume-cost`."""

from __future__ import annotations

import os
import statistics
from typing import Any

import pytest

import distjob
from distjob._util import clock
from support.backends.campaigns import open_target
from support.lock_driver import started_fleet

STORE = os.environ.get("DISTJOB_RESUME_COST", "")
PAIRS = 200

pytestmark = [
    pytest.mark.skipif(not STORE, reason="a measurement; run make resume-cost"),
    pytest.mark.timeout(600),
]


def milliseconds_to_resume(domain: Any) -> float:
    domain.suspend()
    began = clock.monotonic()
    domain.resume()
    return (clock.monotonic() - began) * 1000


def test_resumes_with_and_without_the_driver_in_pairs(request, tmp_path, fresh_namespace) -> None:
    with (
        open_target(STORE, request, tmp_path, fresh_namespace) as target,
        started_fleet(2) as fleet,
        fleet.observed() as observer,
        distjob.connect(target.settings) as client,
    ):
        fleet.use_store(target.settings)
        fleet.use_driver(fleet.hosts[0])
        domains = [
            host.conn.lookupByUUIDString(fleet.define(host.name, observer)) for host in fleet.hosts
        ]
        for domain in domains:
            domain.create()
        pairs, tokens = [], set()
        for number in range(PAIRS):
            step = -1 if number % 2 else 1  # neither host is always the first
            pairs.append([milliseconds_to_resume(each) for each in domains[::step]][::step])
            tokens.add(client.placement(domains[0].UUIDString()).token)
    assert len(tokens) == PAIRS, "a resume has not replaced the token"
    added = statistics.quantiles([driver - plain for driver, plain in pairs], n=20)
    with_driver, without = map(statistics.median, zip(*pairs, strict=True))
    print(f"\n{PAIRS} pairs on {STORE}: {without:.1f} ms without, {with_driver:.1f} ms with it")
    print(f"the driver adds {added[9]:.1f} ms (median), {added[18]:.1f} ms (95th percentile)")
