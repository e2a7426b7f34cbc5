"""Tests that an unreadable record blocks only its own VM, and does not hide other records."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from distjob import Client, RecordError
from distjob.store import ABSENT, Committed
from support.expired import store_expired_jobs
from support.fixtures.stores import Opener
from support.leases import keep

# For each VM, the stored value and a part of the expected error message.
UNREADABLE = {
    "vm-2": (b"theirs", "does not begin with 'distjob/'"),
    "vm-4": (b"distjob/2 00000000 {}", "its checksum is wrong"),
    "vm-6": (b"distjob/99 00000000 {}", "format 99"),
}


@pytest.fixture
def unreadable_records(open_store: Opener) -> Iterator[None]:
    """Write three unreadable records, and check afterwards that the test did not change them."""
    store = open_store()
    session = store.open_session(30.0, "vandal")
    versions = {}
    for vm, (value, _) in UNREADABLE.items():
        reply = store.commit(vm, ABSENT, value, session, ())
        assert isinstance(reply, Committed)
        versions[vm] = reply.version
    yield
    for vm, version in versions.items():
        assert isinstance(store.commit(vm, version, None, session, ()), Committed), "record changed"
    store.close_session(session)
    store.close()


@pytest.mark.usefixtures("unreadable_records")
def test_list_returns_readable_and_unreadable_records(clients: Callable[..., Client]) -> None:
    client = clients("ctl")
    held = [keep(client.begin(vm, "modify")) for vm in ("vm-1", "vm-3", "vm-7")]
    statuses = {vm.vm: vm for vm in client.list()}
    assert list(statuses) == ["vm-1", "vm-2", "vm-3", "vm-4", "vm-6", "vm-7"]
    for lease in held:
        assert statuses[lease.vm].holders[0].token == lease.token
        assert not statuses[lease.vm].unreadable
    for vm, (_, reason) in UNREADABLE.items():
        assert reason in statuses[vm].unreadable
        assert not statuses[vm].idle, "an unreadable record must not count as idle"
        with pytest.raises(RecordError) as caught:
            client.status(vm)
        assert str(caught.value) == statuses[vm].unreadable
        with pytest.raises(RecordError):
            client.try_begin(vm, "modify")


@pytest.mark.usefixtures("unreadable_records")
def test_orphans_and_sweep_skip_unreadable_records(
    clients: Callable[..., Client], open_store: Opener
) -> None:
    """`orphans` lists ownerless async jobs; `sweep` removes the jobs of ended sessions."""
    client = clients("ctl", ttl=30.0)
    # Store a record with the requests of two sessions that have ended.
    store_expired_jobs(open_store(), "vm-3", 2)
    client.begin_async("vm-5", "backup").detach()
    assert [vm.vm for vm in client.orphans()] == ["vm-5"]
    assert [vm.vm for vm in client.sweep()] == ["vm-3"]
