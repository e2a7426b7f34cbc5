"""Lost, replaced, unresponsive and closed connections and ZooKeeper sessions.

The fixture `open_zookeeper` opens a store, either directly (`hosts`) or through the fault proxy
(`proxy_hosts`). `EVENT_TIMEOUT` is a timeout in seconds. An error is ``unanswered`` if the request
may have been applied. The event `Missed` says that wake-ups (messages about changed records) may be
lost.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Any

import pytest
from kazoo.client import KazooClient

from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Ended, Event, Gone, Missed, Woken
from distjob.testing.contract import committed, receive_woken, try_until
from distjob.testing.contract.helpers import EVENT_TIMEOUT, Receiving, wait_until_ended
from distjob.testing.tcp_proxy import Proxy
from distjob_zookeeper.layout import Layout
from support.backends.zookeeper import (
    TTL,
    Open,
    connection_of,
    count_requests,
    kazoo_of,
    nodes,
    renew_for,
)
from support.servers import wait_for


def end_zookeeper_session(hosts: str, client_id: Any) -> bool:
    """End a ZooKeeper session by resuming it with its password and then closing it.

    To its owner this looks like an expiry. Return False if the session had already ended.
    """
    client = KazooClient(hosts=hosts, client_id=client_id)
    client.start()
    resumed = client.client_id == client_id
    client.stop()
    client.close()
    return resumed


# -- the underlying ZooKeeper session -------------------------------------------------------------


def test_expiry_of_the_zookeeper_session_ends_the_distjob_session(
    hosts: str, open_zookeeper: Open
) -> None:
    """kazoo opens a new ZooKeeper session automatically, without the old one's ephemeral nodes."""
    store, other = open_zookeeper(hosts), open_zookeeper(hosts)
    session, other_session = store.open_session(TTL, "me"), other.open_session(TTL, "you")
    version = committed(store, "vm", b"x", session)
    assert other.remaining([session])[session] > 0
    # `Receiving` calls `receive` in a background thread.
    receiving = Receiving(store, session, EVENT_TIMEOUT)
    assert end_zookeeper_session(hosts, kazoo_of(store).client_id)
    assert other.receive(other_session, EVENT_TIMEOUT) == [Ended(session=session)]
    events: Sequence[Event] = receiving.result()
    assert Ended(session=session) in events, "must be reported at once, not at the next renewal"
    assert not store.keep_alive(session)
    gone = Gone(sessions=frozenset({session}))
    assert store.commit("vm", version, b"y", session, ()) == gone
    assert other.commit("vm", version, b"y", other_session, (session,)) == gone
    new_session = try_until(lambda: store.open_session(TTL, "me"))
    assert isinstance(store.commit("vm", version, b"y", new_session, (new_session,)), Committed)
    assert store.receive(new_session, EVENT_TIMEOUT)


def test_expiry_while_watching_other_sessions_logs_no_exception(
    hosts: str, open_zookeeper: Open, caplog: pytest.LogCaptureFixture
) -> None:
    """kazoo reports the expiry to every watch, with an event that has no path."""
    store, other = open_zookeeper(hosts), open_zookeeper(hosts)
    session, other_session = store.open_session(TTL, "me"), other.open_session(TTL, "you")
    assert store.remaining([other_session])[other_session] > 0
    receiving = Receiving(store, session, EVENT_TIMEOUT)
    assert end_zookeeper_session(hosts, kazoo_of(store).client_id)
    assert Ended(session=session) in receiving.result()
    new_session = try_until(lambda: store.open_session(TTL, "me"))
    assert store.keep_alive(new_session)
    assert [record.getMessage() for record in caplog.records if record.exc_info] == []


def test_reconnect_with_a_different_zookeeper_session_ends_the_session(
    hosts: str, open_zookeeper: Open
) -> None:
    """ClickHouse Keeper silently gives a new session to a client whose session it has forgotten."""
    store = open_zookeeper(hosts)
    session = store.open_session(TTL, "me")
    client = kazoo_of(store)
    client._reset_session()  # the next connection requests a new session
    receiving = Receiving(store, session, EVENT_TIMEOUT)
    connection_of(store).connection.reconnect()
    assert Ended(session=session) in receiving.result()
    assert not store.keep_alive(session)
    new_session = try_until(lambda: store.open_session(TTL, "again"))
    assert store.keep_alive(new_session)


