"""The rule that says whether libvirt's work under an orphan is certainly over."""

from __future__ import annotations

from importlib import import_module
from typing import Any

import pytest

from distjob import AsyncJob

PEER_TO_PEER = {"_source": "a", "target": "b"}
MANAGED = PEER_TO_PEER | {"_target": "b"}
PLACED = {"_placed": "a"}


@pytest.mark.parametrize(
    ("labels", "seen", "placed", "over"),
    [
        (PEER_TO_PEER, {"a": "busy"}, "", False),
        (PEER_TO_PEER, {"a": "active"}, "", True),
        (PEER_TO_PEER, {"a": "stopped"}, "", True),
        (PEER_TO_PEER, {"a": "stranded"}, "", False),
        (PEER_TO_PEER, {"a": "active"}, "ab", False),
        (PEER_TO_PEER, {"b": "stopped"}, "", False),
        (PEER_TO_PEER, {"b": "active"}, "", False),
        (PEER_TO_PEER, {"c": "migrated"}, "", False),
        (PEER_TO_PEER | PLACED, {"b": "stopped"}, "a", False),
        (PEER_TO_PEER | PLACED, {"b": "active"}, "ab", False),
        (PEER_TO_PEER | PLACED, {"b": "active"}, "b", True),
        (PEER_TO_PEER | PLACED, {"c": "stopped"}, "b", False),
        (PEER_TO_PEER | PLACED, {"c": "stopped"}, "", True),
        (PEER_TO_PEER | PLACED, {"a": "stranded"}, "a", True),
        (MANAGED, {"a": "migrated"}, "", True),
        (MANAGED, {"a": "stopped"}, "", False),
        (MANAGED, {"a": "stopped", "b": "busy"}, "", False),
        (MANAGED, {"a": "stopped", "b": "active"}, "", True),
        (MANAGED, {"a": "stranded", "b": "stopped"}, "", True),
        (MANAGED, {"a": "stranded", "b": "active"}, "b", False),
        (MANAGED | PLACED, {"a": "stopped"}, "b", False),
        (MANAGED | {"_source_state": "stopped"}, {"b": "active"}, "", True),
        (MANAGED | {"_source_state": "stopped"}, {"c": "stopped"}, "", False),
        (MANAGED | {"_source_state": "stranded"}, {"b": "active"}, "", False),
        ({"target": "b"}, {"a": "active"}, "", False),
        ({"target": "b"}, {"a": "active"}, "a", True),
        (PEER_TO_PEER | PLACED, {"b": "active"}, "", False),
        (MANAGED, {"a": "active"}, "", True),
        (MANAGED, {"a": "stranded", "b": "migrated"}, "", True),
        (MANAGED | {"_source_state": "active"}, {"a": "stopped"}, "", False),
        (MANAGED, {"b": "stopped"}, "", False),
        (MANAGED, {"a": "active", "b": "active"}, "", False),
        (MANAGED, {"a": "stopped", "b": "stranded"}, "", False),
        (PEER_TO_PEER | {"_own": ""}, {"a": "stranded"}, "", False),
        ({"_source": "a"}, {"a": "stopped"}, "", True),
        ({"_source": "a"}, {"a": "busy"}, "a", False),
        ({"_source": "a", "_own_target": "b"}, {"a": "stranded"}, "", False),
        ({"_source": "a"}, {"b": "active"}, "b", False),
    ],
)
def test_work_is_over_only_with_evidence(
    libvirt: Any, labels: dict[str, str], seen: dict[str, str], placed: str, *, over: bool
) -> None:
    evidence = import_module("distjob.libvirt._long.evidence")
    states = {host: evidence.State(state) for host, state in seen.items()}
    assert (not evidence.unfinished(AsyncJob.MAINTENANCE, labels, states, tuple(placed))) == over


@pytest.mark.parametrize(
    ("labels", "host", "state", "placed", "arrived"),
    [
        ({}, "a", "migrated", "", True),
        ({}, "a", "active", "", False),
        ({}, "b", "active", "", True),
        ({}, "b", "migrated", "", False),
        ({}, "a", "stopped", "b", False),
        (PLACED, "a", "stopped", "b", True),
        (PLACED, "a", "stopped", "ab", False),
        (PLACED, "a", "stopped", "", False),
        ({"_arriving": "b"}, "a", "migrated", "", True),
        ({"_arriving": "b"}, "a", "migrated", "b", True),
        ({"_arriving": "b"}, "a", "migrated", "c", False),
    ],
)
def test_guest_has_arrived_only_with_evidence(
    libvirt: Any, labels: dict[str, str], host: str, state: str, placed: str, *, arrived: bool
) -> None:
    evidence = import_module("distjob.libvirt._long.evidence")
    seen = evidence.State(state)
    assert evidence.has_arrived(PEER_TO_PEER | labels, host, seen, tuple(placed)) == arrived


@pytest.mark.parametrize("label", ["target", "_own_target"])
def test_job_with_either_target_label_counts_as_a_migration(libvirt: Any, label: str) -> None:
    evidence = import_module("distjob.libvirt._long.evidence")
    assert evidence.is_migration(AsyncJob.MAINTENANCE, {label: "b"})


@pytest.mark.parametrize(
    ("labels", "placed", "advised"), [({}, "", True), ({}, "a", False), (PEER_TO_PEER, "", False)]
)
def test_discard_is_advised_only_if_no_host_can_supply_evidence(
    libvirt: Any, labels: dict[str, str], placed: str, *, advised: bool
) -> None:
    evidence = import_module("distjob.libvirt._long.evidence")
    reason = evidence.unfinished(AsyncJob.MIGRATION_OUT, labels, {}, tuple(placed))
    assert ("distjob discard" in reason) == advised
