"""One client with very many holders or waiters on one name, step by step and in virtual time.

The work of one call is linear in the size of the record. What a call keeps while it waits or holds,
and the work of a waiter that only wakes up, do not depend on that size.
"""

import tracemalloc

import pytest
from msgspec.structs import replace

from distjob import Job, JobEvicted, JobTimeout, OutcomeUnknown, RecordError
from distjob.limits import announcements
from distjob.limits.arguments import permit_request
from distjob.limits.kind import RESOURCE, _decode_permit
from distjob.limits.rules import Terms, encode_terms
from distjob.protocol import lease
from distjob.protocol.begin_many import MAX_NESTED_DELAY
from distjob.protocol.effects import Commit, Read, Wait
from distjob.protocol.retry import GRACE
from distjob.protocol.update import read_record
from distjob.protocol.wait import dispatch
from distjob.rules.labels import encode_labels
from distjob.store import Ended
from support.growth import assert_linear, count_lines
from support.state import KEY
from support.stepping import ANNOUNCED, BACKUP, MODIFY, POOL, TTL, WAIT, Peer, Server

SHARED = permit_request("pool", {}, shared=True)
LABELLED = replace(MODIFY, more=encode_labels({"request": "r-1"}))
QUEUES = {"vm": (LABELLED, LABELLED), "pool": (permit_request("pool", {}), SHARED)}
"""By name, the request of a holder, and a request that it blocks."""


def hold_permits(peer, count):
    return [peer.acquire(shared=True) for _ in range(count)]


def fill_queue(peers, name, count):
    """Have the ``peers`` in turn add ``count`` waiters behind a holder. Return the calls."""
    blocking, blocked = QUEUES[name]
    peers[0].begin(blocking, name)
    return [
        peers[number % len(peers)].request(blocked, name, TTL / 4).until_waiting()
        for number in range(count)
    ]


@pytest.fixture
def new_peers():
    """Provide a function that returns two clients of a new store."""
    servers = []

    def create():
        servers.append(server := Server())
        peers = Peer(server, "a"), Peer(server, "b")
        for peer in peers:
            peer.state.outbox.has_hooks = False  # no driver takes the events away
        return peers

    yield create
    for server in servers:
        for call in server.calls:
            call.close()


# -- the work of one call --------------------------------------------------------------------------


@pytest.mark.parametrize("holder", ["the same client", "another client"])
def test_work_for_one_permit_is_linear_in_the_holders(new_peers, holder):
    def prepare(size):
        a, b = new_peers()
        hold_permits(a if holder == "the same client" else b, size)
        return lambda: a.end(a.acquire(shared=True))

    assert_linear(prepare, "distjob")


def test_permit_takes_few_lines_for_each_holder(new_peers):
    """The bound is about 10% above the count."""

    def lines(size):
        a, b = new_peers()
        hold_permits(b, size)
        a.end(a.acquire(shared=True))
        return count_lines(lambda: a.end(a.acquire(shared=True)), "distjob")

    assert (lines(200) - lines(100)) / 100 <= 37


@pytest.mark.parametrize("name", QUEUES)
def test_waiter_wakes_up_without_searching_the_queue(new_peers, name):
    def lines(size):
        a, _ = new_peers()
        *_, last = fill_queue([a], name, size)
        return count_lines(lambda: last.wake().until_waiting(), "distjob")

    assert lines(100) == lines(10)


@pytest.mark.parametrize("name", QUEUES)
def test_end_of_a_session_is_dispatched_in_linear_time(new_peers, name):
    def prepare(size):
        a, _ = new_peers()
        fill_queue([a], name, size)
        return lambda: dispatch(a.state, Ended("another"))

    assert_linear(prepare, "distjob")


# -- memory ----------------------------------------------------------------------------------------


def bytes_for_each(create, count):
    """Return the memory that the result of ``create(count)`` keeps, divided by ``count``."""
    _decode_permit.cache_clear()
    tracemalloc.start()
    try:
        kept = create(count)
        assert len(kept) == count
        return tracemalloc.get_traced_memory()[0] / count
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("name", QUEUES)
def test_waiters_share_one_version_of_their_queue(new_peers, name):
    """The two clients take turns, so each waiter is queued in a record that was just decoded."""

    def create(count):
        a, b = new_peers()
        calls = fill_queue([a, b], name, count)
        a.store.take(a.state.session.id), b.store.take(b.state.session.id)
        return calls

    assert bytes_for_each(create, 160) < 1.1 * bytes_for_each(create, 40)


def test_permit_does_not_keep_the_record_of_its_grant(new_peers):
    def create(count):
        peers = new_peers()
        return [peers[number % 2].acquire(shared=True) for number in range(count)]

    assert bytes_for_each(create, 200) < 1.1 * bytes_for_each(create, 50)