def test_kazoo_client_that_the_servers_keep_rejecting_is_replaced(
    hosts: str, open_zookeeper: Open
) -> None:
    """After a restore from backup, the servers reject a client that has seen a later zxid."""
    ttl = 2.0
    store = open_zookeeper(hosts, ttl)
    session = store.open_session(ttl, "me")
    receiving = Receiving(store, session, EVENT_TIMEOUT)
    before = kazoo_of(store)
    # Higher than any zxid of the servers.
    before.last_zxid = 2**62
    connection_of(store).connection.reconnect()
    with pytest.raises(BackendUnavailable):
        receiving.result()
    assert kazoo_of(store) is before, "not replaced yet: the session may still be alive"
    new_session = try_until(lambda: store.open_session(ttl, "again"))
    assert kazoo_of(store) is not before
    assert store.keep_alive(new_session)
    assert not store.keep_alive(session)
    version = committed(store, "vm", b"x", new_session, new_session)
    receive_woken(store, new_session, version)


def test_session_survives_a_disconnect_shorter_than_the_ttl(
    proxy: Proxy, proxy_hosts: str, open_zookeeper: Open
) -> None:
    store = open_zookeeper(proxy_hosts)
    session = store.open_session(TTL, "me")
    proxy.cut()
    assert try_until(lambda: store.keep_alive(session))
    assert isinstance(store.commit("vm", ABSENT, b"x", session, (session,)), Committed)


def test_session_of_a_partitioned_client_is_ended_by_another_client(
    proxy: Proxy, proxy_hosts: str, hosts: str, open_zookeeper: Open
) -> None:
    """The session ends after one TTL, long before the ZooKeeper session would expire."""
    store, other = open_zookeeper(proxy_hosts, 2.0), open_zookeeper(hosts)
    session, other_session = store.open_session(2.0, "me"), other.open_session(TTL, "you")
    assert other.remaining([session])[session] > 0
    started = clock.monotonic()
    proxy.refuse()
    wait_until_ended(other, session)
    # `grace` is the extra time that the store may need to end an expired session.
    assert 1.8 < clock.monotonic() - started < 2.0 + other.guarantees.grace
    assert other.receive(other_session, EVENT_TIMEOUT) == [Ended(session=session)]
    proxy.accept()
    assert try_until(lambda: store.open_session(2.0, "again"))
    assert not store.keep_alive(session)


def test_opening_a_session_removes_the_nodes_of_the_expired_one(
    proxy: Proxy,
    proxy_hosts: str,
    hosts: str,
    open_zookeeper: Open,
    admin: KazooClient,
    layout: Layout,
) -> None:
    store = open_zookeeper(proxy_hosts, 1.0)
    session = store.open_session(1.0, "me")
    assert admin.get_children(layout.sessions) == [session]
    threading.Event().wait(1.1)
    new_session = store.open_session(1.0, "again")
    assert admin.get_children(layout.sessions) == [new_session]
    # The namespace's seven permanent nodes, and the three nodes of one session.
    assert nodes(admin, layout.root) == 7 + 3


def test_open_session_with_a_lost_reply_leaves_no_node(
    proxy: Proxy, proxy_hosts: str, open_zookeeper: Open, admin: KazooClient, layout: Layout
) -> None:
    store = open_zookeeper(proxy_hosts)
    proxy.drop_next_reply(b"lost owner")
    with pytest.raises(BackendUnavailable) as caught:
        store.open_session(TTL, "lost owner")
    assert caught.value.unanswered
    new_session = try_until(lambda: store.open_session(TTL, "next"))
    assert admin.get_children(layout.sessions) == [new_session]
    # The namespace's seven permanent nodes, and the three nodes of one session.
    assert nodes(admin, layout.root) == 7 + 3


# -- connections ----------------------------------------------------------------------------------


def test_requests_fail_fast_and_are_not_queued_while_disconnected(
    proxy: Proxy, proxy_hosts: str, open_zookeeper: Open
) -> None:
    store = open_zookeeper(proxy_hosts, timeout=1.0)
    session = store.open_session(TTL, "me")
    receiving = Receiving(store, session, EVENT_TIMEOUT)
    proxy.refuse()
    with pytest.raises(BackendUnavailable, match="no connection"):
        receiving.result()
    started = clock.monotonic()
    for call in (
        lambda: store.commit("vm", ABSENT, b"x", session, ()),
        lambda: store.keep_alive(session),
    ):
        with pytest.raises(BackendUnavailable, match="not connected") as caught:
            call()
        assert not caught.value.unanswered
    assert clock.monotonic() - started < 0.5
    proxy.accept()
    assert try_until(lambda: store.receive(session, 1.0)) == [Missed()]
    assert store.receive(session, 0.0) == []
    assert store.read("vm").version == ABSENT
    version = committed(store, "vm", b"y", session, session)
    assert receive_woken(store, session, version)[-1] == Woken(vm="vm", version=version, value=b"y")


