"""Test resources on every store, with the blocking and asyncio APIs.

A resource has a limit, and each holder has a permit in it. A request is shared (one permit) or
exclusive (all of it).
"""

from __future__ import annotations

import threading

import pytest

from distjob import BadRequest, JobEvicted, JobTimeout, LeaseLost, RecordError
from distjob._util.keys import RESOURCES
from distjob.hooks import Begun, Ended, Evicted, JobEvent, Lost, TimedOut, Waiting
from distjob.limits.kind import RESOURCE
from distjob.limits.rules import Terms, encode_terms
from distjob.rules.codec import encode
from distjob.rules.record import JobRecord
from distjob.rules.ticket import Owner, Ticket
from support.leases import keep
from support.wait import until

LONG = 600.0
"""Seconds: a TTL or timeout that no test reaches. A waiter polls only after half of the TTL."""
RESULT_TIMEOUT = 60.0
KEY = RESOURCES.key_of("pool")


@pytest.fixture
def connect(pool, clients):
    """``pool`` comes first, so that closing the clients ends its waits after a failure."""
    return lambda name, **settings: clients(name, ttl=LONG, wait=LONG, **settings)


@pytest.fixture
def store(open_store):
    store = open_store()
    yield store
    store.close()


@pytest.fixture
def queue(pool):
    """Provide a function that requests "pool" in a thread, and returns when the request waits."""

    def queue(client, **arguments):
        before = len(client.resource("pool").waiters)
        future = pool.submit(client.acquire, "pool", **arguments)
        until(lambda: len(client.resource("pool").waiters) > before)
        return future

    return queue


def add_foreign_request(store, ttl=LONG, **terms):
    """Request "pool" for a new session that has no client, and return that session."""
    session, stored = store.open_session(ttl, "foreign"), store.read(KEY)
    ticket = Ticket(
        id=f"{session}.1",
        session=session,
        owner=Owner("foreign", "host", 1),
        api="x",
        asked=0.0,
        more=encode_terms(Terms(**terms), {}),
    )
    old = RESOURCE.decode("pool", stored.version, stored.value)
    _, new = old.request(ticket, wall=0.0, wait=True)
    store.commit(KEY, stored.version, RESOURCE.encode(new), session, ())
    return session


def controllers(permits):
    return [permit.controller for permit in permits]


def test_a_full_resource_admits_the_next_waiter_at_a_release(connect, queue, store):
    a, b, c = connect("a"), connect("b"), connect("c")
    first = a.acquire("pool", limit=2, api="create")
    with b.acquire("pool", limit=2, labels={"disk": "vda"}) as second:
        waiting = queue(c, limit=2)
        status = a.resource("pool")
        assert (status.name, status.limit, status.exclusive) == ("pool", 2, False)
        assert [(p.controller, p.api, p.token, p.labels) for p in status.holders] == [
            ("a", "create", first.token, {}),
            ("b", "acquire", second.token, {"disk": "vda"}),
        ]
        assert [(p.controller, p.job, p.limit) for p in status.waiters] == [("c", "shared", 2)]
        first.end()
        with waiting.result(RESULT_TIMEOUT) as third:
            assert first.token < second.token < third.token
            assert (third.name, third.shared, third.limit) == ("pool", True, 2)
    assert a.resources() == []
    assert store.read(KEY).value is None


def test_readers_behind_a_writer_wait_and_then_all_get_their_own_tokens(connect, queue):
    a, b, c = connect("a"), connect("b"), connect("c")
    with a.acquire("pool", shared=True) as early:
        writing = queue(b)
        reading = [queue(client, shared=True) for client in (c, a, c, c, b)]
    with writing.result(RESULT_TIMEOUT) as writer:
        status = a.resource("pool")
        assert (status.exclusive, len(status.holders), len(status.waiters)) == (True, 1, 5)
        assert writer.fence.token == writer.token
    readers = [future.result(RESULT_TIMEOUT) for future in reading]
    tokens = [lease.token for lease in (early, writer, *readers)]
    assert tokens == sorted(set(tokens))
    with pytest.raises(BadRequest, match="a shared lease has no fence"):
        _ = readers[0].fence
    for reader in readers:
        reader.end()


def test_the_smallest_limit_of_the_holders_and_the_requester_applies(connect):
    old, new = connect("old", limits={"po*": 3, "*": 4}), connect("new", limits={"pool": 2})
    with old.acquire("pool", shared=True), new.acquire("pool", limit=9) as strict:
        assert strict.limit == old.resource("pool").limit == 2
        with pytest.raises(JobTimeout, match="2 of 2 permits are taken"):
            old.acquire("pool", shared=True, wait=0)
        strict.end()
        with old.acquire("pool", shared=True):
            with pytest.raises(JobTimeout, match="2 of 2 permits are taken"):
                new.acquire("pool", shared=True, wait=0)
            old.acquire("pool", shared=True, wait=0).end()


def test_a_timeout_names_the_holders_and_leaves_no_waiter(connect):
    a, b = connect("a"), connect("b")
    with a.acquire("pool", shared=True, api="clone") as held:
        text = rf"^resource 'pool': the exclusive .* held by a \(.* api clone, token {held.token}$"
        with pytest.raises(JobTimeout, match=text) as caught:
            b.acquire("pool", wait=0)
        error = caught.value
        assert (error.vm, error.resource, error.job) == ("pool", True, "exclusive")
        assert [holder.token for holder in error.blockers] == [held.token]
        assert a.resource("pool").waiters == ()


