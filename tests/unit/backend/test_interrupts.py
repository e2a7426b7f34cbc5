"""The thread primitives and the deadline keep working after an exception at any point of a call."""

from __future__ import annotations

import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from math import inf

import pytest

from distjob._util import deadline
from distjob.backend.interrupts import ThreadEvent, start_thread
from support.interrupts import interrupt

TIMEOUT = 20.0


@pytest.mark.parametrize("method", ["set", "clear", "wait"])
def test_event_wakes_all_waiters_after_an_interrupted_call(method: str) -> None:
    with ThreadPoolExecutor(2) as pool:
        for point in count():
            event = ThreadEvent()
            waiters = [pool.submit(event.wait, TIMEOUT) for _ in range(2)]
            assert not event.wait(0.01)
            call = partial(event.wait, 0) if method == "wait" else getattr(event, method)
            interrupted = interrupt(call, point)
            event.set()
            assert all(waiter.result(TIMEOUT / 2) for waiter in waiters)
            if not interrupted:
                break
    assert point > 0


def test_interrupted_start_runs_the_thread_or_does_not_start_it() -> None:
    ran = []
    for point in count():
        done = threading.Event()
        thread = threading.Thread(target=done.set, daemon=True)
        if not interrupt(partial(start_thread, thread), point):
            break
        done.wait(0.05)
        ran.append(thread.ident is not None)
        assert not ran[-1] or done.wait(TIMEOUT)
    assert set(ran) == {False, True}


def test_failed_start_raises_in_the_caller() -> None:
    thread = threading.Thread()
    start_thread(thread)
    with pytest.raises(RuntimeError, match="only be started once"):
        start_thread(thread)


def test_interrupted_suspension_does_not_restore_its_deadline_later() -> None:
    def call() -> None:
        deadline.wait_until(0.0)
        with deadline.suspended():
            pass

    errors = []
    while error := interrupt(call, len(errors)):
        errors.append(error)
    assert errors
    deadline.wait_until(inf)
    errors.clear()
    gc.collect()
    assert deadline.left(TIMEOUT) == TIMEOUT
