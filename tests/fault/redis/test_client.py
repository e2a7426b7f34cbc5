"""The client on a real Redis, with lost messages, partitions, restarts and pauses.

`keep` protects a lease that the test never ends from garbage collection. The proxy drops messages
by their content; a commit is an EVALSHA command.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from functools import partial

import pytest
import redis

import distjob_redis
from distjob import (
    BackendUnavailable,
    Client,
    Job,
    JobTimeout,
    LeaseLost,
    OutcomeUnknown,
    StaleToken,
    connect,
)
from distjob._util import clock
from distjob.fencing import Guard
from distjob.rules.fence import Fence
from distjob.rules.jobs import Slot
from distjob.testing.tcp_proxy import Proxy
from support import wait
from support.backends.redis import open_blocking_store
from support.leases import keep
from support.plugins.processes import started

TTL = 1.5
HOLDER_TTL = 4.0
"""The TTL of the holder process, which may be slow to start."""
WAIT_TIMEOUT = 20.0
until = partial(wait.until, seconds=WAIT_TIMEOUT, interval=0.01)


@pytest.fixture
def proxy(redis_server):
    with Proxy(("127.0.0.1", redis_server.port)) as proxy:
        yield proxy


@pytest.fixture
def make_client(fresh_namespace, proxy):
    clients = []  # closed before the proxy is

    def make_client(port, name="ctl", **settings):
        section = distjob_redis.RedisSettings(url=f"redis://127.0.0.1:{port}/0", timeout=0.5)
        store = open_blocking_store(section, fresh_namespace, TTL)
        clients.append(Client(store, controller=name, **{"ttl": TTL, **settings}))
        return clients[-1]

    yield make_client
    for client in clients:
        client.close()


@pytest.fixture
def keys(redis_server, fresh_namespace):
    """A function that returns the namespace's VM and session keys."""
    with redis.Redis.from_url(redis_server.url) as server:
        yield lambda: [
            key
            for kind in ("vm", "session")
            for key in server.scan_iter(f"distjob:{{{fresh_namespace}}}:{kind}:*", count=1000)
        ]


@pytest.mark.parametrize("drop_method", ["drop_next_reply", "drop_next_request"])
@pytest.mark.parametrize("drop_on_end", [False, True], ids=["begin", "end"])
def test_lost_message_is_invisible_to_the_caller(
    make_client, proxy, redis_server, drop_method, drop_on_end
):
    a, observer = make_client(proxy.port), make_client(redis_server.port, "watch")
    tokens = []
    for _ in range(3):
        if not drop_on_end:
            getattr(proxy, drop_method)(b"EVALSHA")
        lease = a.begin("vm", Job.MODIFY, wait=5)
        tokens.append(lease.token)
        assert [holder.token for holder in observer.status("vm").holders] == [lease.token]
        if drop_on_end:
            getattr(proxy, drop_method)(b"EVALSHA")
        lease.end()
        assert proxy.dropped.is_set()
        proxy.dropped.clear()
        assert observer.status("vm").idle
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("drop_method", ["drop_next_reply", "drop_next_request"])
def test_waiter_is_queued_once_despite_a_lost_message(
    make_client, proxy, redis_server, pool, drop_method
):
    a, b = make_client(redis_server.port, "a"), make_client(proxy.port, "b")
    lease = a.begin("vm", Job.MODIFY)
    getattr(proxy, drop_method)(b"EVALSHA")
    call = pool.submit(b.begin, "vm", Job.MODIFY)
    until(lambda: len(a.status("vm").waiters) == 1)
    assert proxy.dropped.is_set()
    lease.end()
    call.result(WAIT_TIMEOUT).end()
    assert a.list() == []


def test_waiter_is_granted_despite_a_lost_wake_up(make_client, proxy, redis_server, pool):
    a, b = make_client(redis_server.port, "a"), make_client(proxy.port, "b")
    lease = a.begin("vm", Job.MODIFY)
    call = pool.submit(b.begin, "vm", Job.MODIFY)
    until(lambda: len(a.status("vm").waiters) == 1)
    proxy.cut()
    started = clock.monotonic()
    lease.end()
    call.result(WAIT_TIMEOUT).end()
    assert clock.monotonic() - started < TTL
    assert a.list() == []


def test_unreachable_store_fails_connect_without_showing_the_password():
    with pytest.raises(BackendUnavailable, match=r"127\.0\.0\.1:1\b") as refused:
        connect(
            {
                "backend": "redis",
                "redis": {"url": "redis://:sesame@127.0.0.1:1/0"},
                "disposable": True,
            }
        )
    assert "sesame" not in repr(refused.value)


