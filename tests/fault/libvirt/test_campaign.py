"""Random starts, stops, migrations and faults on two real daemons never run a guest twice.

`make libvirt-campaign OPERATIONS=200 SEED=7` runs these tests for longer. It passes its options in
the environment variable DISTJOB_LIBVIRT_CAMPAIGN.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from itertools import product

import pytest

from distjob.testing.campaign.target import Target
from support.backends.campaigns import open_target
from support.libvirt_campaign.operations import KINDS, TOOLS
from support.libvirt_campaign.run import Campaign

OPTIONS = dict(pair.split("=") for pair in os.environ.get("DISTJOB_LIBVIRT_CAMPAIGN", "").split())
OPERATIONS = int(OPTIONS.get("OPERATIONS", "20"))
SEED = int(OPTIONS.get("SEED", "1"))
STORE = OPTIONS.get("STORE", "redis")

pytestmark = [pytest.mark.xdist_group("libvirt"), pytest.mark.timeout(900 + 15 * OPERATIONS)]


@pytest.fixture
def target(request, tmp_path, fresh_namespace) -> Iterator[Target]:
    with open_target(STORE, request, tmp_path, fresh_namespace) as opened:
        yield opened


def print_report(campaign: Campaign, completed: list[str]) -> None:
    print(f"\n{campaign.outcomes.total()} random operations on {STORE}, seed {SEED}")
    for kind, tool in product(KINDS, TOOLS):
        counts = [(key[2], n) for key, n in campaign.outcomes.items() if key[:2] == (kind, tool)]
        print(f"  {kind:23} {tool:8}", ", ".join(f"{n} {name}" for name, n in sorted(counts)))
    print("events:", "; ".join(f"{name}: {n}" for name, n in sorted(campaign.events.items())))
    print("run afterwards without faults:", ", ".join(completed) or "none")
    print("XML rewritten by other hooks:", campaign.rewrites())
    print("QEMU processes observed:", len(campaign.observer.processes))
    print("second copies:", "; ".join(campaign.observer.second_copies()) or "none")


def test_with_placement_no_guest_runs_twice_and_sync_leaves_nothing(hooked_hosts, target) -> None:
    with closing(Campaign(hooked_hosts, target, SEED, checked=True)) as campaign:
        campaign.run(OPERATIONS)
        assert campaign.observer.second_copies() == []
        campaign.settle()
        assert campaign.leftovers() == []
        print_report(campaign, campaign.complete())
        assert campaign.observer.second_copies() == []
        assert campaign.leftovers() == []
        assert campaign.rewrites()
        print("stale claims, missing claims and orphans after sync: none")


def test_without_placement_the_campaign_finds_a_second_copy(hooked_hosts, target) -> None:
    with closing(Campaign(hooked_hosts, target, SEED, checked=False)) as campaign:
        campaign.run(OPERATIONS)
        if not campaign.observer.second_copies():
            campaign.settle()
        print_report(campaign, campaign.complete())
        assert campaign.observer.second_copies()
