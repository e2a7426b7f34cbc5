"""Large values, many waiters, paged scans, and servers with non-default limits.

A wake-up (`Woken`) tells a session that a record has changed; its value is None if it was omitted.
A record's log consists of the entries added by `append`.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Any

import pytest

from distjob.errors import RecordError
from distjob.store import ABSENT, Committed, Store, Versioned, Woken
from distjob_etcd import EtcdSettings
from support.backends.etcd import TTL, commit_waking, connection_of, open_etcd, received
from support.servers import EtcdNode, wait_for

Connect = Callable[..., Store]


@pytest.mark.parametrize(("size", "sent"), [(64 * 1024, True), (64 * 1024 + 1, False)])
def test_wakeup_carries_the_value_only_up_to_64_kib(
    connect: Connect, size: int, sent: bool
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    value = b"x" * size
    version = commit_waking(store, session, value=value)
    assert list(store.receive(session, 5.0)) == [Woken("vm", version, value if sent else None)]


def test_large_value_with_many_wakeups_fits_in_one_request(connect: Connect) -> None:
    store = connect()
    sessions = [store.open_session(TTL, "x") for _ in range(100)]
    reply = store.commit("vm", ABSENT, b"x" * 1_000_000, sessions[0], sessions)
    assert isinstance(reply, Committed)
    reply = store.commit("vm", reply.version, b"y" * 64 * 1024, sessions[0], sessions)
    assert isinstance(reply, Committed)
    # Any of the sessions gets one wake-up for each of the two commits.
    assert len(received(store, sessions[7], Woken("vm", reply.version, None))) == 2


def test_commit_for_too_many_waiters_wakes_the_first_hundred(connect: Connect) -> None:
    """An etcd transaction is limited to 128 operations. The commit must succeed anyway."""
    store, other = connect(), connect()
    session = store.open_session(120.0, "me")  # nothing renews these sessions
    waiters = [other.open_session(120.0, "waiter") for _ in range(140)]
    reply = store.commit("vm", ABSENT, b"x", session, waiters)
    assert isinstance(reply, Committed)
    expected_event = Woken(vm="vm", version=reply.version, value=b"x")
    woken = set[str]()
    wait_for(
        lambda: (
            woken.update(
                waiter for waiter in waiters if expected_event in other.receive(waiter, 0.0)
            )
            or len(woken) >= 100
        ),
        "the first hundred are woken",
    )
    assert woken == set(sorted(waiters)[:100])


def test_value_above_the_server_request_limit_raises_record_error(
    connect: Connect, spawn_etcd: Callable[..., EtcdNode]
) -> None:
    small = spawn_etcd("--max-request-bytes=10000")
    store = connect(small.address)
    session = store.open_session(TTL, "me")
    with pytest.raises(RecordError, match=r"'vm'.*20000 bytes.*max-request-bytes"):
        store.commit("vm", ABSENT, b"x" * 20_000, session, ())
    assert isinstance(store.commit("vm", ABSENT, b"x", session, ()), Committed)


def test_ttl_below_the_server_minimum_logs_a_warning(
    connect: Connect, spawn_etcd: Callable[..., EtcdNode], caplog: pytest.LogCaptureFixture
) -> None:
    slow = spawn_etcd("--election-timeout=2500", "--heartbeat-interval=250")
    # The count is cumulative: a TTL of 4 s adds no second warning.
    for ttl, warning_count in ((3.0, 1), (4.0, 1)):
        assert connect(slow.address, ttl=ttl, timeout=2.0).guarantees.shortest_ttl == 4.0
        warned = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
        assert len(warned) == warning_count
    assert "keeps sessions for at least 4 s" in warned[0]
    assert "later than session.ttl=3;" in warned[0]


@pytest.mark.parametrize("page", [1, 2, 3, 4])
def test_paged_scan_returns_a_consistent_value_and_log_for_each_vm(
    etcd_server: EtcdNode, fresh_namespace: str, monkeypatch: pytest.MonkeyPatch, page: int
) -> None:
    """Another store commits and appends between the pages of the scan."""
    section = EtcdSettings(endpoints=(etcd_server.address,))
    with (
        closing(open_etcd(section, fresh_namespace)) as store,
        closing(open_etcd(section, fresh_namespace)) as other,
    ):
        scanned, history = scan_between_changes(store, other, page, monkeypatch)
    assert [vm for vm, _ in scanned] == ["a", "b", "c"]
    for vm, record in scanned:
        assert record in history[vm], "the record never had this state"


def scan_between_changes(
    store: Store, other: Store, page: int, monkeypatch: pytest.MonkeyPatch
) -> tuple[list[tuple[str, Versioned]], dict[str, list[Versioned]]]:
    """Scan ``page`` keys at a time while ``other`` changes every VM after each request.

    Returns:
        The result of the scan, and every state that each VM's record has had.
    """
    session = other.open_session(TTL, "me")
    history = {vm: [Versioned(ABSENT, None)] for vm in "abc"}

    def change(vm: str) -> None:
        """Commit, which deletes the VM's log entries, and then append two new ones."""
        reply = other.commit(vm, history[vm][-1].version, b"value", session, ())
        assert isinstance(reply, Committed)
        history[vm].append(Versioned(reply.version, b"value"))
        for line in (b"one", b"two"):
            record = other.append(vm, line, session)
            assert isinstance(record, Versioned)
            history[vm].append(record)

    for vm in history:
        change(vm)
    cluster = connection_of(store).cluster
    original_request = cluster.request

    async def request_then_change(*args: Any, **kwargs: Any) -> Any:
        response = await original_request(*args, **kwargs)
        for vm in history:
            change(vm)
        return response

    monkeypatch.setattr(cluster, "request", request_then_change)
    monkeypatch.setattr(connection_of(store), "_page_size", page)
    return list(store.scan()), history