@pytest.mark.parametrize("name", ["pool", "é:./" * 51], ids=["short", "255 bytes"])
def test_a_resource_and_a_vm_with_the_same_name_are_independent(connect, name):
    a, b = connect("a"), connect("b", max_queued=1)
    with a.begin(name, "modify"), b.acquire(name, limit=2), b.acquire(name, limit=2) as lease:
        assert lease.name == name
        assert [(vm.vm, controllers(vm.holders)) for vm in a.list()] == [(name, ["a"])]
        assert [(one.name, controllers(one.holders)) for one in a.resources()] == [
            (name, ["b", "b"])
        ]
        assert a.sweep() == a.orphans() == a.placements() == []


@pytest.mark.second_tier
def test_the_first_waiter_notices_the_death_of_a_holder_in_the_middle(connect, store, pool):
    a = connect("a")
    first, _, last = (add_foreign_request(store, ttl, shared=True) for ttl in (LONG, 2.0, LONG))
    with pool.submit(a.acquire, "pool", limit=3).result(RESULT_TIMEOUT):
        assert [permit.session for permit in a.resource("pool").holders[:-1]] == [first, last]


def test_closing_a_client_passes_its_permits_on(connect, queue):
    a, b = connect("a"), connect("b")
    leases = [keep(a.acquire("pool", limit=2)) for _ in range(2)]
    waiting = queue(b)
    a.close()
    waiting.result(RESULT_TIMEOUT).end()
    assert all(lease.lost for lease in leases)


def test_a_sweep_removes_only_the_permits_and_requests_of_ended_sessions(connect, store):
    events = []
    a = connect("a", hooks=[events.append])
    with a.acquire("pool", shared=True):
        for session in [add_foreign_request(store, shared=shared) for shared in (True, False)]:
            store.close_session(session)
        status = a.resource("pool")
        assert [permit.alive for permit in (*status.holders, *status.waiters)] == [
            True,
            False,
            False,
        ]
        assert a.sweep() == []
        status = a.resource("pool")
        assert controllers((*status.holders, *status.waiters)) == ["a"]
    removed = [(e.vm, e.resource, e.job) for e in events if isinstance(e, Evicted)]
    assert removed == [("pool", True, "shared"), ("pool", True, "exclusive")]


@pytest.mark.second_tier
def test_eviction_notifies_the_holder_and_the_waiter(connect, queue):
    a, b, operator = connect("a"), connect("b"), connect("operator")
    lost = threading.Event()
    with a.acquire("pool", shared=True) as kept:
        evicted = keep(a.acquire("pool", shared=True))
        evicted.on_lost(lost.set)
        ticket = operator.resource("pool").holders[1].ticket
        [removed] = operator.evict_resource("pool", [ticket])
        assert (removed.token, removed.shared) == (evicted.token, True)
        assert lost.wait(RESULT_TIMEOUT)
        with pytest.raises(LeaseLost, match=r"^resource 'pool': .* removed by force") as caught:
            evicted.check()
        assert (caught.value.vm, caught.value.resource) == ("pool", True)
        waiting = queue(b)
        ticket = operator.resource("pool").waiters[0].ticket
        operator.evict_resource("pool", [ticket], reason="not now")
        with pytest.raises(JobEvicted, match=r"^resource 'pool': .* by operator .*: not now"):
            waiting.result(RESULT_TIMEOUT)
        kept.check(ask=True)
    until(lambda: operator.resource("pool").idle)


def test_events_have_the_name_of_the_resource(connect):
    events = []
    a = connect("a", hooks=[events.append])
    with a.acquire("pool"), pytest.raises(JobTimeout, match="this same client"):
        a.acquire("pool", shared=True, wait=0)
    keep(a.acquire("pool", limit=1))
    a.close()
    events = [event for event in events if isinstance(event, JobEvent)]
    assert [type(event) for event in events] == [Begun, Waiting, TimedOut, Ended, Begun, Lost]
    assert {(event.vm, event.resource) for event in events} == {("pool", True)}


@pytest.mark.second_tier
def test_an_unreadable_resource_admits_no_request(connect, store):
    a = connect("a")
    session = store.open_session(LONG, "foreign")
    ticket = Ticket(id="t", session=session, owner=Owner("x", "h", 1), api="x", asked=0.0)
    store.commit(KEY, 0, encode(JobRecord(queue=(ticket,))), session, ())
    for call in (a.acquire, a.resource):
        with pytest.raises(RecordError, match=r"^resource 'pool': the store holds a broken record"):
            call("pool")
    assert [(one.name, bool(one.unreadable)) for one in a.resources()] == [("pool", True)]
    assert a.list() == a.sweep() == []


def test_concurrent_holders_reach_the_limit_and_never_exceed_it(connect, pool):
    """Each shared holder stays until the limit is reached, so that an overlap is certain."""
    limit, rounds = 3, 4
    clients = [connect(name) for name in "abc"]
    full = threading.Barrier(limit, timeout=RESULT_TIMEOUT)
    inside, counts, tokens = set(), [], []

    def use(client):
        with client.acquire("pool", limit=limit) as lease:
            inside.add(lease.token)
            tokens.append(lease.token)
            counts.append(len(inside))
            full.wait()
            inside.remove(lease.token)

    for future in [pool.submit(use, client) for client in clients * rounds]:
        future.result(RESULT_TIMEOUT)
    assert max(counts) == limit
    assert len(set(tokens)) == limit * rounds
