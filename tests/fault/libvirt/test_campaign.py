"""Random starts, stops, migrations and faults on real daemons never run a guest twice.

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
from support.libvirt_campaign.resumes import ResumeCampaign
from support.libvirt_campaign.run import Campaign
from support.lock_driver import Fleet, started_fleet

OPTIONS = dict(pair.split("=") for pair in os.environ.get("DISTJOB_LIBVIRT_CAMPAIGN", "").split())
OPERATIONS = int(OPTIONS.get("OPERATIONS", "20"))
SEED = int(OPTIONS.get("SEED", "1"))
STORE = OPTIONS.get("STORE", "redis")

pytestmark = [pytest.mark.xdist_group("libvirt"), pytest.mark.timeout(900 + 15 * OPERATIONS)]


@pytest.fixture
def target(request, tmp_path, fresh_namespace) -> Iterator[Target]:
    with open_target(STORE, request, tmp_path, fresh_namespace) as opened:
        yield opened


@pytest.fixture(scope="module")
def fleet() -> Iterator[Fleet]:
    with started_fleet(3) as started:
        yield started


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


def print_resume_report(campaign: ResumeCampaign) -> None:
    outcomes = {f"{kind}, {outcome}": n for (kind, outcome), n in campaign.outcomes.items()}
    print(f"\n{campaign.outcomes.total()} random operations on {STORE}, seed {SEED}")
    for title, counts in (
        ("operations", outcomes),
        ("migrations that reached their moment", campaign.phases),
        ("random resumes", campaign.resumes),
        ("events", campaign.events),
    ):
        print(f"{title}:", *(f"{n:5} {name}" for name, n in sorted(counts.items())), sep="\n")
    print("QEMU processes observed:", len(campaign.observer.processes))
    print("second copies:", "; ".join(campaign.observer.second_copies()) or "none")
    print("outdated copies that ran:", "; ".join(campaign.observer.outdated_runs()) or "none")


def test_with_the_lock_driver_no_guest_runs_twice_and_all_come_back(fleet, target) -> None:
    with closing(ResumeCampaign(fleet, target, SEED, driver=True)) as campaign:
        campaign.run(OPERATIONS)
        wrong_placements = campaign.finish()
        print_resume_report(campaign)
    assert campaign.observer.second_copies() == []
    assert campaign.observer.outdated_runs() == []
    assert wrong_placements == []


def test_without_the_lock_driver_the_campaign_finds_a_second_copy(fleet, target) -> None:
    with closing(ResumeCampaign(fleet, target, SEED, driver=False)) as campaign:
        campaign.run(max(OPERATIONS, 100))  # it stops at the first one
        print_resume_report(campaign)
    assert campaign.observer.second_copies()
