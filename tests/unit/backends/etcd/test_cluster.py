"""How the etcd client detects that the cluster's revision has gone back."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from distjob.backend.threads import Threads
from distjob_etcd.client.cluster import Cluster
from distjob_etcd.settings import EtcdSettings

if TYPE_CHECKING:
    import pytest


def test_revision_drop_is_reported_once(caplog: pytest.LogCaptureFixture) -> None:
    """Responses that arrive out of order do not count as a drop."""
    drops: list[int] = []
    with caplog.at_level(logging.WARNING):
        cluster = Cluster.from_settings(EtcdSettings(endpoints=("here:1",)), Threads())
        cluster.on_revision_drop = lambda: drops.append(cluster.revision)
        for known, reported in ((0, 10), (10, 12), (10, 11), (12, 12)):
            cluster._check_revision(known, reported)
        assert (cluster.revision, drops) == (12, [])
        cluster._check_revision(12, 5)
        cluster._check_revision(12, 6)  # a request that was sent before the drop was detected
        cluster._check_revision(5, 6)
    assert (cluster.revision, drops) == (6, [5])
    assert [record.getMessage() for record in caplog.records] == [
        (
            "the revision of etcd at here:1 went back from 12 to 5, so all leases are lost. Was it "
            "restored from a backup while controllers were running?"
        )
    ]
