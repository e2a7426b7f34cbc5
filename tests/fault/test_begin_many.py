"""Test `begin_many` with several processes that request overlapping sets of VMs."""

from __future__ import annotations

from pathlib import Path

import pytest

from scripts.crossing import cross


@pytest.mark.parametrize("config", ["redis"], indirect=True)
@pytest.mark.third_tier
def test_overlapping_begin_many_calls_all_succeed(config: Path) -> None:
    """For a larger run, use ``python tests/scripts/crossing.py --processes 100``."""
    processes, rounds = 5, 4
    summary = cross(config, processes=processes, rounds=rounds, wait=60.0)
    longest = summary.pop("longest")
    # "nobody named": timeouts that name no blocker. "too late": calls that returned long after
    # their deadline. "left": VMs that still have a record.
    assert summary == {
        "done": processes * rounds,
        "timed out": 0,
        "nobody named": 0,
        "too late": 0,
        "left": [],
    }, longest
