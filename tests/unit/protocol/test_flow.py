"""The order in which operations get a place in the window, and that no place is lost."""

import asyncio
import logging
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count

import pytest
from prometheus_client import CollectorRegistry

from distjob import Client
from distjob.aio import AsyncClient
from distjob.backend.interrupts import ThreadEvent
from distjob.drivers.common import deliver_events
from distjob.errors import BackendUnavailable, ClientClosed, OutcomeUnknown
from distjob.hooks import StoreSlow, Waiting
from distjob.hooks.logs import warn
from distjob.hooks.metrics import Metrics
from distjob.protocol import lease, shutdown
from distjob.protocol.begin import begin, begin_now
from distjob.protocol.effects import Commit, KeepAlive, Read, Remaining, Settle, Spawn, Wait
from distjob.protocol.flow import with_flow_control
from distjob.protocol.housekeeping import housekeeping_loop
from distjob.protocol.idle import wait_idle
from distjob.protocol.keepalive import keepalive_loop
from distjob.protocol.ranges import list_range
from distjob.protocol.rewrite import commit_value, replicated
from distjob.protocol.state.window import INITIAL_SIZE, RESET_AFTER, Window
from distjob.protocol.status import status, statuses
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore
from support.interrupts import interrupt
from support.state import vm_key
from support.stepping import BACKUP, MODIFY, WAIT, Call, step_of
from support.wait import until


def start(peer, operation, *args):
    return Call(peer, with_flow_control(peer.state, operation(peer.state, *args)))


def fill(peer):
    """Return begins whose unanswered commits take all places."""
    return [start(peer, begin, f"busy-{number}", MODIFY, WAIT) for number in range(INITIAL_SIZE)]


def waits(call):
    return isinstance(call.effect, Wait) and not call.effect.signal.is_set()


@pytest.mark.parametrize("work", ["end", "step", "check"])
def test_work_for_a_held_job_precedes_an_earlier_begin_on_its_vm(a, work):
    held, busy = a.begin(BACKUP), fill(a)
    new = start(a, begin, "vm", MODIFY, WAIT)
    arguments = {
        "end": (lease.end, held),
        "step": (begin, "vm", step_of(held), WAIT),
        "check": (lease.check_in_store, held),
    }
    urgent = start(a, *arguments[work])
    assert waits(urgent)
    busy[0].close()
    assert waits(new)
    assert not waits(urgent)


def test_renewal_and_its_verification_never_wait(a, store):
    held = a.begin()
    store.replicate()
    store.fail_over()
    fill(a)
    a.spawn = lambda op: Call(a, with_flow_control(a.state, op)).finish()
    store.now = now = store.now + a.state.ttl / 2
    renewal = start(a, keepalive_loop)
    assert isinstance(renewal.effect, KeepAlive)
    renewal.until_waiting()
    assert (store.now, held.session.recoveries) == (now, 1)
    assert held.session.recently_renewed(now)


def test_backoff_frees_the_place(a):
    a.disconnect()
    call = start(a, begin, "vm", MODIFY, WAIT)
    assert a.state.window.places
    call.before(Wait)
    assert not a.state.window.places


def test_wait_for_a_job_frees_the_place(a, b):
    b.begin()
    start(a, begin, "vm", MODIFY, WAIT).until_waiting()
    assert not a.state.window.places


def test_writes_that_wait_for_a_replica_delay_only_each_other(a):
    def write(state, number):
        return commit_value(state.session, vm_key(f"{number}"), 0, replicated(state, b"value"))

    writes = [start(a, write, number) for number in range(INITIAL_SIZE + 1)]
    assert waits(writes[-1])
    assert isinstance(start(a, begin, "vm", MODIFY, WAIT).effect, Commit)


