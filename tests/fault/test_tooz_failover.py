"""A tooz lock lasts through the failovers through which the lock of tooz's own driver lasts."""

from __future__ import annotations

from contextlib import suppress

import pytest

from support.sessions import renew_now, shorten_intervals
from support.wait import until

coordination = pytest.importorskip("tooz.coordination")


@pytest.fixture
def start(request):
    """Provide ``start(url)``. Request a server first, or a member waits for it when it stops."""

    def start(url):
        member = coordination.get_coordinator(f"distjob+{url}", b"member")
        member.start()
        request.addfinalizer(member.stop)
        return member

    return start


def age_session(member, seconds):
    """Date the member's last renewal back by an outage that began when the next one was due."""
    [connection] = member._client._router.opened()
    with connection.runner.lock:
        session = connection.state.session
        session.mark_renewed(connection.state.clock.monotonic() - session.interval - seconds)
    renew_now(member._client)


def is_owner(lock):
    with suppress(coordination.ToozConnectionError):
        return lock.is_still_owner()
    return False


@pytest.mark.parametrize("shared", [False, True])
def test_lock_lasts_through_an_outage_of_etcd_that_exceeds_the_ttl(spawn_etcd, start, shared):
    server = spawn_etcd()
    holder = start(url := f"etcd3+http://{server.address}")
    lock = holder.get_lock(b"volume")
    assert lock.acquire(shared=shared)
    server.kill()
    age_session(holder, 600)
    assert not lock.acquired
    server.start()
    until(lambda: lock.acquired)
    other = start(url).get_lock(b"volume")
    assert not other.acquire(blocking=False)
    assert lock.release()
    assert other.acquire(blocking=False)


def test_overdue_member_asks_etcd_before_it_trusts_a_grant(spawn_etcd, start, monkeypatch):
    server = spawn_etcd()
    member = start(f"etcd3+http://{server.address}")
    with member.get_lock(b"earlier"):
        pass
    lock = member.get_lock(b"volume")
    take = lock._take_exclusive

    def take_before_an_outage(wait):
        lease = take(wait)
        server.kill()
        age_session(member, 600)
        shorten_intervals(member._client)  # the end of the lease waits for half a TTL
        return lease

    monkeypatch.setattr(lock, "_take_exclusive", take_before_an_outage)
    with pytest.raises((coordination.ToozConnectionError, coordination.OperationTimedOut)):
        lock.acquire()
    server.start()


def test_overdue_member_does_not_enter_a_shared_lock_again(spawn_etcd, start):
    server = spawn_etcd()
    member = start(f"etcd3+http://{server.address}")
    lock = member.get_lock(b"volume")
    assert lock.acquire(shared=True)
    server.kill()
    age_session(member, 600)
    with pytest.raises((coordination.ToozConnectionError, coordination.OperationTimedOut)):
        lock.acquire(blocking=False, shared=True)
    server.start()


@pytest.mark.third_tier
def test_holder_keeps_its_lock_in_a_failover_of_redis(start, redis_sentinel, fresh_namespace):
    first, *others = (f"{host}:{port}" for host, port in redis_sentinel.sentinels)
    fallbacks = "".join(f"&sentinel_fallback={host}" for host in others)
    holder = start(f"redis://{first}?sentinel={redis_sentinel.name}{fallbacks}")
    lock = holder.get_lock(fresh_namespace.encode())
    assert lock.acquire(blocking=100)
    old, new = redis_sentinel.primary(), redis_sentinel.replica()
    until(lambda: new.ask("DBSIZE") == old.ask("DBSIZE"))
    redis_sentinel.fail_over()
    old.kill()
    age_session(holder, 15)
    until(lambda: is_owner(lock))
    assert lock.release()


@pytest.mark.third_tier
def test_holder_keeps_its_lock_in_a_failover_of_zookeeper(
    start, zookeeper_cluster, fresh_namespace
):
    url, name = f"zookeeper://{zookeeper_cluster.hosts}", fresh_namespace.encode()
    lock = start(url).get_lock(name)
    assert lock.acquire()
    session = lock._lease._held.session
    assert session.deadline - session.next_renewal > 15
    zookeeper_cluster.fail_over()
    until(lambda: is_owner(lock))
    assert not start(url).get_lock(name).acquire(blocking=False)
    assert lock.release()


@pytest.mark.third_tier
def test_timeout_that_zookeeper_cannot_match_is_refused(start, zookeeper_server):
    with pytest.raises(coordination.ToozConnectionError, match=r"maxSessionTimeout.*twice tooz's"):
        start(f"zookeeper://{zookeeper_server.hosts}?timeout=1h")
