"""One record that can't be read keeps its own VM from jobs, and hides no other."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import pytest

from distjob import Client, RecordError
from distjob.store import ABSENT, Committed
from support.expired import left_by_the_dead
from support.fixtures.stores import Opener
from support.leases import keep

BROKEN = {
    "vm-2": (b"theirs", "does not begin with 'distjob/'"),
    "vm-4": (b"distjob/2 00000000 {}", "its checksum is wrong"),
    "vm-6": (b"distjob/99 00000000 {}", "format 99"),
}


@pytest.fixture
def broken(open_store: Opener) -> Iterator[None]:
    """The records of three VMs can't be read."""
    store = open_store()
    session = store.open_session(30.0, "vandal")
    versions = {}
    for vm, (value, _) in BROKEN.items():
        reply = store.commit(vm, ABSENT, value, session, ())
        assert isinstance(reply, Committed)
        versions[vm] = reply.version
    yield
    for vm, version in versions.items():
        assert isinstance(store.commit(vm, version, None, session, ()), Committed), "it was changed"
    store.close_session(session)
    store.close()


@pytest.mark.usefixtures("broken")
def test_all_others_are_listed(clients: Callable[..., Client]) -> None:
    jobs = clients("ctl")
    held = [keep(jobs.begin(vm, "modify")) for vm in ("vm-1", "vm-3", "vm-7")]
    found = {vm.vm: vm for vm in jobs.list()}
    assert list(found) == ["vm-1", "vm-2", "vm-3", "vm-4", "vm-6", "vm-7"]
    for lease in held:
        assert found[lease.vm].holders[0].token == lease.token
        assert not found[lease.vm].unreadable
    for vm, (_, why) in BROKEN.items():
        assert why in found[vm].unreadable
        assert not found[vm].idle, "nobody knows"
        with pytest.raises(RecordError) as alone:
            jobs.status(vm)
        assert str(alone.value) == found[vm].unreadable
        with pytest.raises(RecordError):
            jobs.try_begin(vm, "modify")


@pytest.mark.usefixtures("broken")
def test_what_the_dead_have_left_elsewhere_is_found(
    clients: Callable[..., Client], open_store: Opener
) -> None:
    jobs = clients("ctl", ttl=30.0)
    left_by_the_dead(open_store(), "vm-3", 2)
    jobs.begin_async("vm-5", "backup").detach()
    assert [vm.vm for vm in jobs.orphans()] == ["vm-5"]
    assert [vm.vm for vm in jobs.sweep()] == ["vm-3"]