@pytest.mark.parametrize(
    "listing", [statuses, lambda _: list_range("history", print)], ids=["records", "range"]
)
def test_listings_after_a_timeout_delay_no_job_and_keep_their_own_limit(a, listing):
    for call in start(a, status, "vm"), start(a, listing):
        with suppress(BackendUnavailable):
            call.answer(BackendUnavailable("no reply")).close()
    *sent, last = (start(a, listing) for _ in range(INITIAL_SIZE + 1))
    assert isinstance(start(a, begin, "vm", MODIFY, WAIT).effect, Commit)
    assert not any(map(waits, sent))
    assert waits(last)


@pytest.mark.parametrize("admitted", [False, True])
def test_cancelled_begin_has_nothing_to_clean_up_and_passes_its_turn_on(a, admitted):
    busy = fill(a)
    first, second = (start(a, begin, vm, MODIFY, WAIT) for vm in ("vm", "other"))
    steps = [first.cancel, busy[0].close]
    for step in reversed(steps) if admitted else steps:
        assert waits(second)
        step()
    assert not waits(second)
    assert vm_key("vm") not in a.state.session.in_doubt
    assert not a.state.cleanup.pending_on(vm_key("vm"))


def test_timeout_names_the_last_error_of_the_store(a):
    fill(a)[0].answer(BackendUnavailable("no route to host"))
    error = start(a, status, "vm").raises(BackendUnavailable, "not sent.*is busy: no route to host")
    assert not error.unanswered


def test_begin_without_a_place_names_its_vm_and_the_last_of_two_errors(store, a):
    first, second, *others = fill(a)
    first.answer(BackendUnavailable("no route to host"))
    second.answer(BackendUnavailable("no reply", unanswered=True))
    call = start(a, begin, "vm", MODIFY, WAIT)
    error = call.raises(BackendUnavailable, "^VM 'vm': .*not sent.*is busy: no reply")
    assert not error.unanswered  # the commit in doubt is another call's
    for other in first, second, *others:
        other.close()
    assert a.holds(start(a, begin, "vm", MODIFY, WAIT).finish())
    assert store.holders() == ["a"]


@pytest.mark.parametrize("arguments", [(status, "vm"), (wait_idle, "vm", 1)])
def test_retry_without_a_place_keeps_the_first_cause(a, arguments):
    call = start(a, *arguments).answer(BackendUnavailable("bad password", refused=True))
    fill(a)
    assert call.raises(BackendUnavailable, "^bad password$").refused


@pytest.mark.parametrize(
    ("step", "error"),
    [(Settle, OutcomeUnknown), (Read, OutcomeUnknown), (Commit, BackendUnavailable)],
)
def test_retry_without_time_keeps_the_cause_of_an_unanswered_commit(a, store, step, error):
    call = start(a, begin_now, "vm", MODIFY)
    a.state.time_left = lambda: 0.0
    call.lose_reply().before(step)
    store.now += 2
    with pytest.raises(error, match="no reply"):
        call.answer(BackendUnavailable("too late")).finish()


@pytest.mark.parametrize(
    ("before", "after", "fields"),
    [(2, 0, {}), (0.5, 0.4, {}), (0.5, 0, {"full": True}), (0.5, 0, {"unanswered": True})],
    ids=["had time", "failed early", "refused", "may be applied"],
)
def test_retry_with_a_cause_of_its_own_reports_it(a, store, before, after, fields):
    call = start(a, begin_now, "vm", MODIFY)
    a.state.time_left = lambda: before
    call.answer(BackendUnavailable("first"))
    a.state.time_left = lambda: after
    store.now += 2
    with pytest.raises((BackendUnavailable, OutcomeUnknown), match="second"):
        call.answer(BackendUnavailable("second", **fields)).finish()


def test_cause_is_forgotten_after_a_successful_retry(a, b):
    b.begin()
    call = start(a, wait_idle, "vm", WAIT).answer(BackendUnavailable("first"))
    call.before(Read).before(Wait)
    fill(a)
    call.raises(BackendUnavailable, "not sent")


