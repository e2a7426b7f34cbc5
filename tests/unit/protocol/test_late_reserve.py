"""A late copy of a call learns that its operation is over, whatever other copies are doing."""

from __future__ import annotations

from functools import partial

import pytest

from distjob import reservations
from distjob.drivers.arguments import async_request
from distjob.errors import JobTimeout, StepRefused
from distjob.protocol import admin
from distjob.protocol.effects import Commit, Read
from distjob.rules.jobs import OnOwnerLoss
from support.state import KEY
from support.stepping import WAIT, Call, Peer

OPERATION = reservations.Operation("vm", "resize-17")
ENDINGS = {
    "finished": lambda peer: peer.run(reservations.end, OPERATION, 0, None),
    "removed": lambda peer: peer.run(admin.discard, "vm"),
}
each_ending = pytest.mark.parametrize("reason", ENDINGS)


def reserve(peer, wait=WAIT):
    request = async_request("vm", "save", None, OnOwnerLoss.RELEASE, "resize")
    plan = reservations.reserve(peer, OPERATION, request, [], peer.store.now + wait)
    return Call(peer, plan, is_plan=True)


def delayed_after_its_look_up(peer, wait=WAIT):
    """Return a call of ``reserve`` that has found no trace of the operation."""
    return reserve(peer, wait).before(Commit, KEY)


@each_ending
@pytest.mark.parametrize("moment", ["new", "waiting", "timed out"])
def test_reserve_is_refused_while_another_late_copy_has_the_vm(store, a, b, c, reason, moment):
    other = delayed_after_its_look_up(b)
    late = delayed_after_its_look_up(c, 0 if moment == "timed out" else WAIT)
    reserve(a).finish()
    if moment == "waiting":  # it sees the reservation, and leaves the queue
        other.until_waiting()
        late.after(Read, KEY).after(Commit, KEY)
        while "c" in store.waiters():
            late.step()
    ENDINGS[reason](a)
    while not store.holders():
        other.step()
    assert store.holders() == ["b"]
    call = reserve(Peer(store, "d"), 0) if moment == "new" else late
    assert call.raises(StepRefused).reason == reason
    assert other.raises(StepRefused).reason == reason
    assert store.record().idle


@each_ending
def test_repeated_reserve_is_refused_if_the_operation_ends_before_its_confirmation(a, b, reason):
    reserve(a).finish()
    repeat = reserve(b).before(Commit, KEY)
    ENDINGS[reason](a)
    assert repeat.raises(StepRefused).reason == reason


def test_reserve_whose_operation_has_left_no_trace_is_not_told_to_reserve(store, a, b):
    late = delayed_after_its_look_up(b)
    first = reserve(a)
    while not OPERATION.is_reserved_in(store.record()):  # it has not written its entry yet
        first.step()
    late.until_waiting()
    while store.waiters():
        late.step()
    store.fail_over()
    assert late.raises(StepRefused, "was reserved during this call").reason == "unknown"


@each_ending
def test_step_waits_for_a_late_reserve_and_is_then_refused(store, a, b, c, reason):
    other = delayed_after_its_look_up(b)
    reserve(a).finish()
    ENDINGS[reason](a)
    other.after(Commit, KEY)
    step = partial(c.start, reservations.begin_step, OPERATION, 1, hold=None, on_granted=repr)
    step(wait=0).raises(JobTimeout)
    waiting = step(wait=WAIT).after(Read, KEY)
    other.raises(StepRefused)
    assert waiting.raises(StepRefused).reason == reason
    assert store.record().idle
