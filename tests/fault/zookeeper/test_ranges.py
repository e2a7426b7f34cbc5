"""Ranges stay easy to list, and the number of values or sessions affects nothing else."""

from __future__ import annotations

from posixpath import dirname

import pytest
from kazoo.client import KazooClient
from kazoo.security import OPEN_ACL_UNSAFE, make_acl

from distjob.backend.runtime import run_sync
from distjob.store import ABSENT, Committed, Unreadable
from distjob.testing.contract.ranges import list_all, put
from distjob_zookeeper import restore
from distjob_zookeeper.buckets import delete_empty_buckets
from support.backends.zookeeper import connection_of, count_requests


@pytest.fixture
def listed(monkeypatch):
    """Return a list that collects the results of all listings of children."""
    results, send = [], KazooClient.get_children_async

    def send_and_collect(*args, **options):
        results.append(send(*args, **options))
        return results[-1]

    monkeypatch.setattr(KazooClient, "get_children_async", send_and_collect)
    return results


@pytest.mark.third_tier
def test_connect_and_one_page_list_few_of_many_values(open_zookeeper, hosts, listed, pool):
    store = open_zookeeper(hosts)
    session = store.open_session(60.0, "me")
    names = [f"vm-{number}" for number in range(1000)]
    list(pool.map(lambda name: store.commit_range("r", name, ABSENT, b"x", session), names))
    list(pool.map(lambda name: store.commit(name, ABSENT, b"x", session, ()), names[:50]))

    listed.clear()
    other = open_zookeeper(hosts)
    assert [len(result.get()) for result in listed] == [1], "only the session"

    listed.clear()
    with count_requests(other) as sent:
        assert len(other.list_range("r", "", 20).entries) == 20
    buckets, *values = (len(result.get()) for result in listed)
    assert buckets <= 256
    assert sum(values) < 2 * 20
    assert len(sent) < 4 * 20
    for limit in (3, 10_000):
        assert sorted(name for name, _ in list_all(other, "r", limit)) == sorted(names)


@pytest.mark.parametrize(
    ("interval", "writable", "listings"),
    [
        pytest.param(300.0, True, 1, id="recent"),
        pytest.param(-1.0, True, 3, id="outdated"),
        pytest.param(3000.0, True, 3, id="sessions overdue within the interval"),
        pytest.param(300.0, False, 3, id="no permission"),
    ],
)
def test_connects_share_a_recent_listing_of_many_sessions(
    open_zookeeper, hosts, admin, layout, listed, monkeypatch, interval, writable, listings
):
    monkeypatch.setattr(restore, "_RECHECK_INTERVAL", interval)
    store = open_zookeeper(hosts)
    for _ in range(20):
        store.open_session(600.0, "me")
    acl = make_acl("world", "anyone", read=True, create=True, delete=True, write=writable)
    admin.set_acls(layout.heartbeats, [acl])
    listed.clear()
    for _ in range(3):
        open_zookeeper(hosts)
    assert [len(result.get()) for result in listed] == [20] * listings


def test_corrupt_value_is_listed_as_unreadable(open_zookeeper, hosts, admin, layout):
    store = open_zookeeper(hosts)
    session = store.open_session(60.0, "me")
    stored = {name: put(store, "r", name, b"x", session) for name in ("good", "bad")}
    admin.set(layout.range_value("r", "bad"), b"from another program")
    entries = dict(list_all(store, "r"))
    assert entries["good"] == stored["good"]
    assert isinstance(entries["bad"], Unreadable)


@pytest.mark.parametrize("deleted_by", ["this release", "an older release"])
def test_former_values_add_no_requests_to_a_listing(
    open_zookeeper, hosts, admin, layout, deleted_by
):
    store = open_zookeeper(hosts)
    session = store.open_session(60.0, "me")
    kept = {name: put(store, "r", name, b"x", session) for name in "abc"}

    def requests_of_a_listing():
        with count_requests(store) as sent:
            assert dict(list_all(store, "r")) == kept
        return len(sent)

    fresh = requests_of_a_listing()
    for name in map(str, range(30)):
        version = put(store, "r", name, b"x", session).version
        if deleted_by == "this release":
            store.commit_range("r", name, version, None, session)
        else:
            admin.delete(layout.range_value("r", name), recursive=True)
    if deleted_by == "an older release":
        assert requests_of_a_listing() > fresh
    assert requests_of_a_listing() == fresh


def test_bucket_that_a_writer_has_just_created_or_filled_stays(
    open_zookeeper, hosts, admin, layout
):
    store, path = open_zookeeper(hosts), layout.range_value("r", "a")
    session, bucket = store.open_session(60.0, "me"), dirname(path)
    admin.ensure_path(bucket)
    assert not list_all(store, "r")
    admin.delete(admin.create(path))  # fails without the bucket
    seen_empty = admin.exists(bucket)
    stored = put(store, "r", "a", b"x", session)
    run_sync(delete_empty_buckets(connection_of(store).connection, [bucket], [seen_empty]))
    assert store.read_range("r", "a") == stored


def test_bucket_that_cannot_be_deleted_fails_no_operation(open_zookeeper, hosts, admin, layout):
    store, folder = open_zookeeper(hosts), layout.range_folder("r")
    session = store.open_session(60.0, "me")
    version = put(store, "r", "a", b"x", session).version
    admin.set_acls(folder, [make_acl("world", "anyone", read=True, admin=True)])
    assert isinstance(store.commit_range("r", "a", version, None, session), Committed)
    assert not list_all(store, "r")
    assert admin.get_children(folder)
    admin.set_acls(folder, OPEN_ACL_UNSAFE)
    assert not list_all(store, "r")
    assert not admin.get_children(folder)
