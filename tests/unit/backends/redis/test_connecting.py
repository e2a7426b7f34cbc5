"""Connecting and the doctor report the right cause when two requests in a row fail."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from distjob.backend.connection import StoreError
from distjob.backend.runtime import run_sync
from distjob_redis import connecting, doctor
from distjob_redis.faults import FaultKind
from distjob_redis.store_connection import RedisStoreConnection


def lost(text):
    return StoreError(text, why=FaultKind.LOST)


def cluster(own, *others):
    """Return a router whose nodes answer INFO with these errors or replies."""
    nodes = [Mock(info=AsyncMock(side_effect=[reply])) for reply in (own, *others)]
    servers = AsyncMock(return_value=nodes)
    return Mock(kind="cluster", servers=servers, is_current=lambda node: node is nodes[0])


def test_failed_end_of_an_unverified_session_does_not_replace_the_cause(monkeypatch):
    monkeypatch.setattr(RedisStoreConnection, "open", AsyncMock(side_effect=["first", "second"]))
    connection = object.__new__(connecting.VerifiedStoreConnection)
    connection.read_stage = AsyncMock(side_effect=[StoreError("other store", permanent=True), None])
    connection.end = AsyncMock(side_effect=lost("down"))
    with pytest.raises(StoreError, match="other store"):
        run_sync(connection.open(60.0, "owner"))
    connection.end.assert_awaited_once_with("first")
    assert run_sync(connection.open(60.0, "owner")) == "second"


def test_client_connects_to_its_shard_while_two_other_nodes_are_down(monkeypatch, caplog):
    monkeypatch.setattr(connecting, "credentials_of", lambda _: None)
    monkeypatch.setattr(connecting, "check_server", Mock())
    router = cluster(info := {"role": "master"}, lost("first"), lost("second"))
    assert run_sync(connecting._check_servers(router, down := {})) == [info]
    assert [str(error) for error in down.values()] == ["first", "second"]
    assert caplog.text.count("unavailable until it is back") == 2


def test_doctor_reports_each_of_two_unreachable_servers():
    store = Mock()
    store.operations.connection.router = cluster(lost("first"), lost("second"))
    findings = [(finding.level, finding.what) for finding in doctor.examine(store)]
    assert findings == [("danger", "first"), ("danger", "second")]
