"""Count the requests of begin, end and hand-over with the servers' own counters."""

from __future__ import annotations

import re
import urllib.request
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing
from typing import Any

import pytest
from kazoo.client import KazooClient

from distjob import Client, Job
from distjob.config import Settings, load, open_backend
from distjob.rules.codec import decode, encode
from distjob.rules.ticket import Owner, Ticket
from distjob.store import Committed
from support.backends.request_counts import counter
from support.fixtures.stores import REAL, settings_of

RequestCounter = Callable[[], Mapping[str, int]]
NETWORK_STORES = [kind for kind in REAL if kind != "sqlite"]
_SCRIPT_COMMANDS = {"evalsha": 1, "get": 3, "time": 1}
"""The Redis commands of one commit. Redis also counts the commands that a script calls.

A grant also reads the epoch, the key that reveals a failover.
"""
EXPECTED_REQUESTS = {
    "redis": ({**_SCRIPT_COMMANDS, "get": 4, "set": 2}, {**_SCRIPT_COMMANDS, "set": 1, "del": 1}),
    "etcd": ({"Txn": 1}, {"Txn": 1}),
    "zookeeper": ({"packets_received": 1}, {"packets_received": 1}),
}
"""The requests of a begin and of an end, by backend. Each takes one round trip."""
BACKGROUND_REQUESTS = {"pexpire", "ping", "LeaseKeepAlive"}
"""The requests of the background thread, which are not counted."""


@pytest.fixture(params=NETWORK_STORES)
def settings(request, tmp_path, fresh_namespace) -> Settings:
    return load(settings_of(request.param, request, tmp_path, fresh_namespace))


@pytest.fixture
def count_requests(settings: Settings, request) -> Iterator[RequestCounter]:
    """An ensemble can stall without its pings, so they are suspended only at the first count."""
    read_counts = counter(settings)
    pinged = request.node.callspec.params["settings"] == "zookeeper-cluster"
    with ExitStack() as stack:

        def count() -> Mapping[str, int]:
            nonlocal pinged
            if pinged:
                stack.enter_context(request.getfixturevalue("zookeeper_cluster").without_pings())
                pinged = False
            return read_counts()

        yield count


def measure(count_requests: RequestCounter, call: Callable[[], Any]) -> tuple[Any, dict[str, int]]:
    """Return the result of ``call`` and the number of requests that it sent, by name."""
    before = count_requests()
    result = call()
    after = count_requests()
    increase = {name: count - before.get(name, 0) for name, count in after.items()}
    return result, {
        name: count for name, count in increase.items() if count and name not in BACKGROUND_REQUESTS
    }


def test_begin_and_end_are_one_round_trip_each(
    settings: Settings, count_requests: RequestCounter
) -> None:
    """One of several attempts must match, because background requests may be counted too."""
    begins, ends = [], []
    with Client(open_backend(settings)) as jobs:
        jobs.begin("vm", Job.MODIFY).end()
        for _ in range(6):
            lease, counts = measure(count_requests, lambda: jobs.begin("vm", Job.MODIFY))
            begins.append(counts)
            ends.append(measure(count_requests, lease.end)[1])
    begin, end = EXPECTED_REQUESTS[settings.backend]
    assert begin in begins, begins
    assert end in ends, ends


@pytest.mark.parametrize("limit", [None, 2])
def test_acquire_and_release_are_one_round_trip_each(
    settings: Settings, count_requests: RequestCounter, limit: int | None
) -> None:
    acquires, releases = [], []
    with Client(open_backend(settings)) as jobs:
        jobs.acquire("pool").end()
        for _ in range(6):
            lease, counts = measure(count_requests, lambda: jobs.acquire("pool", limit=limit))
            acquires.append(counts)
            releases.append(measure(count_requests, lease.end)[1])
    begin, end = EXPECTED_REQUESTS[settings.backend]
    assert begin in acquires, acquires
    assert end in releases, releases


def test_begin_on_a_new_vm_is_one_round_trip(
    settings: Settings, count_requests: RequestCounter
) -> None:
    with Client(open_backend(settings)) as jobs:
        jobs.begin("known", Job.MODIFY).end()
        begins = []
        for number in range(6):
            lease, counts = measure(
                count_requests, lambda n=number: jobs.begin(f"vm-{n}", Job.MODIFY)
            )
            begins.append(counts)
            lease.end()
    assert EXPECTED_REQUESTS[settings.backend][0] in begins, begins


def count_wakeups(settings: Settings, count_requests: RequestCounter) -> int:
    """Return the number of wake-ups so far. On etcd, this counts all puts, including records."""
    if settings.backend == "redis":
        counts = count_requests()
        return counts.get("publish", 0) + counts.get("spublish", 0)
    if settings.backend == "etcd":
        member = settings.section.endpoints[0]
        # A follower counts only the puts that it has applied. A linearizable read waits for them.
        urllib.request.urlopen(f"http://{member}/v3/kv/range", b'{"key": "eA=="}').close()
        with urllib.request.urlopen(f"http://{member}/metrics") as page:
            metrics = page.read().decode()
        match = re.search(r"^etcd_(?:debugging_)?mvcc_put_total (\S+)$", metrics, re.MULTILINE)
        return int(float(match[1]))
    client = KazooClient(hosts=settings.section.hosts)
    client.start()
    client.sync("/")
    folder = f"/distjob/{settings.namespace}/wake"
    stats = [client.exists(f"{folder}/{name}") for name in client.get_children(folder)]
    client.stop()
    client.close()
    return sum(stat.version for stat in stats if stat)


@pytest.mark.parametrize("waiters", [2, 200])
@pytest.mark.third_tier
def test_hand_over_wakes_at_most_two_waiters(
    settings: Settings, count_requests: RequestCounter, waiters: int
) -> None:
    """Only the new holder and the new head of the queue are woken."""
    with closing(open_backend(settings)) as store, ExitStack() as stack:
        sessions = []
        for _ in range(waiters):
            sessions.append(store.open_session(60.0, "waiter"))
            stack.callback(store.close_session, sessions[-1])
        with Client(open_backend(settings)) as jobs:
            lease = jobs.begin("vm", Job.MODIFY)
            snapshot: Any = store.read("vm")
            record, version = decode("vm", snapshot.version, snapshot.value), snapshot.version
            for session in sessions:
                ticket = Ticket(
                    id=f"{session}.1", session=session, owner=Owner("w", "host", 1), api="x",
                    asked=0.0, job=Job.MODIFY,
                )  # fmt: skip
                record = record.request(ticket, wall=0.0)[1]
                reply = store.commit("vm", version, encode(record), session, ())
                assert isinstance(reply, Committed)
                version = reply.version
            assert len(jobs.status("vm").waiters) == waiters
            before = count_wakeups(settings, count_requests)
            lease.end()
            sent = count_wakeups(settings, count_requests) - before
            if settings.backend == "etcd":
                sent -= 1  # the record's own put
            assert 1 <= sent <= 2
            assert [holder.session for holder in jobs.status("vm").holders] == sessions[:1]
