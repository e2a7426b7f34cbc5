"""Raising the stage locks out the real 0.2.0 and 0.3.0, and disturbs no client of this release."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
from contextlib import closing, suppress

import pytest

import distjob
from compat.releases import RELEASES, environment_for, for_release
from distjob._util import clock
from distjob._util.keys import PLACEMENTS
from distjob.config import opening
from distjob.ranges import Stage
from distjob.store import ABSENT
from distjob.testing.contract import committed, try_until
from distjob.testing.contract.ranges import put
from distjob_zookeeper import ZookeeperSettings, restore
from scripts import pausing_zookeeper_controller
from support.backends.zookeeper import TTL
from support.old_layout import WithoutRanges
from support.wait import until

CLAIM = PLACEMENTS.key_of("vm")


@pytest.fixture(scope="module", params=RELEASES[1:3], ids=lambda release: release.version)
def old_tree(request, tmp_path_factory):
    if not request.param.is_in_clone():
        pytest.skip(f"this checkout lacks commit {request.param.commit}")
    request.param.check_out(root := tmp_path_factory.mktemp("release"))
    return root


@pytest.fixture
def old(old_tree, start):
    """Return a function that calls a method of a controller of an older release."""
    command = [sys.executable, "-P", pausing_zookeeper_controller.__file__]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    process = start(command, env=environment_for(old_tree), **pipes)

    def call(*words):
        print(json.dumps(words), file=process.stdin, flush=True)
        return json.loads(process.stdout.readline())

    return call


@pytest.fixture
def settings(hosts, fresh_namespace):
    return {"zookeeper": {"hosts": hosts}, "namespace": fresh_namespace, "disposable": True}


@pytest.fixture
def unmigrated(admin, layout):
    """Create the namespace with the format of 0.3.0."""
    admin.create(layout.format, b"4 1", makepath=True)


def test_only_sessions_of_older_releases_prevent_the_advance(
    old, settings, open_zookeeper, hosts, admin, layout
):
    assert old("connect", for_release(settings)) is None
    store = open_zookeeper(hosts)
    store.open_session(TTL, "ours")
    assert not store.older_controllers()
    assert old("try_begin", "theirs") is True
    before = admin.get(layout.format)
    (owner,) = store.older_controllers()
    assert owner.startswith("old ")
    assert list(store.advance_stage(Stage.MOVING)) == [owner]
    with pytest.raises(distjob.ConfigError, match=r"in use by 'old .*distjob migrate"):
        distjob.connect(settings)
    assert admin.get(layout.format) == before
    assert old("try_begin", "another") is True


def test_older_release_is_refused_in_a_new_namespace(old, settings, open_zookeeper, hosts):
    open_zookeeper(hosts)
    assert old("connect", for_release(settings)).startswith("ConfigError")


@pytest.mark.parametrize("stage", [Stage.MOVING, Stage.RANGES])
def test_older_release_is_locked_out_after_the_advance(old, settings, open_zookeeper, hosts, stage):
    assert old("connect", for_release(settings)) is None
    store = open_zookeeper(hosts)
    for step in range(1, stage + 1):
        assert not store.advance_stage(Stage(step))
    for _ in range(2):  # a refusal must leave nothing behind that admits the next attempt
        assert "format" in old("claim", CLAIM)
    assert "format" in old("try_begin", "vm")
    assert list(store.scan()) == []
    assert old("connect", for_release(settings)).startswith("ConfigError")


@pytest.mark.parametrize("session", ["first", "second"])
def test_advance_between_any_two_requests_of_an_older_release_fails_or_locks_it_out(
    old, settings, hosts, session
):
    outcomes = set()
    for request in itertools.count(1):
        namespace = f"{settings['namespace']}-{request}"
        section = {"hosts": hosts, "timeout": TTL}
        assert old("connect", {"zookeeper": section, "namespace": namespace}) is None
        if session == "second":
            assert (old("open_session"), old("close_session")) == (None, None)
        if old("claim", CLAIM, request) != "paused":
            break
        section = ZookeeperSettings(**section)
        with closing(opening.connect("zookeeper", section, namespace, TTL)) as store:
            owners = list(store.advance_stage(Stage.MOVING))
            claimed = old("resume") == "Committed"
            assert claimed == (store.read(CLAIM).version != ABSENT)
            outcomes.add((store.read_stage(), claimed, *owners))
    assert outcomes == {(Stage.MOVING, False), (Stage.RESERVED_NAMES, True, "old")}


def test_session_opened_while_the_advance_is_in_transit_prevents_it(
    old, settings, open_zookeeper, hosts, proxy, proxy_hosts, pool
):
    assert old("connect", for_release(settings)) is None
    store = open_zookeeper(proxy_hosts)
    open_zookeeper(hosts).open_session(TTL, "ours")  # or the older release would raise the base
    proxy.hold_next_request(holding=b"\x125 1")  # the length and the start of the new format
    advance = pool.submit(store.advance_stage, Stage.MOVING)
    until(proxy.holding.is_set)
    assert old("claim", CLAIM) == "Committed"
    proxy.release()
    with suppress(distjob.BackendUnavailable):  # the proxy drops later requests
        assert advance.result()
    assert list(try_until(lambda: store.advance_stage(Stage.MOVING))) == ["old"]
    assert store.read_stage() is Stage.RESERVED_NAMES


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
            assert not try_until(lambda stage=stage: store.advance_stage(stage))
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
