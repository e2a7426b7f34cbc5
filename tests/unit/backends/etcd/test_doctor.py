"""The doctor's warnings about specific etcd releases, slow elections and failed requests."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from distjob.backend.connection import StoreError
from distjob.backend.threads import Threads
from distjob_etcd import EtcdSettings
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.cluster import Cluster
from distjob_etcd.client.members import Member
from distjob_etcd.doctor import _check_alarms, _check_election, _check_version


@pytest.fixture
def member() -> Member:
    return Cluster.from_settings(EtcdSettings(endpoints=("here:1",)), Threads()).members[0]


@pytest.mark.parametrize(
    ("version", "vulnerable"),
    [
        *(("3.4.23", True), ("3.4.41", True), ("3.4.42", False), ("3.4.45", False)),
        *(("3.5.0", True), ("3.5.27", True), ("3.5.28", False), ("3.5.33", False)),
        *(("3.6.0-rc.1", True), ("3.6.8", True), ("3.6.9", False), ("3.7.0", False)),
    ],
)
def test_releases_with_the_auth_bypass_are_reported(
    member: Member, version: str, vulnerable: bool
) -> None:
    messages = [
        finding.what for finding in _check_version(member, rpc.StatusResponse(version=version))
    ]
    cve_messages = [message for message in messages if "CVE-2026-33413" in message]
    assert bool(cve_messages) == vulnerable
    assert all(f"etcd at here:1 is version {version}" in message for message in cve_messages)


@pytest.mark.parametrize(
    ("version", "affected"),
    [("3.4.19", True), ("3.4.20", False), ("3.5.0", True), ("3.5.6", True), ("3.5.7", False)],
)
def test_releases_that_cannot_end_jobs_when_full_are_reported(member, version, affected):
    findings = _check_version(member, rpc.StatusResponse(version=version))
    assert any("jobs cannot end" in finding.what for finding in findings) == affected


@pytest.mark.parametrize(
    ("version", "affected"),
    [("3.6.9", True), ("3.6.17", True), ("3.6.18", False), ("3.7.4", True), ("3.7.5", False)],
)
def test_only_finding_of_a_recent_release_is_its_permission_fault(member, version, affected):
    findings = _check_version(member, rpc.StatusResponse(version=version))
    assert ["beyond its permission" in finding.what for finding in findings] == [True] * affected


def test_election_timeout_is_derived_from_the_shortest_ttl():
    """With --election-timeout=5000, etcd grants no TTL below 8 s."""
    finding = _check_election(8.0, timeout=2.0, ttl=10.0)
    assert finding.level == "warning"
    assert "raise session.ttl to 26" in finding.advice
    assert _check_election(8.0, timeout=2.0, ttl=26.0).level == "ok"


def test_each_failure_to_read_the_alarms_is_a_warning_with_its_cause():
    replies = [StoreError("reset"), StoreError("no leader"), rpc.AlarmResponse()]
    cluster = Mock(request=AsyncMock(side_effect=replies))
    for cause in "reset", "no leader":
        [finding] = _check_alarms(cluster)
        assert finding.level == "warning"
        assert finding.what.endswith(f": {cause}")
    assert list(_check_alarms(cluster)) == []
