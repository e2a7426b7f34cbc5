"""An operation continues after an upgrade, with the reservation that an earlier release stored.

`Controller.write_reservations` has left the reservations.
"""

from __future__ import annotations

import pytest

import distjob
from compat.data.controller import OPERATION
from compat.data.support import HISTORY, each_recording, load_recording
from compat.releases import WITH_RESERVATIONS
from compat.test_stored_data import CHANGING, assert_same, connect, each_release, each_worker_api
from distjob.fencing import Fence, Guard
from support.fixtures.stores import plain_settings_of

pytestmark = each_worker_api


@pytest.fixture
def settings(store, request, tmp_path, fresh_namespace):
    return plain_settings_of(store, request, tmp_path, fresh_namespace) | {"history": HISTORY}


@pytest.fixture
def recorded(release, settings, tmp_path):
    return load_recording(release.version, settings, tmp_path / "guard.db", "reservations")


@pytest.fixture
def client(settings, recorded, api):
    with connect(settings, api) as client:
        yield client


def refusal(call, *args, **options):
    """Return the reason for which ``call`` is refused for the recorded operation."""
    with pytest.raises(distjob.StepRefused) as refused:
        call(*args, **OPERATION, **options)
    return refused.value.reason


@each_recording(WITH_RESERVATIONS)
def test_recorded_reservations_are_read_whole(recorded, client, store):
    steps = {vm["vm"]: vm["holders"][0]["reservation"].get("step") for vm in recorded["vms"]}
    assert steps == {"before": None, "between": 2, "in a step": 2, "aborted": 1}
    # etcd and ZooKeeper give a loaded record a new version, which is the token of its last grant.
    ignored = CHANGING | ({"token"} if store in ("etcd", "zookeeper") else set())
    assert_same(recorded["vms"], client.list(), ignored)
    # A recorded permit has no reservation, because 0.9.0 did not show the one of its job.
    assert_same(recorded["resources"], client.resources(), ignored | {"reservation"})
    [permit] = client.resource("host-a/resizes").holders
    assert permit.reservation == client.status("between").long.reservation
    for vm, history in recorded["histories"].items():
        assert_same(history, client.history(vm), frozenset({"enabled", "until"}))


@each_release(WITH_RESERVATIONS)
def test_recorded_reservations_keep_their_vms_and_permits_through_a_sweep(recorded, client):
    client.sweep()
    for vm in ("before", "between", "in a step", "aborted"):
        assert client.try_begin(vm, "modify") is None
        assert client.reserve(vm, "maintenance", **OPERATION) == recorded["tickets"][vm]
    assert client.orphans() == []
    client.begin("between", "suspend", wait=0).end()  # the recorded mask allows it
    with pytest.raises(distjob.JobTimeout):
        client.acquire("host-a/resizes", limit=1, wait=0)


@pytest.mark.parametrize("vm", ["between", "in a step"])
@each_release(WITH_RESERVATIONS)
def test_recorded_step_is_repeated_and_followed_but_not_preceded(recorded, client, tmp_path, vm):
    old_fence = Fence.parse(recorded["fences"][vm])
    assert refusal(client.begin_step, vm, step=1) == "late"
    assert refusal(client.end_reservation, vm, last_step=1) == "late"
    with Guard(tmp_path / "guard.db", volatile=True) as guard:
        guard.admit(vm, old_fence)
        for number in (2, 3):
            with client.begin_step(vm, **OPERATION, step=number) as lease:
                guard.admit(vm, lease.fence)
            with pytest.raises(distjob.StaleToken):
                guard.admit(vm, old_fence)
    client.end_reservation(vm, **OPERATION, last_step=3)
    assert client.status(vm).idle
    assert refusal(client.reserve, vm, "maintenance") == "finished"


@each_recording(WITH_RESERVATIONS)
def test_next_step_gets_the_recorded_state_and_the_end_frees_the_permit(client):
    with client.begin_step("between", **OPERATION, step=3) as lease:
        assert (lease.labels, lease.phase, lease.progress.done) == ({"memory": "8"}, "phase 2", 2)
        assert [held.alive for held in client.resource("host-a/resizes").holders] == [True]
    with client.begin_step("aborted", **OPERATION, step=2) as lease:
        assert lease.abort_requested.reason == "a mistake"
    client.begin_step("before", **OPERATION, step=0).end()
    for vm in ("before", "between", "in a step", "aborted"):
        client.end_reservation(vm, **OPERATION, last_step=3)
    assert (client.list(), client.resources()) == ([], [])


@each_release(WITH_RESERVATIONS)
def test_late_calls_of_a_recorded_operation_that_is_over_are_refused(client):
    reasons = {"finished": "finished", "never reserved": "finished", "removed": "removed"}
    for vm, reason in reasons.items():
        assert refusal(client.reserve, vm, "maintenance") == reason
        assert refusal(client.begin_step, vm, step=5) == reason
    client.end_reservation("finished", **OPERATION, last_step=4)
    assert refusal(client.end_reservation, "finished", last_step=3) == "late"
