"""Many who play or wait for one VM, and many VMs held by one: what is asked, what is left."""

from __future__ import annotations

import threading
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor

import pytest
import redis

from distjob import Job, JobTimeout, clock
from distjob.bench.locks.registry import DISTJOB
from distjob.bench.measures.play import Workload, run_contention
from distjob.config import load, open_backend
from distjob.protocol import wait as waiting
from support.fixtures.stores import settings_of
from support.wait import until

CROWD, TEAM = 60, 4


@pytest.fixture
def calls(redis_server):
    """How often the server was asked what, since the last look."""
    with redis.Redis.from_url(redis_server.url) as server:
        before = {}

        def look():
            now = {k[8:]: v["calls"] for k, v in server.info("commandstats").items()}
            rise = {name: count - before.get(name, 0) for name, count in now.items()}
            before.update(now)
            return rise

        look()
        yield look


@pytest.fixture
def team(clients):
    return [clients(f"ctl-{number}", wait=60, ttl=30) for number in range(TEAM)]


@pytest.fixture
def crowd():
    with ThreadPoolExecutor(CROWD) as pool:
        yield pool


def gather(crowd, team, lead, **wait):
    """A crowd that waits; each one ends its job as soon as it has it.

    Returns when all are in line, or the first has given up already.
    """
    order = []

    def work(client):
        with client.begin("vm", Job.MODIFY, **wait) as lease:
            order.append(lease.token)

    futures = [crowd.submit(work, team[number % TEAM]) for number in range(CROWD)]
    deadline, pause = clock.monotonic() + 60, threading.Event()
    while len(lead.status("vm").waiters) < CROWD and not any(map(Future.done, futures)):
        assert clock.monotonic() < deadline
        pause.wait(0.05)
    return futures, order


@pytest.mark.parametrize("open_store", ["redis"], indirect=True)
def test_an_end_wakes_only_those_it_concerns(clients, team, crowd, calls, monkeypatch):
    probe, probed = waiting._probe_watched, set()

    def recording_probe(state, waiter, watch):
        result = yield from probe(state, waiter, watch)
        probed.add(waiter.ticket_id)
        return result

    monkeypatch.setattr(waiting, "_probe_watched", recording_probe)
    lead = clients("lead", ttl=30)
    lease = lead.begin("vm", Job.MODIFY)
    futures, order = gather(crowd, team, lead)
    # New waiters delay their first probe. It is a cost of joining, so it must not be counted.
    until(lambda: len(probed) == CROWD)
    calls()
    lease.end()
    for future in futures:
        future.result(60)
    asked = calls()
    assert order == sorted(set(order))
    assert len(order) == CROWD
    # Each end wakes the one it lets in, and at most the next, if that watches others now.
    assert CROWD / 2 < asked["publish"] <= 2 * CROWD + TEAM
    # One commit to end each job, in which the script gets four keys, and those of whom it wakes;
    # a few looks besides.
    assert asked["evalsha"] <= CROWD * 1.5
    assert asked["get"] - 4 * asked["evalsha"] - asked["publish"] <= CROWD / 4
    assert lead.list() == []


@pytest.mark.parametrize(
    "open_store", ["memory", "sqlite", "redis", "etcd", "zookeeper"], indirect=True
)
def test_a_crowd_that_gives_up_leaves_nothing(clients, team, crowd):
    lead = clients("lead", ttl=30)
    with lead.begin("vm", Job.MODIFY):
        for wait in (4, 16, 64):  # on a busy machine it takes time to get in line
            futures, order = gather(crowd, team, lead, wait=wait)
            all_in_line = not any(map(Future.done, futures))
            for future in futures:
                with pytest.raises(JobTimeout):
                    future.result(wait + 60)
            assert lead.status("vm").waiters == ()
            assert order == []
            if all_in_line:
                break
        assert all_in_line
    assert lead.list() == []
    assert not any(client._state.waiting.by_vm or client._state.cache.snapshots for client in team)


@pytest.mark.parametrize("kind", ["sqlite", "redis", "etcd", "zookeeper"])
@pytest.mark.second_tier
def test_none_of_ten_processes_starves(kind, request, tmp_path, fresh_namespace):
    """When the first of them has had all its turns, each other has had half of its own."""
    settings = load(settings_of(kind, request, tmp_path, fresh_namespace))
    turns = run_contention(
        DISTJOB, settings, "vm", 10, Workload(hold=0.005, seconds=100.0, max_grants=30)
    )
    assert Counter(turn.contender for turn in turns) == dict.fromkeys(range(10), 30)
    had = Counter()
    for turn in turns:
        had[turn.contender] += 1
        if had[turn.contender] == 30:
            break
    assert min(had[player] for player in range(10)) >= 15, had
    store = open_backend(settings)
    assert list(store.scan()) == []
    store.close()


@pytest.mark.parametrize("open_store", ["redis"], indirect=True)
def test_a_thousand_held_jobs_cost_what_one_costs(clients, calls):
    client = clients("ctl", ttl=1.5)
    threads = threading.active_count()
    leases = [client.begin(f"vm-{number}", Job.MODIFY) for number in range(1000)]
    calls()
    threading.Event().wait(1.5)
    asked = calls()
    # A renewal is one PEXPIRE, and one script that reads the epoch and writes it once per TTL.
    renewal = ("pexpire", "evalsha", "get", "set")
    assert all(asked.get(name, 0) <= 5 for name in renewal)
    assert not any(asked[name] for name in asked.keys() - {*renewal, "info", "ping", "time"})
    assert threading.active_count() == threads
    assert not any(lease.lost for lease in leases)
    client.close()
    calls()
