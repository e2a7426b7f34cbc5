"""Tests of a VM's queue under contention, on every store.

A ticket is a request's entry in the record. Under contention, a waiter joins or leaves the queue by
appending a log entry to the record instead of rewriting it.
"""

from __future__ import annotations

import math
import threading

import pytest

from distjob import Client, Job, JobCancelled, QueueFull
from distjob.protocol.commit import CommitBuilder
from distjob.protocol.wait import probe
from distjob.rules.codec import decode, encode
from distjob.rules.record import JobRecord
from distjob.rules.tail import log_entry_for
from distjob.rules.ticket import Owner, Ticket
from distjob.store import ABSENT, Versioned
from support.state import KEY
from support.wait import until

# Seconds: a TTL or timeout that no test reaches.
LONG = 60.0
# Seconds: the TTL of a session that nothing renews. It is longer than the time limit of a test.
UNRENEWED_TTL = 600.0


def on_stores(*kinds):
    names = [f"{kind}{api}" for kind in kinds for api in ("", "+asyncio")]
    return pytest.mark.parametrize("open_store", names, indirect=True)


@pytest.fixture
def store(open_store):
    store = open_store()
    yield store
    store.close()


@pytest.fixture
def leaver(open_store):
    """A client with the blocking API, whose wait an event can cancel."""
    with Client(open_store(), ttl=15.0) as client:
        yield client


def ticket(session, number, job=Job.MODIFY, api="x"):
    owner = Owner("other", "host", 1)
    return Ticket(
        id=f"{session}.{number}", session=session, owner=owner, api=api, asked=0.0, job=job
    )


def queued(client):
    return len(client.status("vm").waiters)


@on_stores("memory", "sqlite", "redis", "etcd", "zookeeper")
def test_the_next_waiter_watches_the_holder_after_a_leave_by_append(
    store, leaver, clients, pool, monkeypatch
):
    # Make the clients append log entries, as they do after repeated commit conflicts.
    monkeypatch.setattr(CommitBuilder, "is_contended", lambda *_: True)
    waiter = clients("waiter", ttl=15.0)
    holder = store.open_session(LONG, "holder")
    held = JobRecord().request(ticket(holder, 1), wall=0.0)[1]
    store.commit("vm", ABSENT, encode(held), holder, ())
    cancel = threading.Event()
    leaving = pool.submit(leaver.begin, "vm", "modify", wait=LONG, cancel=cancel)
    until(lambda: queued(leaver) == 1)
    waiting = pool.submit(waiter.begin, "vm", "modify", wait=LONG)
    # Wait until the second waiter is in the queue and is receiving its client's events.
    until(
        lambda: (
            KEY in waiter._state.cache.snapshots
            and waiter._state.waiting.receiver in waiters_of(waiter)
        )
    )
    [state] = waiters_of(waiter)
    state.poll_at = math.inf  # the waiter must not find out by polling
    probed = set()

    def recording_probe(client_state, sessions, *, watch=False):
        if watch and client_state.owner.controller == "waiter":
            probed.update(sessions)
        return probe(client_state, sessions, watch=watch)

    monkeypatch.setattr("distjob.protocol.wait.probe", recording_probe)
    cancel.set()
    with pytest.raises(JobCancelled):
        leaving.result(LONG)
    # A probe asks the store how long a session has left.
    until(lambda: holder in probed)
    leaver.evict("vm", [f"{holder}.1"])
    waiting.result(LONG).end()


def waiters_of(client):
    return list(client._state.waiting.by_key.get(KEY, {}).values())


def stored(store):
    """Read and decode the VM's record."""
    current = store.read("vm")
    return decode("vm", current.version, current.value)


def overfill(store, session, size=5_000):
    """Append tickets of ``session`` until the record is larger than the store's limit."""
    # Each ticket is much larger than a real one, so that few appends are needed.
    for number in range(store.guarantees.largest_value // size + 3):
        waiter_ticket = ticket(session, number, api=str(number).ljust(size, "x"))
        entry = log_entry_for(JobRecord(), JobRecord(queue=(waiter_ticket,)), session)
        assert isinstance(store.append("vm", entry, session), Versioned)
    assert len(encode(stored(store))) > store.guarantees.largest_value


@pytest.mark.second_tier
@on_stores("etcd", "zookeeper")
def test_end_succeeds_after_appends_have_passed_the_size_limit(store, clients):
    lease = clients("holder", ttl=15.0).begin("vm", "modify")
    session = store.open_session(UNRENEWED_TTL, "crowd")
    overfill(store, session)
    before = stored(store).queue
    lease.end()
    after = stored(store)
    assert after.sync.ticket == before[0]
    assert after.queue == before[1 : len(after.queue) + 1]
    # The end drops the newest waiters so that the record fits, but must not empty the queue.
    assert len(after.queue) > len(before) / 3


@pytest.mark.second_tier
@on_stores("etcd", "zookeeper")
def test_a_full_record_refuses_new_waiters_but_not_destroy(store, clients, pool):
    holder, other = clients("holder", ttl=15.0), clients("other", ttl=15.0)
    lease = holder.begin("vm", "modify")
    session = store.open_session(UNRENEWED_TTL, "crowd")
    overfill(store, session)
    with pytest.raises(QueueFull, match=r"no larger record \(at most \d+ bytes\)"):
        other.begin("vm", "modify", wait=LONG)
    destroy = pool.submit(other.begin, "vm", "destroy", wait=LONG)
    until(lambda: stored(store).queue[-1].job is Job.DESTROY or destroy.done())
    store.close_session(session)
    lease.end()
    destroy.result(LONG).end()
    assert other.list() == []


@on_stores("etcd", "zookeeper")
@pytest.mark.third_tier
def test_expired_sessions_do_not_keep_a_record_full(store, clients, pool):
    holder, other = clients("holder", ttl=15.0), clients("other", ttl=15.0)
    with holder.begin("vm", "modify"):
        session = store.open_session(UNRENEWED_TTL, "crowd")
        overfill(store, session)
        store.close_session(session)
        waiting = pool.submit(other.begin, "vm", "modify", wait=LONG)
        until(lambda: len(stored(store).queue) == 1 or waiting.done())
    waiting.result(LONG).end()


@on_stores("zookeeper")
def test_end_succeeds_when_one_request_cannot_delete_all_appended_entries(store, clients):
    lease = clients("holder", ttl=15.0).begin("vm", "modify")
    session = store.open_session(UNRENEWED_TTL, "crowd")
    # 40 entries of 50 kB are about twice ZooKeeper's default limit for one request.
    for number in range(40):
        waiter_ticket = ticket(session, number, api="x" * 50_000)
        entry = log_entry_for(JobRecord(), JobRecord(queue=(waiter_ticket,)), session)
        assert isinstance(store.append("vm", entry, session), Versioned)
    before = stored(store).queue
    lease.end()
    after = stored(store)
    assert (after.sync.ticket, *after.queue) == before[: len(after.queue) + 1]
    assert after.queue