def test_ended_job_does_not_keep_the_queue_of_its_grant(new_peers):
    a, b = new_peers()
    first = a.begin()
    second, third = (b.request().until_waiting() for _ in range(2))
    a.end(first)
    job = second.finish()
    assert a.store.waiters() == ["b"]
    assert not job._fence.queue
    assert job.fence.token == job.token
    third.close()


def test_permit_keeps_no_other_permit(a):
    *_, last = hold_permits(a, 3)
    assert [permit.ticket.id for permit in last._fence.permits] == [last.ticket.id]


def test_versions_of_a_record_share_their_permits(a, store):
    hold_permits(a, 2)
    before = store.record(POOL)
    a.acquire(shared=True)
    assert store.record(POOL).permits[0] is before.permits[0]


@pytest.mark.parametrize(("name", "key"), [("vm", KEY), ("pool", POOL)])
def test_decoded_tickets_are_no_views_of_the_whole_record(a, store, name, key):
    fill_queue([a], name, 1)
    record = store.record(key)
    holders = [record.sync.ticket] if key is KEY else []  # a permit is a view of its own bytes
    for ticket in (*holders, *record.queue):
        assert ticket.more
        assert ticket.more.copy() is ticket.more  # only a view is copied


def test_sleeping_waiter_is_not_given_a_grant_that_was_evicted_since(a, b):
    blocker = b.begin()
    call = a.request().until_waiting()
    b.end(blocker)
    a.receive()
    b.request().until_waiting()
    b.evict()
    a.receive()
    call.wake().raises(JobTimeout)


def test_record_with_a_waiter_whose_limit_is_out_of_range_is_refused(a, store):
    fill_queue([a], "pool", 1)
    record = store.record(POOL)
    waiter = replace(record.queue[0], more=encode_terms(Terms(shared=True, limit=1001), {}))
    with pytest.raises(RecordError, match="a limit is out of range"):
        RESOURCE.decode("pool", 100, RESOURCE.encode(replace(record, queue=(waiter,))))


# -- calls that wait for other calls of their client -----------------------------------------------


def start_ends(peer, count):
    """Return the ends of ``count`` permits. The first one has the record's local lock."""
    first, *others = [peer.start(lease.end, permit) for permit in hold_permits(peer, count)]
    assert isinstance(first.effect, Commit)
    assert all(isinstance(end.effect, Wait) for end in others)
    return first, *others


def test_end_waits_for_as_long_as_the_store_answers_the_ends_ahead(a, store):
    deadlines = []
    a.state.set_deadline = deadlines.append
    a.state.time_left = lambda: TTL / 2
    *ahead, last = start_ends(a, 5)
    ahead.pop(0).finish()
    for end in ahead:  # each reply takes most of the time that an end has
        store.now += 0.4 * TTL
        a.renew()
        end.finish()
        if end is not ahead[-1]:
            assert isinstance(last.wake().effect, Wait), "it would conflict without the lock"
    deadlines.clear()
    assert isinstance(last.step().effect, Commit)
    assert deadlines == [pytest.approx(store.now + TTL / 2)]
    last.finish()
    assert store.holders(POOL) == []


def test_queued_end_does_not_outlast_its_session(a, store):
    first, hanging, last = start_ends(a, 3)
    store.now += 0.49 * TTL
    first.finish()
    hanging.before(Commit)
    a.disconnect()
    last.wake().raises(OutcomeUnknown)
    assert store.now == pytest.approx(a.state.session.deadline, abs=0.5)  # one backoff


def test_closing_client_does_not_wait_for_its_queued_ends(a, store):
    first, _, last = start_ends(a, 3)
    store.now += 0.2 * TTL
    first.finish()
    a.state.close()
    assert isinstance(last.step().effect, Commit)


def test_ends_and_new_requests_take_turns(a):
    permits = hold_permits(a, 2)
    calls = {f"request {number}": a.request(SHARED, "pool") for number in (1, 2, 3)}
    calls |= {f"end {n}": a.start(lease.end, permit) for n, permit in enumerate(permits, 1)}
    order = []
    while calls:
        [name] = [n for n, c in calls.items() if not isinstance(c.effect, Wait) or is_woken(c)]
        calls.pop(name).finish()
        order.append(name)
    assert order == ["request 1", "end 1", "request 2", "end 2", "request 3"]


def is_woken(call):
    return call.effect.signal.is_set()


def queue_behind_slow_requests(peer, wait):
    """Return two requests for free permits. The second one's time ran out behind the first."""
    answered, running = peer.request(SHARED, "pool"), peer.request(SHARED, "pool")
    late = peer.request(SHARED, "pool", wait)
    peer.store.now += max(wait, GRACE)
    answered.finish()
    running.before(Commit)
    return running, late.wake()


