"""The stages of a namespace on ZooKeeper: interrupted advances, and a lost format node."""

from __future__ import annotations

import pytest

import distjob
from distjob._util import clock
from distjob._util.keys import PLACEMENTS
from distjob.ranges import Stage
from distjob.testing.contract import committed, try_until
from distjob.testing.contract.ranges import put
from distjob_zookeeper import restore
from support.backends.zookeeper import TTL
from support.old_layout import WithoutRanges
from support.wait import until

CLAIM = PLACEMENTS.key_of("vm")


@pytest.fixture
def unmigrated(admin, layout):
    """Create the namespace with the format of 0.3.0."""
    admin.create(layout.format, b"4 1", makepath=True)


@pytest.mark.usefixtures("unmigrated")
@pytest.mark.parametrize("fault", ["drop_next_request", "drop_next_reply"])
def test_interrupted_advance_is_repeated_while_jobs_and_waiters_go_on(
    hosts, open_zookeeper, proxy, proxy_hosts, pool, fault
):
    store = open_zookeeper(proxy_hosts)
    # These clients leave the stage as it is.
    first, second = (distjob.Client(WithoutRanges(open_zookeeper(hosts)), ttl=TTL) for _ in "12")
    with first, second:
        for stage, data in ((Stage.MOVING, b"\x125 1"), (Stage.RANGES, b"\x126 1")):
            held = first.begin("vm", "modify")
            waiter = pool.submit(second.begin, "vm", "modify", wait=60)
            until(lambda: first.status("vm").waiters)
            getattr(proxy, fault)(data)  # the length and the start of the format node's new data
            with pytest.raises(distjob.BackendUnavailable):
                store.advance_stage(stage)
            try_until(lambda stage=stage: store.advance_stage(stage))
            assert store.read_stage() is stage
            held.check()
            held.end()
            with waiter.result() as granted:
                assert granted.token > held.token


@pytest.mark.usefixtures("unmigrated")
def test_raising_the_base_does_not_undo_a_concurrent_advance(open_zookeeper, hosts, monkeypatch):
    store, operator = open_zookeeper(hosts), open_zookeeper(hosts)
    store.close_session(store.open_session(TTL, "me"))
    assert store.read_stage() is Stage.RESERVED_NAMES
    operator.advance_stage(Stage.MOVING)
    tomorrow = clock.wall() + 86_400

    def advance_first():
        operator.advance_stage(Stage.RANGES)
        return tomorrow

    monkeypatch.setattr(restore, "wall", advance_first)
    assert committed(store, "vm", b"x", store.open_session(TTL, "me")) > tomorrow * 1e6
    assert store.read_stage() is Stage.RANGES


@pytest.mark.parametrize(
    ("created", "data", "reader", "expected"),
    [
        ("new", "range", "new", Stage.MOVING),
        ("new", "session", "new", Stage.MOVING),
        ("advanced", "vm", "new", Stage.MOVING),
        ("old", "vm", "new", Stage.RESERVED_NAMES),
        ("old", "session", "new", Stage.RESERVED_NAMES),
        ("old", "none", "connected", Stage.RANGES),
        ("old", "none", "new", Stage.RANGES),
    ],
)
def test_deleted_format_node_is_recreated_at_a_stage_that_hides_no_data(
    request, open_zookeeper, hosts, admin, layout, created, data, reader, expected
):
    if created != "new":
        request.getfixturevalue("unmigrated")
    store = open_zookeeper(hosts)
    if created == "advanced":
        store.advance_stage(Stage.MOVING)
    session = store.open_session(TTL, "me")
    if data == "range":
        put(store, "placements", "vm", b"claim", session)
    elif data == "vm":
        committed(store, CLAIM, b"claim", session)
    if data != "session":
        store.close_session(session)
    admin.delete(layout.format)
    assert (store if reader == "connected" else open_zookeeper(hosts)).read_stage() is expected