def test_waiter_requeues_after_an_outage_longer_than_its_session(
    make_client, proxy, redis_server, pool
):
    a, b = make_client(redis_server.port, "a"), make_client(proxy.port, "b")
    lease = a.begin("vm", Job.MODIFY)
    call = pool.submit(b.begin, "vm", Job.MODIFY, wait=WAIT_TIMEOUT)
    until(lambda: len(a.status("vm").waiters) == 1)
    proxy.refuse()
    until(lambda: not a.status("vm").waiters[0].alive)  # b's session has expired
    proxy.accept()
    until(lambda: len({waiter.ticket for waiter in a.status("vm").waiters if waiter.alive}) == 1)
    lease.end()
    with call.result(WAIT_TIMEOUT) as next_lease:
        assert next_lease.token > lease.token
    assert a.list() == []


def test_outage_while_waiting_is_raised_at_the_deadline(make_client, proxy, redis_server, keys):
    a, b = make_client(redis_server.port, "a"), make_client(proxy.port, "b")
    with a.begin("vm", Job.MODIFY):
        timer = threading.Timer(0.3, proxy.refuse)
        timer.start()
        started = clock.monotonic()
        with pytest.raises((OutcomeUnknown, BackendUnavailable), match=r"'vm'|session"):
            b.begin("vm", Job.MODIFY, wait=1.0)
        assert clock.monotonic() - started < 5
        proxy.accept()
        until(lambda: not [w for w in a.status("vm").waiters if w.alive])
    until(lambda: keep(b.try_begin("vm", Job.MODIFY)))


def test_partitioned_holder_loses_its_lease_before_another_is_granted(
    make_client, proxy, redis_server
):
    a, b = make_client(proxy.port, "a"), make_client(redis_server.port, "b")
    lease, notified = a.begin("vm", Job.MODIFY), threading.Event()
    lost_at = []
    lease.on_lost(lambda: (lost_at.append(clock.monotonic()), notified.set()))
    proxy.stall()
    stalled_at = clock.monotonic()
    with b.begin("vm", Job.MODIFY, wait=WAIT_TIMEOUT) as other:
        granted = clock.monotonic()
        assert lease.lost
        assert notified.wait(WAIT_TIMEOUT)
        assert lost_at[0] < granted
        assert granted - stalled_at < TTL + 1
        assert other.token > lease.token
        with pytest.raises(LeaseLost, match=r"'vm'.*modify.*token"):
            lease.end()
        proxy.flow()
        other.check()
    until(lambda: keep(a.try_begin("vm", Job.MODIFY)))  # with a new session


@pytest.mark.usefixtures("short_retries")
def test_end_during_an_outage_is_completed_in_the_background(make_client, proxy, redis_server):
    a, b = make_client(proxy.port, "a", ttl=6.0), make_client(redis_server.port, "b")
    lease = a.begin("vm", Job.MODIFY)
    proxy.refuse()
    with pytest.raises(OutcomeUnknown, match=r"'vm'.*ends it in the background"):
        lease.end()
    assert b.try_begin("vm", Job.MODIFY) is None
    proxy.accept()
    started = clock.monotonic()
    b.begin("vm", Job.MODIFY, wait=WAIT_TIMEOUT).end()
    assert clock.monotonic() - started < 5
    assert not keep(a.begin("vm", Job.MODIFY)).lost  # the session has survived


def test_jobs_survive_a_restart_with_persistence(make_client, redis_server, pool):
    a, b = (
        make_client(redis_server.port, "a", ttl=5.0),
        make_client(redis_server.port, "b", ttl=5.0),
    )
    lease = a.begin("vm", Job.MODIFY)
    call = pool.submit(b.begin, "vm", Job.MODIFY)
    until(lambda: len(a.status("vm").waiters) == 1)
    redis_server.kill()
    redis_server.start()
    lease.end()
    with call.result(WAIT_TIMEOUT) as next_lease:
        assert next_lease.token > lease.token
    until(lambda: a.list() == [])


def test_data_loss_ends_the_lease_and_tokens_still_increase(
    make_client, redis_server, fresh_namespace
):
    a, b = make_client(redis_server.port, "a"), make_client(redis_server.port, "b")
    lease = a.begin("vm", Job.MODIFY)
    with redis.Redis.from_url(redis_server.url) as server:
        for key in server.scan_iter(f"distjob:{{{fresh_namespace}}}*"):
            server.delete(key)
    with b.begin("vm", Job.MODIFY, wait=WAIT_TIMEOUT) as other:
        assert other.token > lease.token
        until(lambda: lease.lost)


