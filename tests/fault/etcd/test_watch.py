"""The store's watch under disconnects, compaction, data loss and reader failures.

No event may be lost silently. Most tests run on both the blocking and the asyncio store.

The fixture `proxied_store` is a store that connects through the fault proxy. `commit_waking`
commits to "vm" and wakes the given sessions, by default the one that commits. `received` waits for
an event, and fails on a timeout. `failed` asserts `BackendUnavailable`. `Missed` reports possibly
lost wake-ups.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

import pytest

from distjob.store import Ended, Missed, Store, Woken
from distjob.testing.contract import try_until
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from distjob_etcd.layout import lease_of
from support.backends.data_loss import open_after_data_loss
from support.backends.etcd import TTL, commit_waking, connection_of, ping, received, subscription_of
from support.servers import EtcdNode, wait_for

Connect = Callable[..., Store]


def test_watch_resumes_after_a_disconnect_without_losing_events(
    proxied_store: Store, proxy: Proxy, connect: Connect
) -> None:
    direct = connect()
    session, other = proxied_store.open_session(TTL, "me"), direct.open_session(TTL, "other")
    # Querying a session also starts to watch for its end.
    assert proxied_store.remaining([other])[other] > 0
    for iteration in range(5):
        proxy.cut()
        version = commit_waking(direct, other, session, value=b"%d" % iteration)
        assert list(proxied_store.receive(session, 10.0)) == [
            Woken("vm", version, b"%d" % iteration)
        ]
    proxy.cut()
    direct.close_session(other)
    assert list(proxied_store.receive(session, 10.0)) == [Ended(other)]


def test_event_buffered_before_a_disconnect_is_delivered(
    proxied_store: Store, proxy: Proxy, connect: Connect
) -> None:
    direct = connect()
    session, other = proxied_store.open_session(TTL, "me"), direct.open_session(TTL, "other")
    assert list(proxied_store.receive(session, 0.0)) == []
    version = commit_waking(direct, other, session)
    wait_for(lambda: bool(subscription_of(proxied_store)._watches._events), "the wake-up to come")
    proxy.refuse()
    wait_for(
        lambda: subscription_of(proxied_store)._stream.end_reason is not None,
        "the end of the stream",
    )  # type: ignore[union-attr]
    assert list(proxied_store.receive(session, 10.0)) == [Woken("vm", version, b"woken")]
    proxy.accept()


@pytest.mark.parametrize("notification", ["ping response", "event for another session"])
def test_disconnect_right_after_another_notification_is_noticed_immediately(
    connect: Connect, proxy: Proxy, notification: str
) -> None:
    """The receiver is signalled only once for both notifications, but must see the disconnect."""
    store, direct = connect(proxy.address, ttl=120.0), connect()
    session, other = store.open_session(TTL, "me"), direct.open_session(TTL, "other")
    assert list(store.receive(session, 0.0)) == []
    subscription = subscription_of(store)
    if notification == "ping response":
        ping(subscription)
        wait_for(lambda: subscription._received, "the ping response to arrive")
    else:
        with subscription._lock:
            subscription._watches._events.append(("nobody", Ended("x")))
    proxy.cut()
    wait_for(
        lambda: subscription._stream is not None and subscription._stream.end_reason is not None,
        "its end",
    )
    # Discard the pending signal to the receiver, as if it had already been consumed.
    subscription._runtime.wakeup._event.clear()  # type: ignore[attr-defined]
    version = commit_waking(direct, other, session)
    assert list(store.receive(session, 20.0)) == [Woken("vm", version, b"woken")]


def test_receive_fails_while_the_watch_cannot_reconnect_and_loses_no_event(
    proxied_store: Store, proxy: Proxy, connect: Connect
) -> None:
    direct = connect()
    session = proxied_store.open_session(30.0, "me")
    proxy.refuse()
    for _ in range(2):
        failed(lambda: proxied_store.receive(session, 10.0))
    version = commit_waking(direct, session)
    proxy.accept()
    last = Woken("vm", version, b"woken")
    assert received(proxied_store, session, last) == [last]


def test_compacted_history_is_reported_as_missed(
    proxied_store: Store, proxy: Proxy, connect: Connect, etcd_server: EtcdNode
) -> None:
    direct = connect()
    session, other = proxied_store.open_session(30.0, "me"), direct.open_session(30.0, "other")
    assert proxied_store.remaining([other])[other] > 0
    assert list(proxied_store.receive(session, 0.0)) == []
    proxy.refuse()
    failed(lambda: proxied_store.receive(session, 10.0))
    commit_waking(direct, session, value=b"lost")
    direct.close_session(other)
    version = commit_waking(direct, session, value=b"lost too")
    last = commit_waking(direct, session, direct.open_session(TTL, "x"), value=b"last")
    assert last > version
    # A version is etcd's revision plus the namespace's base.
    etcd_server.cli("compact", str(last - connection_of(direct).layout.base))
    proxy.accept()
    events = received(proxied_store, session, Ended(other))
    if Missed() not in events:  # wake-ups and session ends use separate, unordered watches
        events += received(proxied_store, session, Missed())
    assert proxied_store.remaining([other]) == {other: 0.0}
    version = commit_waking(direct, session, value=b"again")
    assert received(proxied_store, session, Woken("vm", version, b"again"))


@pytest.mark.parametrize("open_store", ["threads"], indirect=True)
def test_failure_to_start_the_watch_thread_is_reported(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    assert list(store.receive(session, 0.0)) == []

    class NoThread(threading.Thread):
        def start(self) -> None:
            raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr("distjob_etcd.client.streams.threading.Thread", NoThread)
        subscription_of(store)._stream.cancel()  # type: ignore[union-attr]
        assert "cannot start the watch thread" in str(failed(lambda: store.receive(session, 10.0)))
    version = commit_waking(store, session)
    assert received(store, session, Woken("vm", version, b"woken"))


@pytest.mark.parametrize("open_store", ["threads"], indirect=True)
def test_crashed_watch_reader_is_reported_and_replaced(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    assert list(store.receive(session, 0.0)) == []
    crashes: list[object] = []
    monkeypatch.setattr(threading, "excepthook", crashes.append)
    with monkeypatch.context() as patch:
        patch.setattr(subscription_of(store)._watches, "handle_response", lambda _: 1 / 0)
        commit_waking(store, session)
        wait_for(lambda: bool(crashes), "the reader to die")
    assert received(store, session, Woken("vm", store.read("vm").version, b"woken"))


def test_ended_sessions_are_no_longer_watched(connect: Connect) -> None:
    store, other = connect(), connect()
    session = store.open_session(120.0, "me")  # nothing renews these sessions
    for _ in range(30):
        other_session = other.open_session(120.0, "x")
        assert store.remaining([other_session, "no such"])[other_session] > 0
        other.close_session(other_session)
        assert list(store.receive(session, 5.0)) == [Ended(other_session)]
    watches = subscription_of(store)._watches
    assert list(watches._by_id.values()) == watches._all() == [watches._own]


def test_watch_restarts_after_the_server_loses_its_data(
    spawn_etcd: Callable[..., EtcdNode], connect: Connect
) -> None:
    """Revisions start over, so a watch that resumed at its old revision would get no events."""
    node = spawn_etcd()
    store = connect(node.address, namespace="default")
    old = store.open_session(60.0, "me")
    for _ in range(50):
        last = commit_waking(store, old)
    node.wipe()
    node.start()
    received(store, old, Missed())
    assert not try_until(lambda: store.keep_alive(old))
    session, other = open_after_data_loss(store, 60.0, "me"), store.open_session(60.0, "other")
    assert store.read("vm").value is None
    assert store.remaining([other])[other] > 0
    version = commit_waking(store, session)
    assert version > last
    store.close_session(other)
    events = received(store, session, Ended(other))
    if (last := Woken("vm", version, b"woken")) not in events:  # the two watches are not ordered
        received(store, session, last)


# -- sessions that are ended externally ---------------------------------------------------------


def test_manually_revoked_lease_is_reported_immediately(
    connect: Connect, etcd_server: EtcdNode
) -> None:
    """Both the session's own store and a store that has queried the session get the event."""
    store, other = connect(), connect()
    session, other_session = store.open_session(TTL, "me"), other.open_session(TTL, "you")
    assert store.remaining([other_session])[other_session] > 0
    etcd_server.cli("lease", "revoke", f"{lease_of(other_session):x}")
    assert list(store.receive(session, 5.0)) == [Ended(other_session)]
    assert list(other.receive(other_session, 5.0)) == [Ended(other_session)]
    assert not other.keep_alive(other_session)
    assert list(other.receive(other_session, 0.0)) == []
    other.close_session(other_session)


