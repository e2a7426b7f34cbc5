"""Test fairness, request counts and cleanup with many waiters for a VM and with many held VMs."""

from __future__ import annotations

import threading
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
import redis

from distjob import Job, JobTimeout
from distjob._util import clock
from distjob.bench.locks.registry import DISTJOB
from distjob.bench.measures.contention import Workload, run_contention
from distjob.config import load, open_backend
from distjob.protocol import wait as waiting
from support.fixtures.stores import settings_of
from support.wait import until

WAITERS, CLIENTS = 60, 4


@pytest.fixture
def new_commands(redis_server):
    """Yield a function that counts the Redis commands, by name, since its previous call."""
    with redis.Redis.from_url(redis_server.url) as server:
        before = {}

        def since_last_call():
            now = {k[8:]: v["calls"] for k, v in server.info("commandstats").items()}
            increase = {name: count - before.get(name, 0) for name, count in now.items()}
            before.update(now)
            return increase

        since_last_call()
        yield since_last_call


@pytest.fixture
def waiter_clients(clients):
    return [clients(f"ctl-{number}", wait=60, ttl=30) for number in range(CLIENTS)]


@pytest.fixture
def waiter_pool():
    with ThreadPoolExecutor(WAITERS) as pool:
        yield pool


def start_waiters(waiter_pool, waiter_clients, holder, **wait):
    """Start `WAITERS` threads that each begin a job on one VM and end it at once.

    Return when all are queued or one has timed out. The result is the threads' futures and a list
    that collects the tokens in the order of the grants.
    """
    tokens = []

    def work(client):
        with client.begin("vm", Job.MODIFY, **wait) as lease:
            tokens.append(lease.token)

    futures = [
        waiter_pool.submit(work, waiter_clients[number % CLIENTS]) for number in range(WAITERS)
    ]
    deadline, pause = clock.monotonic() + 60, threading.Event()
    while len(holder.status("vm").waiters) < WAITERS and not any(map(Future.done, futures)):
        assert clock.monotonic() < deadline
        pause.wait(0.05)
    return futures, tokens


@pytest.mark.parametrize("open_store", ["redis"], indirect=True)
def test_end_wakes_at_most_two_waiters(
    clients, waiter_clients, waiter_pool, new_commands, monkeypatch
):
    probe, probed = waiting._probe_watched, set()

    def recording_probe(state, waiter, watch):
        result = yield from probe(state, waiter, watch)
        probed.add(waiter.ticket_id)
        return result

    monkeypatch.setattr(waiting, "_probe_watched", recording_probe)
    holder = clients("lead", ttl=30)
    lease = holder.begin("vm", Job.MODIFY)
    futures, tokens = start_waiters(waiter_pool, waiter_clients, holder)
    # New waiters delay their first probe (a check that their blockers' sessions are alive). Wait
    # for these probes, so that they are not counted as a cost of the ends.
    until(lambda: len(probed) == WAITERS)
    new_commands()
    lease.end()
    for future in futures:
        future.result(60)
    commands = new_commands()
    assert tokens == sorted(set(tokens))
    assert len(tokens) == WAITERS
    # Each end wakes the waiter that gets the job. It also wakes the next waiter if that one now has
    # to watch different sessions.
    assert WAITERS / 2 < commands["publish"] <= 2 * WAITERS + CLIENTS
    # Each end is one commit. Its script reads four keys, and one more for each session that it
    # wakes. The limits allow for a few additional reads.
    assert commands["evalsha"] <= WAITERS * 1.5
    assert commands["get"] - 4 * commands["evalsha"] - commands["publish"] <= WAITERS / 4
    assert holder.list() == []


@pytest.mark.parametrize(
    "open_store", ["memory", "sqlite", "redis", "etcd", "zookeeper"], indirect=True
)
def test_waiters_that_time_out_leave_nothing_behind(clients, waiter_clients, waiter_pool):
    holder = clients("lead", ttl=30)
    with holder.begin("vm", Job.MODIFY):
        for wait in (4, 16, 64):  # queueing takes longer on a busy machine
            futures, tokens = start_waiters(waiter_pool, waiter_clients, holder, wait=wait)
            all_queued = not any(map(Future.done, futures))
            for future in futures:
                with pytest.raises(JobTimeout):
                    future.result(wait + 60)
            assert holder.status("vm").waiters == ()
            assert tokens == []
            if all_queued:
                break
        assert all_queued
    assert holder.list() == []
    assert not any(
        client._state.waiting.by_key or client._state.cache.snapshots for client in waiter_clients
    )


@pytest.mark.parametrize("kind", ["sqlite", "redis", "etcd", "zookeeper"])
@pytest.mark.third_tier
def test_none_of_ten_processes_starves(kind, request, tmp_path, fresh_namespace):
    """When the first process has had all its grants, every other process has had at least half."""
    settings = load(settings_of(kind, request, tmp_path, fresh_namespace))
    grants = run_contention(
        DISTJOB, settings, "vm", 10, Workload(hold=0.005, seconds=100.0, max_grants=30)
    )
    assert Counter(grant.contender for grant in grants) == dict.fromkeys(range(10), 30)
    grant_counts = Counter()
    for grant in grants:
        grant_counts[grant.contender] += 1
        if grant_counts[grant.contender] == 30:
            break
    assert min(grant_counts[contender] for contender in range(10)) >= 15, grant_counts
    store = open_backend(settings)
    assert list(store.scan()) == []
    store.close()


@pytest.mark.parametrize("open_store", ["redis"], indirect=True)
def test_a_thousand_held_jobs_need_no_extra_requests_or_threads(clients, new_commands):
    client = clients("ctl", ttl=1.5)
    threads = threading.active_count()
    leases = [client.begin(f"vm-{number}", Job.MODIFY) for number in range(1000)]
    new_commands()
    threading.Event().wait(1.5)
    commands = new_commands()
    # A renewal is one PEXPIRE, and one script that reads the epoch (the key that reveals a
    # failover) and writes it once per TTL. A second GET reads the stage of the namespace.
    renewal = ("pexpire", "evalsha", "get", "set")
    assert all(commands.get(name, 0) <= (10 if name == "get" else 5) for name in renewal)
    assert not any(commands[name] for name in commands.keys() - {*renewal, "info", "ping", "time"})
    assert threading.active_count() == threads
    assert not any(lease.lost for lease in leases)
    client.close()
    new_commands()
