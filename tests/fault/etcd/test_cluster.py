"""The etcd store on three members: killed, paused and partitioned members, and leader changes.

`failed` asserts `BackendUnavailable` and returns the error, which is ``unanswered`` if the request
may have been applied. `received` collects events until the given one arrives, and fails on a
timeout.
"""

from __future__ import annotations

import contextlib
import json
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, Committed, Ended, Store, Woken
from distjob.testing.contract.faults.base import failed
from distjob_etcd import EtcdSettings, backend
from distjob_etcd.client.members import KEEP_ALIVE
from distjob_etcd.layout import lease_of
from support.backends.etcd import connection_of, open_etcd, received
from support.closing import closing_all
from support.servers import EtcdCluster, EtcdNode, wait_for

TTL = 30.0
TIMEOUT = 1.0
Connect = Callable[..., Store]


@pytest.fixture(autouse=True)
def _fixed_member_order(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the store try the members in the order in which the test lists them."""
    monkeypatch.setattr("distjob_etcd.client.cluster.shuffled", list)


@pytest.fixture
def connect(etcd_cluster: EtcdCluster, fresh_namespace: str) -> Iterator[Connect]:

    def connect(nodes: Sequence[EtcdNode] = etcd_cluster.nodes, timeout: float = TIMEOUT) -> Store:
        section = EtcdSettings(endpoints=tuple(node.address for node in nodes), timeout=timeout)
        return retry(lambda: open_etcd(section, fresh_namespace, TTL))

    yield from closing_all(connect)


def retry(call: Callable[[], Any]) -> Any:
    """Retry ``call`` for up to 20 seconds on `BackendUnavailable`, and return its result."""
    deadline, pause = clock.monotonic() + 20.0, threading.Event()
    while True:
        try:
            return call()
        except BackendUnavailable:
            assert clock.monotonic() < deadline
            pause.wait(0.05)


def other_nodes(cluster: EtcdCluster, *without: EtcdNode) -> list[EtcdNode]:
    return [node for node in cluster.nodes if node not in without]


def test_cluster_reports_quorum_failover_and_three_members(connect: Connect) -> None:
    store = connect()
    # "quorum": a fail-over loses no acknowledged commit.
    assert store.guarantees.failover == "quorum"
    assert store.guarantees.shortest_ttl <= 2.0
    result = list(backend.examine(store)) if backend.examine else []
    assert any("3 members" in finding.what for finding in result if finding.level == "ok")


def test_store_switches_from_a_killed_member_immediately(
    connect: Connect, etcd_cluster: EtcdCluster
) -> None:
    """A request that was never sent goes to the next member, so at most one commit fails."""
    leader = etcd_cluster.leader()
    down = other_nodes(etcd_cluster, leader)[0]
    store = connect([down, *other_nodes(etcd_cluster, down)])
    session = store.open_session(TTL, "me")
    assert connection_of(store).cluster.name == down.address
    down.kill()
    failures = 0
    for number in range(5):
        try:
            reply = store.commit(f"vm-{number}", ABSENT, b"x", session, ())
        except BackendUnavailable:  # sent on a connection that had just closed
            failures += 1
        else:
            assert isinstance(reply, Committed)
    assert failures <= 1
    assert connection_of(store).cluster.name != down.address
    new_store = connect([down, *other_nodes(etcd_cluster, down)])
    assert isinstance(new_store.commit("vm", ABSENT, b"x", session, ()), Committed)


def test_watch_resumes_on_another_member_without_losing_events(
    connect: Connect, etcd_cluster: EtcdCluster
) -> None:
    leader = etcd_cluster.leader()
    first = other_nodes(etcd_cluster, leader)[0]
    store, direct = connect([first, *other_nodes(etcd_cluster, first)]), connect([leader])
    session, other = store.open_session(TTL, "me"), direct.open_session(TTL, "other")
    # Querying a session also starts to watch for its end, which is reported as `Ended`.
    assert store.remaining([other])[other] > 0
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(received, store, session, Ended(other))
        for number in range(20):
            reply = direct.commit(f"vm-{number}", ABSENT, b"x", other, (session,))
            assert isinstance(reply, Committed)
            if number == 10:
                first.kill()
        direct.close_session(other)
        events = waiting.result(30.0)
    last = Woken("vm-19", reply.version, b"x")
    if last not in events:  # wake-ups and session ends use separate, unordered watches
        events += received(store, session, last)
    assert [event.vm for event in events if isinstance(event, Woken)] == [
        f"vm-{number}" for number in range(20)
    ]


@pytest.mark.third_tier
@pytest.mark.real_time
def test_paused_member_times_out_only_one_commit(
    connect: Connect, etcd_cluster: EtcdCluster
) -> None:
    leader = etcd_cluster.leader()
    first = other_nodes(etcd_cluster, leader)[0]
    store = connect([first, *other_nodes(etcd_cluster, first)])
    session = store.open_session(TTL, "me")
    first.pause()
    start = clock.monotonic()
    error = failed(lambda: store.commit("vm", ABSENT, b"x", session, ()))
    assert error.unanswered
    assert TIMEOUT * 0.8 < clock.monotonic() - start < TIMEOUT + 1.0
    start = clock.monotonic()
    reply = store.commit("vm", ABSENT, b"y", session, (session,))
    assert isinstance(reply, Committed)
    assert received(store, session, Woken("vm", reply.version, b"y"))
    assert clock.monotonic() - start < 2.0


@pytest.mark.third_tier
@pytest.mark.real_time
def test_reads_switch_from_a_paused_member_before_the_timeout(
    connect: Connect, etcd_cluster: EtcdCluster
) -> None:
    leader = etcd_cluster.leader()
    first = other_nodes(etcd_cluster, leader)[0]
    store = connect([first, *other_nodes(etcd_cluster, first)], timeout=3.0)
    session = store.open_session(TTL, "me")
    first.pause()
    start = clock.monotonic()
    assert store.keep_alive(session)
    assert store.read("vm").value is None
    assert clock.monotonic() - start < 2.5
    new_store = connect([first, *other_nodes(etcd_cluster, first)], timeout=3.0)
    assert isinstance(new_store.commit("vm", ABSENT, b"x", session, ()), Committed)


def test_session_record_and_events_survive_a_killed_leader(
    connect: Connect, etcd_cluster: EtcdCluster
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    version = store.commit("vm", ABSENT, b"one", session, (session,)).version  # type: ignore[union-attr]
    etcd_cluster.leader().kill()
    assert retry(lambda: store.keep_alive(session))
    result = retry(lambda: store.read("vm"))
    assert result.version == version
    reply = retry(lambda: store.commit("vm", version, b"two", session, (session,)))
    assert isinstance(reply, Committed)
    assert Woken("vm", version, b"one") in received(
        store, session, Woken("vm", reply.version, b"two")
    )


def test_session_and_acknowledged_commits_survive_repeated_leader_changes(
    connect: Connect, etcd_cluster: EtcdCluster
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    last_version = 0
    for _ in range(3):
        etcd_cluster.fail_over()
        assert retry(lambda: store.keep_alive(session))
        reply = retry(
            lambda: store.commit("vm", store.read("vm").version, b"x", session, (session,))
        )
        assert isinstance(reply, Committed)
        assert reply.version > last_version
        last_version = reply.version
    assert store.read("vm").version == last_version
    assert received(store, session, Woken("vm", last_version, b"x"))


@pytest.mark.third_tier
@pytest.mark.real_time
def test_without_quorum_operations_fail_within_a_bounded_time(
    connect: Connect, etcd_cluster: EtcdCluster
) -> None:
    store = connect()
    session = store.open_session(TTL, "me")
    for node in other_nodes(etcd_cluster, etcd_cluster.leader()):
        node.kill()
    for operation in (
        lambda: store.read("vm"),
        lambda: store.commit("vm", ABSENT, b"x", session, ()),
        lambda: store.keep_alive(session),
        lambda: store.remaining([session]),
        lambda: store.open_session(TTL, "me"),
    ):
        start = clock.monotonic()
        failed(operation)
        assert clock.monotonic() - start < 2 * TIMEOUT + 0.5
    assert backend.examine is not None
    result = [finding.what for finding in backend.examine(store) if finding.level != "ok"]
    assert any("does not answer" in message for message in result)


def test_resumed_old_leader_does_not_renew_an_expired_session(
    connect: Connect, etcd_cluster: EtcdCluster
) -> None:
    """The paused leader still considers the lease alive, but the other members have expired it."""
    old_leader = etcd_cluster.leader()
    store = connect([old_leader], timeout=20.0)
    majority_store = connect(other_nodes(etcd_cluster, old_leader))
    session = store.open_session(2.0, "me")
    with ThreadPoolExecutor(1) as pool:
        old_leader.pause()
        renewing = pool.submit(store.keep_alive, session)
        wait_for(
            lambda: retry(lambda: majority_store.remaining([session])) == {session: 0.0},
            "the session to end",
        )
        old_leader.resume()
        try:
            renewed = renewing.result(30.0)
        except BackendUnavailable:
            renewed = False
    assert not renewed


def test_renewal_through_a_resumed_old_leader_reaches_the_new_leader(
    connect: Connect, etcd_cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A renewal that only the old leader has seen must not count as successful.

    A resumed leader can step down before it learns of its successor, and reject requests with "no
    leader" in between. So the reply to the first keep-alive is held until the members agree.
    """
    old_leader = etcd_cluster.leader()
    store = connect([old_leader], timeout=20.0)
    majority_store = connect(other_nodes(etcd_cluster, old_leader))
    session = store.open_session(60.0, "me")
    original_request = connection_of(store).cluster.request
    renewed_by_old_leader, replaced = threading.Event(), threading.Event()

    async def request_then_hold(method: str, request: object, **kwargs: object) -> object:
        response = await original_request(method, request, **kwargs)  # type: ignore[arg-type]
        if method == KEEP_ALIVE:
            renewed_by_old_leader.set()
            assert replaced.wait(100.0)
        return response

    def remaining_ttl(node: EtcdNode) -> int:
        lease = json.loads(node.cli("lease", "timetolive", f"{lease_of(session):x}", "-w", "json"))
        return int(lease["ttl"])

    monkeypatch.setattr(connection_of(store).cluster, "request", request_then_hold)
    with ThreadPoolExecutor(1) as pool:
        renewing = pool.submit(store.keep_alive, session)
        try:
            assert renewed_by_old_leader.wait(30.0)
            old_leader.pause()
            retry(lambda: majority_store.read("vm"))
            old_leader.resume()
            etcd_cluster.wait_until_ready()
            new_leader = etcd_cluster.leader()  # a new leader restarts the TTL of every lease
            wait_for(lambda: remaining_ttl(new_leader) <= 56, "part of the TTL to elapse")
            before = remaining_ttl(new_leader)
        finally:
            replaced.set()
        assert renewing.result(30.0)
    assert remaining_ttl(new_leader) > before, (
        "keep_alive succeeded, but the new leader did not renew the lease"
    )


def test_renewal_is_repeated_if_the_leader_changes_meanwhile(
    connect: Connect, etcd_cluster: EtcdCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first renewal may have been handled by a member that was no longer the leader."""
    store = connect(timeout=10.0)
    session = store.open_session(TTL, "me")
    original_request, renewals = connection_of(store).cluster.request, []

    async def request_then_fail_over(method: str, request: object, **kwargs: object) -> object:
        response = await original_request(method, request, **kwargs)  # type: ignore[arg-type]
        if method == KEEP_ALIVE:
            renewals.append(method)
            if len(renewals) <= changes:
                etcd_cluster.fail_over()
        return response

    monkeypatch.setattr(connection_of(store).cluster, "request", request_then_fail_over)
    # The number of renewals that are followed by a leader change. 99 stands for all of them.
    changes = 1
    assert store.keep_alive(session)
    assert len(renewals) == 2
    changes, renewals[:] = 99, []
    assert failed(lambda: store.keep_alive(session)).unanswered
    changes = 0
    assert store.keep_alive(session)


def test_store_switches_from_a_partitioned_member(
    connect: Connect, etcd_cluster: EtcdCluster
) -> None:
    leader = etcd_cluster.leader()
    first = other_nodes(etcd_cluster, leader)[0]
    store, direct = connect([first, *other_nodes(etcd_cluster, first)]), connect([leader])
    session = store.open_session(TTL, "me")
    assert list(store.receive(session, 0.0)) == []
    first.cut_off()
    assert retry(lambda: store.keep_alive(session))
    reply = direct.commit("vm", ABSENT, b"x", session, (session,))
    assert isinstance(reply, Committed)
    assert received(store, session, Woken("vm", reply.version, b"x"))


@pytest.mark.parametrize(("ttl", "level"), [(10.0, "ok"), (7.0, "warning")])
def test_doctor_compares_the_ttl_with_an_election(
    etcd_cluster: EtcdCluster, fresh_namespace: str, ttl: float, level: str
) -> None:
    section = EtcdSettings(endpoints=tuple(etcd_cluster.endpoints))
    with contextlib.closing(retry(lambda: open_etcd(section, fresh_namespace, ttl))) as store:
        findings = list(backend.examine(store))
    [election] = [finding for finding in findings if "silent leader" in finding.what]
    assert election.level == level
    assert ("raise session.ttl to 8" in election.advice) == (level == "warning")
    assert any("after a pause" in f.what and "may end live sessions" in f.what for f in findings)
