"""Background work on many records is completed, whichever of its requests fails and how."""

import itertools

import pytest

from distjob.errors import BackendUnavailable
from distjob.protocol.effects import Commit, Interrupt, Read, Receive, Spawn, Wait
from distjob.protocol.housekeeping import SERIAL_ITEMS, housekeeping_loop
from distjob.protocol.lease import end_later
from distjob.rules.ticket import Progress
from support.stepping import BACKUP, TTL, Call

JOBS = SERIAL_ITEMS + 3


@pytest.fixture(params=["removals", "progress", "reads"])
def unfinished(request, store, a, b):
    """Give ``a`` background work on each job. Provide a function that counts what is left."""
    jobs = [a.begin(BACKUP, f"vm-{number}") for number in range(JOBS)]
    if request.param == "removals":
        for job in jobs:
            end_later(a.state, job)
        return lambda: sum(bool(store.holders(job.key)) for job in jobs)
    if request.param == "progress":
        for job in jobs:
            a.state.holdings.queue_progress(job, Progress(1, 2))
        return lambda: sum(store.record(job.key).async_.progress is None for job in jobs)
    for job in jobs:
        b.evict(job.key)
    store.take(a.state.session.id)  # the messages are lost
    a.state.holdings.request_read_all()
    return lambda: sum(map(a.holds, jobs))


@pytest.fixture
def batch(a, unfinished):
    """Provide the batch that the loop has spawned, before its first request. The loop sleeps."""
    loop = a.start(housekeeping_loop).before(Spawn)
    batch = Call(a, loop.effect.op)
    loop.answer(None).before(Wait | Receive)
    return batch


def recover(store, peer):
    store.now += TTL / 10
    peer.housekeep()


@pytest.mark.parametrize("successes", range(JOBS))
@pytest.mark.parametrize(
    "error",
    [BackendUnavailable("refused"), BackendUnavailable("late", unanswered=True), KeyError("bug")],
    ids=["refused", "unanswered", "bug"],
)
def test_work_is_completed_after_an_error(store, a, unfinished, successes, error):
    perform, requests, reported = a.perform, itertools.count(), []

    def perform_or_fail(effect):
        if isinstance(effect, Read | Commit) and next(requests) >= successes:
            return error
        return perform(effect)

    a.perform, a.report = perform_or_fail, lambda _, error: reported.append(error)
    a.housekeep()
    assert unfinished() == JOBS - successes
    assert set(reported) == ({error} if isinstance(error, KeyError) else set())

    a.perform = perform
    recover(store, a)
    assert unfinished() == 0


def test_same_loop_completes_the_work_after_two_failed_rounds(store, a, unfinished):
    a.disconnect()
    loop = a.start(housekeeping_loop)
    for _ in range(2):
        loop.before(Read | Commit).before(Wait)
        while loop.effect.signal is not a.state.cleanup.housekeeping_wakeup:  # a retry's backoff
            loop.step().before(Wait)
    assert unfinished() == JOBS

    a.reconnect()
    store.now += TTL / 10
    loop.before(Receive)
    assert unfinished() == 0


def test_work_is_completed_after_the_batch_itself_has_failed(store, a, unfinished, batch):
    with pytest.raises(MemoryError):
        batch.before(Spawn).answer(MemoryError())
    recover(store, a)
    assert unfinished() == 0


def test_batch_stops_at_an_outage_and_wakes_the_loop_after_a_pause(store, a, batch):
    perform, keys = a.perform, set()

    def refuse(effect):
        if isinstance(effect, Read | Commit):
            keys.add(effect.key)
            return BackendUnavailable("refused")
        return perform(effect)

    a.perform = refuse
    batch.before(Wait).step()  # the workers have finished
    failed_at = store.now
    a.state.cleanup.housekeeping_wakeup.clear()
    batch.before(Interrupt)
    assert len(keys) == 1
    assert store.now > failed_at
    assert a.state.cleanup.housekeeping_wakeup.is_set()
