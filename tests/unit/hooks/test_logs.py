"""Logging of events: severe ones always, the others only through `LogHook`."""

from __future__ import annotations

import logging
from typing import Any

import pytest

from distjob import Client
from distjob.hooks import (
    Begun,
    Blocker,
    Ended,
    Event,
    Evicted,
    GaveUp,
    Lost,
    Refused,
    RenewalFailed,
    Renewed,
    SessionLost,
    SessionOpened,
    StoreFailed,
    TimedOut,
    Waiting,
)
from distjob.hooks.logs import LogHook, warn
from distjob.rules.jobs import Slot
from distjob.rules.ticket import Owner
from distjob.testing.memory import MemoryServer, MemoryStore
from support.wait import until

OWNER = Owner("ctl\x1b[31m", "host", 7)
BLOCKER = Blocker(slot=Slot.SYNC, job="modify", owner=OWNER, api="x", token=4)
EVICTED_FIELDS: Any = {"owner": OWNER, "ticket": "s\x1b.1", "seconds": 2.0}
SEVERE_EVENTS: list[Event] = [
    Lost(vm="v\nm", job="modify", token=5, held=1.5, how="session", why="it was not renewed"),
    Lost(vm="v\nm", job="modify", token=5, held=1.5, how="force", why="by force"),
    Evicted(vm="v\nm", job="modify", token=5, **EVICTED_FIELDS, how="ended"),
    Evicted(vm="v\nm", job="modify", token=5, **EVICTED_FIELDS, how="orphaned"),
    Evicted(vm="v\nm", job="modify", token=5, **EVICTED_FIELDS, how="force"),
    Evicted(vm="v\nm", job="modify", token=0, **EVICTED_FIELDS, how="ended"),
    Renewed(session="s\x1b", late=2.0, ttl=10.0, seconds=7.0),
    RenewalFailed(session="s\x1b", error="no\nroute", times=1, seconds=5.0),
]
ROUTINE_EVENTS: list[tuple[Event, int]] = [
    (Waiting(vm="vm", job="modify", depth=3, blockers=(BLOCKER,)), logging.DEBUG),
    (Begun(vm="vm", job="modify", token=5, waited=0.1, queued=False), logging.DEBUG),
    (Begun(vm="vm", job="modify", token=5, waited=4.0, queued=True), logging.INFO),
    (TimedOut(vm="vm", job="modify", waited=3.0, blockers=(BLOCKER,)), logging.INFO),
    (TimedOut(vm="vm", job="modify", waited=3.0, blockers=()), logging.INFO),
    (GaveUp(vm="vm", job="modify", waited=3.0), logging.INFO),
    (Refused(vm="vm", job="modify", depth=3), logging.INFO),
    (Ended(vm="vm", job="modify", token=5, held=3.0), logging.DEBUG),
    (Lost(vm="vm", job="modify", token=5, held=3.0, how="closed", why="closed"), logging.INFO),
    (Renewed(session="s", late=0.1, ttl=10.0, seconds=9.0), logging.DEBUG),
    (RenewalFailed(session="s", error="no route", times=2, seconds=5.0), logging.DEBUG),
    (SessionOpened(session="s", ttl=10.0, seconds=9.0), logging.INFO),
    (SessionLost(session="s", how="session", why="late"), logging.INFO),
    (StoreFailed(verb="commit", error="no route", unanswered=True), logging.DEBUG),
]


@pytest.mark.parametrize("event", SEVERE_EVENTS, ids=repr)
def test_severe_event_is_logged_once_as_a_warning(
    event: Event, records: list[logging.LogRecord]
) -> None:
    warn(event)
    LogHook()(event)
    [record] = records
    assert (record.name, record.levelno) == ("distjob", logging.WARNING)
    assert record.getMessage().isprintable()
    fields = vars(record)
    assert fields["event"] == type(event).__name__
    if isinstance(event, Lost | Evicted):
        assert (fields["vm"], fields["job"], fields["how"]) == ("v\nm", "modify", event.how)
        assert "'v\\nm'" in record.getMessage()
        assert fields["token"] == event.token
    if isinstance(event, Evicted):
        assert (fields["controller"], fields["host"], fields["pid"]) == (
            OWNER.controller,
            "host",
            7,
        )
        assert "host, pid 7" in record.getMessage()


@pytest.mark.parametrize(("event", "level"), ROUTINE_EVENTS, ids=repr)
def test_other_events_are_logged_only_by_log_hook(
    event: Event, level: int, records: list[logging.LogRecord]
) -> None:
    warn(event)
    assert records == []
    LogHook(long_wait=3.0)(event)
    [record] = records
    assert (record.name, record.levelno) == ("distjob", level)
    assert record.getMessage().isprintable()
    assert vars(record)["event"] == type(event).__name__


def test_lost_lease_is_logged_without_any_hook(records: list[logging.LogRecord]) -> None:
    server = MemoryServer()
    with Client(MemoryStore(server)) as a, Client(MemoryStore(server)) as b:
        lease = a.begin("vm", "modify")
        b.evict("vm", [b.status("vm").holders[0].ticket])
        until(lambda: lease.lost)
        until(lambda: len(records) >= 2)
        with b.begin("vm", "modify"):
            pass
    by_event = {vars(record)["event"]: record for record in records}
    assert set(by_event) == {"Lost", "Evicted"}
    assert vars(by_event["Lost"])["token"] == lease.token == vars(by_event["Evicted"])["token"]


def test_orphaned_permit_is_not_said_to_need_an_adoption(caplog):
    warn(Evicted(vm="out", resource=True, job="shared", token=5, **EVICTED_FIELDS, how="orphaned"))
    assert "stays taken while its job exists" in caplog.text