def test_request_that_does_not_wait_for_jobs_waits_for_the_requests_ahead(a):
    running, late = queue_behind_slow_requests(a, 0)
    running.finish()
    late.before(Read)
    ahead = a.request(SHARED, "pool")
    late.step()  # it finds a free permit, and queues for the local lock again
    assert (late.effect.seconds, is_woken(late)) == (GRACE, False)
    ahead.finish()
    assert a.holds(late.finish())


def test_request_is_sent_at_its_time_limit_if_the_request_ahead_hangs(a):
    a.request(SHARED, "pool")
    assert a.holds(a.request(SHARED, "pool").finish())


def test_request_keeps_its_time_limit_behind_the_requests_ahead(a, store):
    running, late = queue_behind_slow_requests(a, WAIT)
    running.finish()
    late.raises(JobTimeout, "not sent: it waited behind other calls of this client")
    assert store.holders(POOL) == ["a", "a"]


# -- calls that fail together ----------------------------------------------------------------------


def time_out_together(peer, holder, count):
    """Return the calls that wait for the outcome of a withdrawal, which has just been committed."""
    hold_permits(holder, 3)
    request = permit_request("pool", {})
    calls = [peer.request(request, "pool").until_waiting() for _ in range(count + 2)]
    peer.store.now += WAIT
    first, second, *others = (call.wake() for call in calls)
    first.raises(JobTimeout)
    for call in (second, *others):  # the first withdrawal had begun before they asked for it
        call.step()
    second.raises(JobTimeout)
    return others


def test_waiters_that_time_out_together_return_one_after_the_other(a, b):
    """Otherwise the keep-alive loop would have to wait for all of them."""
    first, second, third = (call.step() for call in time_out_together(a, b, 3))
    assert (is_woken(second), is_woken(third)) == (False, False)
    first.raises(JobTimeout)
    assert (is_woken(second), is_woken(third)) == (True, False)


def test_waiter_that_is_stuck_in_its_turn_delays_the_others_only_briefly(a, b, store):
    _, second = (call.step() for call in time_out_together(a, b, 2))
    started_at = store.now
    second.raises(JobTimeout)
    assert store.now == started_at + GRACE


def evict_waiters(peers, count):
    """Have the second peer evict ``count`` waiters of the first. Return their calls."""
    a, b = peers
    calls = fill_queue([a], "vm", count)
    b.evict(waiters=True)
    a.receive()
    return calls


def test_evicted_waiters_fail_in_turn_and_without_a_request(new_peers):
    a, _ = peers = new_peers()
    first, second, third, *_ = (call.wake() for call in evict_waiters(peers, 10))
    a.disconnect()
    assert (is_woken(second), is_woken(third)) == (False, False)
    first.raises(JobEvicted)
    assert (is_woken(second), is_woken(third)) == (True, False)


def test_removal_of_eviction_notices_is_linear(new_peers):
    def prepare(size):
        a, _ = peers = new_peers()
        for call in evict_waiters(peers, size):
            with pytest.raises(JobEvicted):
                call.wake().finish()

        def remove():
            a.housekeep()
            assert not a.store.record().evicted

        return remove

    assert_linear(prepare, "distjob")


def test_eviction_of_many_requests_with_limits_writes_their_resource_once(new_peers):
    a, b = new_peers()
    b.acquire()
    for _ in range(10):
        a.request_limited(MODIFY, wait=TTL / 4).until_waiting()
    tickets = [ticket.id for ticket in a.store.record(ANNOUNCED).queue]
    eviction = b.start(announcements.evict, "vm", tickets, "stop")
    eviction.before(Commit, POOL).step()
    assert a.store.waiters(POOL) == []
    assert len(eviction.finish()) == 10


def test_waiters_that_time_out_together_share_the_description_of_the_holders(a, b):
    first, second = (call.raises(JobTimeout) for call in time_out_together(a, b, 2))
    assert len(first.holders) == 3
    assert first.holders is second.holders


def test_timeout_on_another_record_describes_its_own_holders(a, b):
    jobs = [b.begin(vm=vm) for vm in ("vm-1", "vm-2")]
    errors = [a.request(vm=job.key.name, wait=0).raises(JobTimeout) for job in jobs]
    assert [error.holders[0].ticket for error in errors] == [job.ticket.id for job in jobs]


# -- many VMs --------------------------------------------------------------------------------------


def test_begin_many_keeps_a_job_that_no_longer_blocks_an_async_job(a, b, store):
    query = replace(MODIFY, job=Job.QUERY)
    backup, second = b.begin(BACKUP), b.begin(vm="vm-2")
    b.begin(vm="vm-3")
    call = a.request_all(dict.fromkeys(["vm", "vm-2", "vm-3"], query)).until_waiting()
    b.end(backup)
    a.run(read_record, KEY)
    b.end(second)
    a.receive()
    call.wake().until_waiting()
    store.now += 2 * MAX_NESTED_DELAY
    call.wake().until_waiting()
    assert store.holders() == ["a"]