def test_begin_that_waits_at_close_sends_nothing(a, store):
    busy = fill(a)
    call = start(a, begin, "vm", MODIFY, WAIT)
    a.state.close()
    busy[0].close()
    call.raises(ClientClosed)
    assert store.record().idle


def test_housekeeping_does_not_wait_for_a_slow_store(a, store):
    lease.end_later(a.state, a.begin())
    a.state.window.note_reply(Commit, 1, store.now - 1.5, store.now)
    assert isinstance(start(a, housekeeping_loop).effect, Spawn)


def test_housekeeping_does_not_wait_for_a_burst_that_starts_between_two_records(a):
    for vm in "vm", "other":
        lease.end_later(a.state, a.begin(vm=vm))
    loop = start(a, housekeeping_loop)
    assert isinstance(loop.effect, Commit)
    fill(a)
    loop.step()
    assert isinstance(loop.effect, Spawn)


def test_close_does_not_wait_behind_other_calls(a):
    a.begin()
    for _ in range(INITIAL_SIZE):
        start(a, status, "other")
    a.state.close()
    assert isinstance(start(a, shutdown.close).effect, Commit)


@pytest.mark.parametrize(("late_replies", "size"), [(1, 92), (100, 50)])
def test_very_late_reply_costs_several_places_but_at_most_half(late_replies, size):
    window = Window()
    window.size, window.places = 100, set(range(100))
    for _ in range(late_replies):
        window.note_reply(Commit, in_flight=100, sent_at=0.0, now=1.6)
    assert window.size == pytest.approx(size)


@pytest.fixture
def time_left(a, store):
    """A function that returns the time for the pending request. A reply has just taken 0.5 s."""
    deadlines = []
    a.state.set_deadline, a.state.time_left = deadlines.append, lambda: deadlines[-1] - store.now
    a.state.window.note_reply(Commit, 1, store.now - 0.5, store.now)
    return a.state.time_left


def test_deadline_is_extended_once_however_many_requests_follow(a, b, time_left):
    b.begin()
    call = start(a, begin_now, "vm", MODIFY)
    assert time_left() == 5
    call.before(Remaining)
    assert time_left() == 5


@pytest.mark.parametrize(("silence", "seconds"), [(0, 5), (1, 2)])
def test_failure_ends_the_extension_only_on_a_silent_store(a, store, time_left, silence, seconds):
    store.now += silence
    start(a, begin_now, "vm", MODIFY).answer(BackendUnavailable("no reply"))
    assert time_left() == seconds


@pytest.mark.usefixtures("time_left")
def test_wait_for_a_place_is_extended_too(a):
    fill(a)
    start(a, begin_now, "vm", MODIFY).raises(BackendUnavailable, "waited 5.0 s")


@pytest.mark.usefixtures("time_left")
def test_slow_store_does_not_extend_the_callers_own_wait_for_a_place(a):
    fill(a)
    start(a, begin, "vm", MODIFY, 3).raises(BackendUnavailable, "waited 3.0 s")


def test_renewal_that_exceeds_a_full_window_shows_a_slow_store(a, store):
    fill(a)
    store.now += a.state.ttl / 2
    renewal = start(a, keepalive_loop)
    store.now += 1
    renewal.until_waiting()
    assert a.state.window.slow_delay == 1


@pytest.mark.parametrize(("later", "seconds"), [(1, 5), (RESET_AFTER + 1, 2)])
def test_fast_reply_ends_only_an_old_extension(a, store, time_left, later, seconds):
    a.state.window.note_reply(KeepAlive, 1, store.now + later, store.now + later)
    start(a, begin_now, "vm", MODIFY)
    assert time_left() == seconds


def test_renewal_gets_no_time_beyond_the_sessions_deadline(a, store, time_left):
    store.now += a.state.ttl / 2
    assert isinstance(start(a, keepalive_loop).effect, KeepAlive)
    assert store.now + time_left() == a.state.session.deadline


