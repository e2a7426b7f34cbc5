"""A fault campaign in which etcd's replies to grouped commits are lost.

The workers of tests/fault/test_campaign.py use too few VMs to form many groups. Like that test,
this one takes SECONDS and SEED from the environment variable DISTJOB_CAMPAIGN.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random

import pytest

from distjob.testing.campaign.ground import Blow, Ground
from distjob.testing.campaign.outcome import judged
from distjob.testing.campaign.report import render_report
from distjob.testing.campaign.run import Campaign
from distjob.testing.contract.faults.proxy import Proxy
from support.servers import EtcdNode
from support.wait import until

OPTIONS = dict(option.split("=", 1) for option in os.environ.get("DISTJOB_CAMPAIGN", "").split())
SECONDS = float(OPTIONS.get("SECONDS", "6"))
SEED = int(OPTIONS.get("SEED", "1"))
GROUP = b"\x40\x01\x12"
"""Bytes that only a group has: `keys_only`, with which a member ends, and the tag of the next."""


class LosingGroups(Ground):
    """An etcd behind a proxy that loses the replies to groups."""

    def __init__(self, proxy: Proxy, namespace: str) -> None:
        self.settings = {"namespace": namespace, "etcd": {"endpoints": [proxy.address]}}
        self._proxy = proxy

    def faults(self) -> Sequence[Blow]:
        return [Blow("the reply to a group of commits is lost", self._lose_reply, 0.0, 0.5)]

    @contextmanager
    def _lose_reply(self, _: Random) -> Iterator[str]:
        """Lose a reply. The members time out, or learn of the loss when the fault ends."""
        self._proxy.dropped.clear()
        self._proxy.swallow_replies(to=GROUP)
        until(self._provoke_group, 300.0)
        yield "one worker"
        self._proxy.cut()

    def _provoke_group(self) -> bool:
        """Make commits wait for new connections. Return whether a group has lost its reply."""
        if self._proxy.dropped.wait(0.5):
            return True
        self._proxy.cut()
        self._proxy.stall()
        threading.Event().wait(0.2)
        self._proxy.flow()
        return False


@pytest.mark.timeout(SECONDS * 4 + 900)
def test_guarantees_hold_when_replies_to_groups_are_lost(
    etcd_server: EtcdNode, fresh_namespace: str, tmp_path: Path
) -> None:
    with Proxy((etcd_server.host, etcd_server.port)) as proxy:
        ground = LosingGroups(proxy, fresh_namespace)
        campaign = Campaign(ground, tmp_path, seed=SEED, players=2, hands=8, vms=6)
        outcome = judged(tmp_path, campaign.run(SECONDS))
    command = f'DISTJOB_CAMPAIGN="SECONDS={SECONDS:.0f} SEED={SEED}" pytest -n 0 -s {__file__}'
    report = render_report("lost replies to groups", outcome, command, tmp_path)
    print(f"\n{report}")
    assert any("group" in fault.fault for fault in outcome.played.faults)
    assert outcome.operations["begin", ""] > 0  # "" is the error name of a successful call
    assert outcome.verdict == "held", report
