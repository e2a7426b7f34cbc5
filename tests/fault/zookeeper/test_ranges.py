"""The nodes of a range stay easy to list, and their number affects nothing else."""

from __future__ import annotations

import pytest
from kazoo.client import KazooClient

from distjob.store import ABSENT, Unreadable
from distjob.testing.contract.ranges import list_all, put
from support.backends.zookeeper import count_requests


@pytest.fixture
def listed(monkeypatch):
    """Return a list that collects the results of all listings of children."""
    results, send = [], KazooClient.get_children_async

    def send_and_collect(*args, **options):
        results.append(send(*args, **options))
        return results[-1]

    monkeypatch.setattr(KazooClient, "get_children_async", send_and_collect)
    return results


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


def test_corrupt_value_is_listed_as_unreadable(open_zookeeper, hosts, admin, layout):
    store = open_zookeeper(hosts)
    session = store.open_session(60.0, "me")
    stored = {name: put(store, "r", name, b"x", session) for name in ("good", "bad")}
    admin.set(layout.range_value("r", "bad"), b"from another program")
    entries = dict(list_all(store, "r"))
    assert entries["good"] == stored["good"]
    assert isinstance(entries["bad"], Unreadable)
