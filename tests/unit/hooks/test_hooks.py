"""Hooks that raise, call the client, or exit the program."""

from __future__ import annotations

import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from math import inf
from typing import NoReturn

import pytest

from distjob import BackendUnavailable, Client, JobTimeout
from distjob._util.deadline import left
from distjob.hooks import (
    Begun,
    Ended,
    Event,
    Evicted,
    Lost,
    Renewed,
    SessionOpened,
    StoreFailed,
    TimedOut,
    Waiting,
)
from support.leases import keep
from support.listeners import TIMEOUT, Clients
from support.sessions import LONG_TTL, renew_now


@pytest.mark.parametrize("kind", [Waiting, Begun])
def test_system_exit_in_a_hook_propagates_and_leaves_no_ticket(
    clients: Clients, kind: type[Event]
) -> None:
    def exit_program(event: Event) -> None:
        if isinstance(event, kind):
            raise SystemExit(3)

    a, _ = clients.client("a")
    b, _ = clients.client("b", exit_program)
    lease = keep(a.begin("vm", "modify"))
    if kind is Begun:
        lease.end()
    with pytest.raises(SystemExit):
        b.begin("vm", "query", wait=TIMEOUT)
    assert a.status("vm").waiters == ()
    b.close()
    assert a.status("vm").holders == () or kind is Waiting


def test_exception_in_a_hook_is_logged_and_affects_nothing_else(
    clients: Clients, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(_event: Event) -> None:
        raise ValueError("this hook is wrong")

    a, listener = clients.client("a", fail)
    with a.begin("vm", "modify") as lease:
        renew_now(a)
        listener.wait_for_event(Renewed)
        lease.check()
    clients.end_session(a)
    listener.wait(lambda: len(listener.of_type(SessionOpened)) == 2)
    keep(a.begin("vm", "modify"))
    clients.end_session(a)
    listener.wait_for_event(Lost)
    assert listener.kinds[:2] == [Begun, Ended]
    failures = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert len(failures) >= len(listener.events)
    assert all("hook" in record.getMessage() and record.exc_info for record in failures)


def test_hooks_are_called_with_no_lock_held(clients: Clients, pool: ThreadPoolExecutor) -> None:
    hooked: list[Client] = []
    seen: list[type[Event]] = []

    def query_client(event: Event) -> None:
        if hooked:
            hooked[0].status("vm")
            hooked[0].list()
            seen.append(type(event))

    a, _ = clients.client("a")
    b, listener = clients.client("b", query_client, max_queued=3)
    hooked.append(b)
    lease = a.begin("vm", "modify")
    with pytest.raises(JobTimeout):
        b.begin("vm", "query", wait=0.01)
    call = pool.submit(b.begin, "vm", "query", wait=TIMEOUT)
    listener.wait_for_event(Waiting)
    lease.end()
    call.result(TIMEOUT).end()
    keep(a.begin("vm", "modify"))
    b.evict("vm", [b.status("vm").holders[0].ticket])
    renew_now(b)
    listener.wait_for_event(Renewed)
    keep(b.begin("vm", "modify"))
    clients.end_session(b)
    listener.wait_for_event(Lost)
    assert {*seen} >= {Waiting, TimedOut, Begun, Ended, Evicted, Renewed, Lost}


def test_client_call_in_a_hook_does_not_extend_the_callers_deadline(clients: Clients) -> None:
    """Otherwise a hanging store could block the caller beyond its timeout."""
    time_left: list[float] = []
    a, _ = clients.client("a")
    b, _, store = clients.client_and_store("b", lambda _: a.status("vm"))
    # left(inf) is the time until the current deadline, or inf if there is none.
    store.at_receive = lambda: time_left.append(left(inf))
    with a.begin("vm", "modify"), pytest.raises(JobTimeout):
        b.begin("vm", "query", wait=0.05)
    assert max(time_left) < 5


def test_events_of_a_call_are_delivered_in_its_thread_while_other_threads_use_the_client(
    clients: Clients, pool: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise `Ended` could overtake `Begun`, and a span would get the wrong parent."""
    caller, seen = threading.current_thread(), []

    def note(event: Event) -> None:
        if threading.current_thread() is caller:
            seen.append(type(event))

    class SwitchingLock:
        """Lets another thread complete a call whenever the caller releases the lock."""

        def __enter__(self) -> None:
            lock.acquire()

        def __exit__(self, *_: object) -> None:
            lock.release()
            if threading.current_thread() is caller:
                pool.submit(jobs.status, "other").result()

    def refuse(_commit: object) -> NoReturn:
        raise BackendUnavailable("connection refused")

    jobs, _, store = clients.client_and_store("a", note, ttl=LONG_TTL)
    runner = jobs._router.first.runner
    lock, store.at_commit = runner.lock, refuse
    with monkeypatch.context() as patch:
        patch.setattr(runner, "lock", SwitchingLock())
        with jobs.begin("vm", "modify"), pytest.raises(JobTimeout):
            jobs.begin("vm", "modify", wait=0)
    assert seen == [SessionOpened, StoreFailed, Begun, Waiting, TimedOut, Ended]
