"""An operation that a release stored without the history setting is still remembered.

`Controller.write_operations` has left the operations.
"""

from __future__ import annotations

import pytest

import distjob
from compat.data.controller import OPERATION
from compat.data.support import each_recording, load_recording
from compat.releases import WITH_OPERATIONS
from compat.test_stored_data import CHANGING, assert_same, connect, each_worker_api
from compat.test_stored_reservations import refusal
from distjob.fencing import Fence, Guard
from distjob_zookeeper.layout import REPLACEMENT_MARK
from support.fixtures.stores import plain_settings_of

pytestmark = [each_recording(WITH_OPERATIONS), each_worker_api]


@pytest.fixture
def settings(store, request, tmp_path, fresh_namespace):
    return plain_settings_of(store, request, tmp_path, fresh_namespace)


@pytest.fixture
def recorded(release, settings, tmp_path):
    return load_recording(release.version, settings, tmp_path / "guard.db", "operations")


@pytest.fixture
def client(settings, recorded, api):
    with connect(settings, api) as client:
        yield client


def test_recorded_operations_are_read_whole(recorded, client, store):
    # etcd and ZooKeeper give a loaded record a new version, which is the token of its last grant.
    ignored = CHANGING | ({"token"} if store in ("etcd", "zookeeper") else set())
    assert_same(recorded["vms"], client.list(), ignored)
    for vm, history in recorded["histories"].items():
        assert history["entries"][0]["ticket"] == recorded["tickets"][vm]
        assert_same(history, client.history(vm), frozenset({"until"}))


def test_recorded_operation_continues_behind_the_recorded_guard(recorded, client, store, tmp_path):
    if store == "zookeeper":
        assert any(path.endswith(REPLACEMENT_MARK) for path, *_ in recorded["store"])
    *stale, latest = map(Fence.parse, recorded["fences"])
    with Guard(tmp_path / "guard.db", volatile=True) as guard:
        guard.admit("open", latest)
        with pytest.raises(distjob.StaleToken):
            guard.admit("open", stale[-1])
        assert refusal(client.begin_step, "open", step=2) == "late"
        with client.begin_step("open", **OPERATION, step=4) as lease:
            guard.admit("open", lease.fence)
        with pytest.raises(distjob.StaleToken):
            guard.admit("open", latest)
    client.end_reservation("open", **OPERATION, last_step=4)
    assert client.list() == []


def test_recorded_operation_that_is_over_cannot_run_again(client):
    for vm, reason in {"finished": "finished", "removed": "removed", "adopted": "removed"}.items():
        assert refusal(client.reserve, vm, "maintenance") == reason
        assert client.status(vm).idle
    assert refusal(client.end_reservation, "finished", last_step=3) == "late"