@pytest.mark.parametrize(
    ("first", "second", "cause"),
    [
        ({}, {}, "first"),
        ({"unanswered": True}, {}, "first"),
        ({"unanswered": True}, {"unanswered": True}, "first"),
        ({}, {"unanswered": True}, "second"),  # the first text may deny any change
        ({"unanswered": True}, {"refused": True}, "second"),
    ],
)
def test_retry_without_time_gets_the_first_cause_but_keeps_its_own_doubt(a, first, second, cause):
    def commit_twice(state):
        with suppress(BackendUnavailable):
            yield from commit_value(state.session, vm_key("vm"), 0, b"value")
        yield from commit_value(state.session, vm_key("vm"), 0, b"value")

    a.state.time_left = lambda: 0.0
    call = start(a, commit_twice).answer(BackendUnavailable("first", **first))
    with pytest.raises(BackendUnavailable, match=cause) as caught:
        call.answer(BackendUnavailable("second", **second))
    assert caught.value.unanswered == ("unanswered" in second)


def test_long_waits_are_counted_and_logged_once(a, caplog):
    fill(a)
    for _ in range(3):
        start(a, begin, "vm", MODIFY, WAIT).raises(BackendUnavailable)
    registry = CollectorRegistry()
    with caplog.at_level(logging.WARNING):
        deliver_events(warn, [Metrics(registry)], a.events(StoreSlow))
    assert registry.get_sample_value("distjob_store_delayed_total") == 3
    [line] = caplog.messages
    assert line.startswith(
        "the store is slow or overloaded, or this process is busy: a call waited 5.0 s"
    )


def test_signal_at_any_point_loses_no_place_and_no_waiter(a):
    window, a.state.new_signal = a.state.window, ThreadEvent
    for point in count():
        window.size, calls = 1, []
        ops = [with_flow_control(a.state, status(a.state, "vm")) for _ in range(3)]
        first, second, last = ops
        first.send(None)

        def run(first=first, second=second, last=last, calls=calls):
            call = Call(a, second)
            calls.append(Call(a, last))
            first.close()
            call.finish()

        interrupted = interrupt(run, point)
        for op in ops[: 3 - len(calls)]:  # as the driver does after an exception
            op.close()
        for call in calls:
            assert not waits(call), point
            call.finish()
        assert (window.places, window.waiters) == (set(), {}), point
        if not interrupted:
            break
    assert point > 100


@pytest.fixture
def one_place(monkeypatch):
    monkeypatch.setattr("distjob.protocol.state.window.INITIAL_SIZE", 1)


@pytest.mark.usefixtures("one_place")
def test_hook_can_call_the_client_while_its_own_call_has_the_last_place():
    def hook(event):
        if isinstance(event, Waiting):
            seen.append(jobs.status("vm"))

    server, seen = MemoryServer(), []
    with (
        Client(MemoryStore(server)) as holder,
        Client(MemoryStore(server), hooks=[hook]) as jobs,
        ThreadPoolExecutor() as pool,
    ):
        with holder.begin("vm", "modify"):
            waiter = pool.submit(jobs.begin, "vm", "modify")
            until(lambda: seen)
        waiter.result().end()


def test_cancelled_tasks_leave_the_whole_window_to_later_calls():
    class HangingStore(AsyncMemoryStore):
        in_flight = 0

        async def read(self, vm):
            self.in_flight += 1
            try:
                await asyncio.Event().wait()
            finally:
                self.in_flight -= 1

    async def main():
        async with AsyncClient(store := HangingStore(MemoryServer())) as jobs:
            for _ in range(2):
                tasks = [asyncio.ensure_future(jobs.status("vm")) for _ in range(100)]
                await asyncio.sleep(0)
                assert store.in_flight == INITIAL_SIZE
                for task in tasks:
                    task.cancel()
                await asyncio.wait(tasks)

    asyncio.run(main())
