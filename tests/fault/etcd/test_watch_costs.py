"""A client watches only the sessions that it waits for, and replays no long history.

The tests that read the server's metrics start a server of their own.
"""

from __future__ import annotations

import contextlib
import re
import urllib.request

import pytest

import distjob
from distjob.store import ABSENT, Ended, Missed, Woken
from distjob.testing.contract.faults.base import failed
from distjob_etcd import EtcdSettings
from distjob_etcd.client.streams import Stream
from distjob_etcd.watches import MAX_REPLAY
from support.backends.etcd import (
    check_end_is_reported,
    commit_waking,
    connection_of,
    received,
    subscription_of,
)
from support.wait import until

TTL = 600.0
WATCHES, EVENTS = "etcd_debugging_mvcc_watcher_total", "etcd_debugging_mvcc_events_total"


def metric(node, name):
    with urllib.request.urlopen(f"http://{node.address}/metrics", timeout=20) as page:
        return int(re.search(rf"(?m)^{name} (\d+)$", page.read().decode())[1])


def write_history(store):
    """Write more revisions than a watch may replay, and return the last one."""
    session, version = store.open_session(TTL, "writer"), ABSENT
    for _ in range(MAX_REPLAY):
        version = store.commit("busy", version, b"x", session, ()).version
    return connection_of(store).cluster.revision


@pytest.fixture
def starts(monkeypatch):
    """Return a list that collects the start revision of each new watch."""
    revisions, send = [], Stream.send

    def send_and_collect(stream, request):
        if request.create_request.start_revision:
            revisions.append(request.create_request.start_revision)
        send(stream, request)

    monkeypatch.setattr(Stream, "send", send_and_collect)
    return revisions


def test_idle_clients_get_no_events_of_other_sessions(spawn_etcd, connect):
    node = spawn_etcd()
    store, *_idle = (connect(node.address) for _ in range(4))
    until(lambda: not metric(node, "etcd_debugging_mvcc_slow_watcher_total"))
    for _ in range(5):
        session = store.open_session(TTL, "me")
        store.close_session(session)
    until(lambda: subscription_of(store).saw_end_of(session))
    assert metric(node, WATCHES) == 4
    assert metric(node, EVENTS) == 2 * 5, "only the owner sees the creation and the deletion"


def test_watch_is_cancelled_after_the_end_or_the_wait(spawn_etcd, connect, monkeypatch):
    node = spawn_etcd()
    store, other = connect(node.address), connect(node.address)
    session = store.open_session(TTL, "me")
    ending, staying = other.open_session(TTL, "you"), other.open_session(TTL, "you")
    store.remaining([ending, staying, "no such"])
    until(lambda: metric(node, WATCHES) == 4)
    other.close_session(ending)
    until(lambda: metric(node, WATCHES) == 3)
    watches = subscription_of(store)._watches
    expire = watches.expire
    monkeypatch.setattr(watches, "expire", lambda now: expire(now + 2 * TTL))
    assert list(store.receive(session, 20.0)) == [Ended(ending)]
    until(lambda: metric(node, WATCHES) == 2)


def test_only_the_first_wait_for_a_session_creates_a_watch(etcd_server, fresh_namespace, starts):
    etcd = {"endpoints": etcd_server.endpoints, "timeout": 20.0}
    settings = {
        "namespace": fresh_namespace,
        "etcd": etcd,
        "session": {"ttl": TTL},
        "disposable": True,
    }
    with (
        distjob.connect(settings) as holder,
        distjob.connect(settings) as other,
        holder.begin("vm", "modify"),
    ):

        def time_out(wait):
            with pytest.raises(distjob.JobTimeout):
                other.begin("vm", "modify", wait=wait)
            return len(starts)

        starts.clear()
        assert other.list()
        assert other.status("vm").holders
        assert time_out(0) == 0
        until(lambda: time_out(0.1))
        assert [time_out(0.1) for _ in range(3)] == [1, 1, 1]


def test_end_between_the_query_and_its_watch_is_reported(connect, monkeypatch):
    store, other = connect(), connect()
    session, awaited = store.open_session(TTL, "me"), other.open_session(TTL, "you")
    subscription, delayed = subscription_of(store), []
    watch = subscription.watch
    monkeypatch.setattr(subscription, "watch", lambda *args: delayed.append(args))
    assert store.remaining([awaited])[awaited] > 0
    other.close_session(awaited)
    commit_waking(other, other.open_session(TTL, "you"))
    # The next query starts the delayed watch, in the store's own thread or loop.
    monkeypatch.setattr(subscription, "watch", lambda *_: watch(*delayed[0]))
    store.remaining([session])
    assert list(store.receive(session, 20.0)) == [Ended(awaited)]


@pytest.mark.parametrize("open_store", ["threads"], indirect=True)
def test_interrupted_watch_request_is_sent_again(connect, monkeypatch):
    store, other = connect(), connect()
    session, awaited = store.open_session(TTL, "me"), other.open_session(TTL, "you")
    with monkeypatch.context() as patch:
        patch.setattr(Stream, "send", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            store.remaining([awaited])
    assert store.remaining([awaited])[awaited] > 0
    other.close_session(awaited)
    received(store, session, Ended(awaited))


def test_idle_client_replays_nothing_for_a_new_watch_or_stream(connect, proxy, starts):
    store, direct = connect(proxy.address), connect()
    session = store.open_session(TTL, "me")
    revision = write_history(direct)
    starts.clear()
    check_end_is_reported(store, session, direct)
    proxy.cut()
    events = []
    until(lambda: events.extend(store.receive(session, 0.05)) or len(starts) > 1)
    assert min(starts) >= revision
    woken = Woken("vm", commit_waking(direct, session), b"woken")
    assert events + received(store, session, woken) == [woken]


def test_ends_and_wakeups_in_a_skipped_history_are_reported(connect, proxy, starts):
    store, direct = connect(proxy.address), connect()
    session, revoked = store.open_session(TTL, "me"), store.open_session(TTL, "me")
    awaited = direct.open_session(TTL, "you")
    store.remaining([awaited])
    proxy.refuse()
    failed(lambda: store.receive(session, 10.0))
    commit_waking(direct, session)
    direct.close_session(awaited)
    direct.close_session(revoked)
    revision = write_history(direct)
    starts.clear()
    proxy.accept()
    assert received(store, session, Ended(awaited)) == [Missed(), Ended(awaited)]
    received(store, revoked, Ended(revoked))
    assert min(starts) >= revision


@pytest.mark.third_tier
def test_restricted_user_can_watch_after_the_streams_token_is_revoked(spawn_etcd, open_store):
    node = spawn_etcd("--bcrypt-cost=4")
    node.cli("role", "add", "jobs")
    node.cli("role", "grant-permission", "jobs", "readwrite", "--prefix=true", "distjob/ns/")
    for user in ("root", "jobs"):
        node.cli("user", "add", f"{user}:secret")
        node.cli("user", "grant-role", user, user)
    node.cli("auth", "enable")
    section = EtcdSettings(endpoints=(node.address,), timeout=20.0, user="jobs", password="secret")
    with (
        contextlib.closing(open_store(section, "ns", TTL)) as store,
        contextlib.closing(open_store(section, "ns", TTL)) as other,
    ):
        session = store.open_session(TTL, "me")
        check_end_is_reported(store, session, other)
        node.cli("--user=root:secret", "auth", "disable")  # invalidates all tokens
        node.cli("auth", "enable")
        check_end_is_reported(store, session, other)
