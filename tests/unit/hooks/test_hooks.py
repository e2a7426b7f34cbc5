"""Hooks that fail, that ask the client, or that end the program."""

from __future__ import annotations

import logging
from concurrent.futures import ThreadPoolExecutor
from math import inf

import pytest

from distjob import Client, JobTimeout
from distjob.deadline import left
from distjob.hooks import Begun, Ended, Event, Evicted, Lost, Renewed, TimedOut, Waiting
from support.leases import keep
from support.listeners import PATIENCE, House


@pytest.mark.parametrize("kind", [Waiting, Begun])
def test_a_hook_that_ends_the_program(house: House, kind: type[Event]) -> None:
    def leave(event: Event) -> None:
        if isinstance(event, kind):
            raise SystemExit(3)

    a, _ = house.client("a")
    b, _ = house.client("b", leave)
    lease = keep(a.begin("vm", "modify"))
    if kind is Begun:
        lease.end()
    with pytest.raises(SystemExit):
        b.begin("vm", "query", wait=PATIENCE)
    assert a.status("vm").waiters == ()
    b.close()
    assert a.status("vm").holders == () or kind is Waiting


def test_a_hook_that_fails_harms_nobody(house: House, caplog: pytest.LogCaptureFixture) -> None:
    def fail(_event: Event) -> None:
        raise ValueError("this hook is wrong")

    a, told = house.client("a", fail, ttl=0.6)
    with a.begin("vm", "modify") as lease:
        told.until(Renewed)
        lease.check()
    house.kill(a)
    keep(a.begin("vm", "modify"))
    house.kill(a)
    told.until(Lost)
    assert told.kinds[:2] == [Begun, Ended]
    failures = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert len(failures) >= len(told.events)
    assert all("hook" in record.getMessage() and record.exc_info for record in failures)


def test_hooks_are_told_outside_of_locks(house: House, pool: ThreadPoolExecutor) -> None:
    clients: list[Client] = []
    seen: list[type[Event]] = []

    def look(event: Event) -> None:
        if clients:
            clients[0].status("vm")
            clients[0].list()
            seen.append(type(event))

    a, _ = house.client("a")
    b, told = house.client("b", look, ttl=0.6, max_queued=3)
    clients.append(b)
    lease = a.begin("vm", "modify")
    with pytest.raises(JobTimeout):
        b.begin("vm", "query", wait=0.01)
    call = pool.submit(b.begin, "vm", "query", wait=PATIENCE)
    told.until(Waiting)
    lease.end()
    call.result(PATIENCE).end()
    lease = a.begin("vm", "modify")
    b.evict("vm", [b.status("vm").holders[0].ticket])
    told.until(Renewed)
    keep(b.begin("vm", "modify"))
    house.kill(b)
    told.until(Lost)
    assert {*seen} >= {Waiting, TimedOut, Begun, Ended, Evicted, Renewed, Lost}
    del lease


def test_a_hook_that_asks_the_client_does_not_make_the_caller_more_patient(house: House) -> None:
    """Else a store that hangs would keep him for longer than he waits."""
    patience: list[float] = []
    a, _ = house.client("a")
    b, _, store = house.odd("b", lambda _: a.status("vm"))
    store.at_receive = lambda: patience.append(left(inf))
    with a.begin("vm", "modify"), pytest.raises(JobTimeout):
        b.begin("vm", "query", wait=0.05)
    assert max(patience) < 5