def test_session_that_expires_during_a_disconnect_is_reported(
    proxied_store: Store, proxy: Proxy, connect: Connect
) -> None:
    direct = connect()
    session, short_session = (
        proxied_store.open_session(60.0, "me"),
        proxied_store.open_session(1.0, "me"),
    )
    assert list(proxied_store.receive(session, 0.0)) == []
    proxy.refuse()
    failed(lambda: proxied_store.receive(session, 10.0))
    wait_for(
        lambda: direct.remaining([short_session]) == {short_session: 0.0}, "the session to end"
    )
    proxy.accept()
    assert received(proxied_store, short_session, Ended(short_session)) == [Ended(short_session)]


def test_session_with_a_deleted_key_is_not_renewed(connect: Connect, etcd_server: EtcdNode) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    etcd_server.cli("del", connection_of(store).layout.session_key(session).decode())
    assert list(store.receive(session, 5.0)) == [Ended(session)]
    assert not store.keep_alive(session)
    assert store.remaining([session]) == {session: 0.0}


def test_session_still_expires_after_a_wakeup(connect: Connect) -> None:
    store, other = connect(), connect()
    session, other_session = store.open_session(TTL, "me"), other.open_session(1.0, "you")
    assert store.remaining([other_session]) == {other_session: 1.0}
    commit_waking(store, session, other_session)
    assert list(store.receive(session, 6.0)) == [Ended(other_session)]


def test_unreadable_wakeup_is_reported_as_missed(
    connect: Connect, etcd_server: EtcdNode, fresh_namespace: str
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    key = f"distjob/{fresh_namespace}/session/{session}"
    etcd_server.cli("put", "--ignore-lease", key, "by hand")
    assert list(store.receive(session, 5.0)) == [Missed()]


def test_revoked_session_is_reported_without_another_request(
    connect: Connect, etcd_server: EtcdNode
) -> None:
    """A leader that resumes after a pause revokes live leases in the same way."""
    store = connect()
    revoked, alive = store.open_session(TTL, "me"), store.open_session(TTL, "me")
    etcd_server.cli("lease", "revoke", f"{lease_of(revoked):x}")
    received(store, revoked, Ended(revoked))
    assert store.keep_alive(alive)
    etcd_server.pause()
    try:
        assert store.keep_alive(revoked) is False
    finally:
        etcd_server.resume()