def test_wakeup_sent_while_disconnected_is_received_after_reconnect(
    proxy: Proxy, proxy_hosts: str, hosts: str, open_zookeeper: Open
) -> None:
    store, other = open_zookeeper(proxy_hosts), open_zookeeper(hosts)
    session, other_session = store.open_session(TTL, "me"), other.open_session(TTL, "you")
    proxy.refuse()
    version = committed(other, "vm", b"x", other_session, session)
    proxy.accept()
    events: list[Event] = []
    while len(events) < 2:
        events += try_until(lambda: store.receive(session, 1.0))
    assert events == [Missed(), Woken(vm="vm", version=version, value=b"x")]


def test_request_timeout_switches_to_another_server(
    proxy: Proxy, proxy_hosts: str, hosts: str, open_zookeeper: Open
) -> None:
    """The connection stalls, as if a cable were pulled. kazoo alone would need more than a TTL."""
    ttl = 6.0
    store = open_zookeeper(proxy_hosts, ttl, timeout=0.5)
    session = store.open_session(ttl, "me")
    kazoo_of(store).set_hosts(f"{proxy_hosts},{hosts}")  # add a direct address to switch to
    proxy.stall()
    started = clock.monotonic()
    # The error comes from distjob's timeout or from kazoo's, whichever expires first.
    with pytest.raises(BackendUnavailable, match=r"within|ConnectionLoss") as caught:
        store.commit("vm", ABSENT, b"x", session, ())
    assert caught.value.unanswered
    assert try_until(lambda: store.keep_alive(session))
    assert clock.monotonic() - started < 0.9 * ttl
    assert try_until(lambda: store.receive(session, EVENT_TIMEOUT)) == [Missed()]


def test_client_that_only_receives_detects_an_unresponsive_server(
    proxy: Proxy, proxy_hosts: str, hosts: str, open_zookeeper: Open
) -> None:
    store, other = open_zookeeper(proxy_hosts, 3.0), open_zookeeper(hosts)
    session, other_session = store.open_session(30.0, "me"), other.open_session(TTL, "you")
    kazoo_of(store).set_hosts(hosts)
    receiving = Receiving(store, session, EVENT_TIMEOUT)
    proxy.stall()
    committed(other, "vm", b"x", other_session, session)
    assert Missed() in receiving.result()
    assert receiving.seconds < 10


def test_server_is_probed_only_when_there_is_no_other_traffic(
    hosts: str, open_zookeeper: Open
) -> None:
    store = open_zookeeper(hosts, 1.5)
    session = store.open_session(1.5, "me")
    with count_requests(store) as sent:
        receiving = Receiving(store, session, 3.0)
        renew_for(store, session, 3.0, 0.2)
        assert receiving.result() == []
        assert {type(request).__name__ for request in sent} == {"Transaction"}
        del sent[:]
        store.receive(session, 1.2)
        assert [type(request).__name__ for request in sent] == ["Exists"] * len(sent)
        assert 1 <= len(sent) <= 2, "an idle connection is probed every third of a TTL"


def test_close_does_not_wait_for_an_unresponsive_server(
    proxy: Proxy, proxy_hosts: str, open_zookeeper: Open
) -> None:
    store = open_zookeeper(proxy_hosts, timeout=0.3)
    store.open_session(TTL, "me")
    proxy.stall()
    started = clock.monotonic()
    store.close()
    assert clock.monotonic() - started < 2


def test_close_ends_the_zookeeper_session_only_if_no_distjob_session_is_open(
    hosts: str, open_zookeeper: Open, admin: KazooClient, layout: Layout
) -> None:
    before = threading.active_count()
    store = open_zookeeper(hosts)
    store.close_session(store.open_session(TTL, "me"))
    client_id = kazoo_of(store).client_id
    store.close()
    assert not end_zookeeper_session(hosts, client_id)
    store_with_session = open_zookeeper(hosts)
    session = store_with_session.open_session(TTL, "me")
    client_id = kazoo_of(store_with_session).client_id
    store_with_session.close()
    store_with_session.close()
    wait_for(lambda: threading.active_count() == before, "all threads ended", 2.0)
    assert admin.get_children(layout.sessions) == [session]
    with pytest.raises(BackendUnavailable, match="closed"):
        store_with_session.read("vm")
    assert end_zookeeper_session(hosts, client_id)