def test_begin_waits_for_a_paused_server(make_client, redis_server):
    a = make_client(redis_server.port, ttl=10.0)
    redis_server.pause()
    timer = threading.Timer(1.0, redis_server.resume)
    timer.start()
    try:
        with a.begin("vm", Job.MODIFY, wait=WAIT_TIMEOUT) as lease:
            assert [holder.token for holder in a.status("vm").holders] == [lease.token]
    finally:
        timer.join()
    assert a.list() == []


# Prints its token. After a line on stdin, prints whether its lease is lost and the guard's error.
HOLDER_SCRIPT = """
import sys
from distjob import connect
from distjob.fencing import Guard
client = connect({"disposable": True, "namespace": sys.argv[2],
                  "redis": {"url": sys.argv[1], "timeout": 1.0},
                  "session": {"ttl": float(sys.argv[4])}})
guard = Guard(sys.argv[3])
lease = client.begin("vm", "modify")
guard.admit("vm", lease.fence)
print(lease.token, flush=True)
sys.stdin.readline()
print(lease.lost, flush=True)
try:
    guard.admit("vm", lease.fence)
except Exception as error:
    print(type(error).__name__, flush=True)
"""


@pytest.fixture
def holder(redis_server, fresh_namespace, tmp_path):
    """A process that holds the VM's job, and has shown its fence (proof of grant) to a guard."""
    guard = str(tmp_path / "guard.db")
    with started(
        [
            sys.executable,
            "-c",
            HOLDER_SCRIPT,
            redis_server.url,
            fresh_namespace,
            guard,
            str(HOLDER_TTL),
        ],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        yield process


def test_job_of_a_killed_holder_is_granted_within_ttl_plus_a_second(
    make_client, redis_server, holder
):
    a = make_client(redis_server.port)
    token = int(holder.stdout.readline())
    os.kill(holder.pid, signal.SIGKILL)
    killed = clock.monotonic()
    with a.begin("vm", Job.MODIFY, wait=WAIT_TIMEOUT) as lease:
        assert clock.monotonic() - killed < HOLDER_TTL + 1
        assert lease.token > token
    assert a.list() == []


def test_suspended_holder_is_stale_when_it_resumes(make_client, redis_server, holder, tmp_path):
    a = make_client(redis_server.port)
    token = int(holder.stdout.readline())
    # A guard refuses a fence once it has admitted the fence of a later grant.
    os.kill(holder.pid, signal.SIGSTOP)
    with (
        a.begin("vm", Job.MODIFY, wait=WAIT_TIMEOUT) as lease,
        Guard(tmp_path / "guard.db") as guard,
    ):
        guard.admit("vm", lease.fence)
        os.kill(holder.pid, signal.SIGCONT)
        holder.stdin.write("\n")
        holder.stdin.flush()
        assert holder.stdout.readline() == "True\n"  # detected without a request to the store
        assert holder.stdout.readline() == StaleToken.__name__ + "\n"
        with pytest.raises(StaleToken, match=f"{token}.*{lease.token}|{lease.token}.*{token}"):
            # A fence with the suspended holder's old token.
            guard.admit("vm", Fence((Slot.SYNC,), token, token, token))


def test_ctrl_c_withdraws_the_waiter(make_client, redis_server, fresh_namespace):
    a = make_client(redis_server.port)
    with a.begin("vm", Job.MODIFY):
        code = (
            "import sys\nfrom distjob import connect\n"
            "client = connect({'disposable': True, 'namespace': sys.argv[2],"
            " 'session': {'ttl': 60}, 'redis': {'url': sys.argv[1]}})\n"
            "try:\n    client.begin('vm', 'modify')\n"
            "except KeyboardInterrupt:\n    print(client.status('vm').waiters, flush=True)\n"
        )
        with started(
            [sys.executable, "-c", code, redis_server.url, fresh_namespace],
            stdout=subprocess.PIPE,
            text=True,
        ) as waiter:
            until(lambda: len(a.status("vm").waiters) == 1)
            waiter.send_signal(signal.SIGINT)
            assert waiter.communicate(timeout=WAIT_TIMEOUT)[0] == "()\n"
        assert a.status("vm").waiters == ()


def test_no_keys_remain_after_timeouts_and_close(make_client, redis_server, keys, pool):
    a, b = make_client(redis_server.port, "a"), make_client(redis_server.port, "b", wait=0.1)
    with a.begin("vm", Job.MODIFY):
        for _ in range(5):
            with pytest.raises(JobTimeout):
                b.begin("vm", Job.QUERY)
            assert b.try_begin("vm", Job.QUERY) is None
        pool.submit(b.begin, "vm", Job.MODIFY, wait=WAIT_TIMEOUT)
        until(lambda: len(a.status("vm").waiters) == 1)
        b.close()
    keep(a.begin("held", Job.MODIFY))
    a.close()
    assert keys() == []
