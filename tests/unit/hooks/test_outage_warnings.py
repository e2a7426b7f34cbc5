"""An outage logs one start, one reminder each minute and one end, with or without hooks."""

from __future__ import annotations

import logging
import random

import pytest

from distjob.cli import output
from distjob.hooks import RenewalFailed, Renewed, SessionLost, SessionOpened, StoreFailed, logs
from support.fixtures.clock import ManualClock
from support.outages import outage_lines

OPENED = SessionOpened(session="s", ttl=10.0, seconds=9.0)
LOST = SessionLost(session="s", how="session", why="late")
OPEN_FAILED = StoreFailed(verb="open_session", error="no route", unanswered=False)
READ_FAILED = StoreFailed(verb="read", error="no route", unanswered=False)


def generate_outage(rng):
    """Return the events of one outage. The first is a failure, and the last a success."""
    renewals, loses_session = rng.randrange(20), rng.random() < 0.7
    events = [
        RenewalFailed(session="s", error="no route", times=n + 1, seconds=rng.choice([5, -1e-4]))
        for n in range(renewals if loses_session else renewals + 1)
    ]
    if loses_session:
        return [*events, LOST, *[OPEN_FAILED] * rng.randint(1, 100), OPENED]
    return [*events, Renewed(session="s", late=rng.choice([0.1, 5.0]), ttl=10.0, seconds=9.0)]


@pytest.mark.parametrize("seed", range(20))
def test_outage_logs_a_start_a_reminder_each_minute_and_an_end(seed, records, monkeypatch):
    rng, clock, hooks = random.Random(seed), ManualClock(), (logs._Warnings(), logs.LogHook())
    monkeypatch.setattr(logs, "clock", clock)
    for _ in range(3):
        records.clear()
        times, step = [], rng.choice([1, 5, 30])
        for event in generate_outage(rng):
            for hook in hooks:
                hook(READ_FAILED)
                hook(event)
            if event is not LOST:
                times.append(clock.monotonic())
                clock.advance(step)
        first_failure, last_failure, success = times[0], times[-2], times[-1]

        reminders = ["reminder"] * int((last_failure - first_failure) // 60)
        assert outage_lines(records) == ["start", *reminders, "end"]
        warnings = [record.getMessage() for record in records if record.levelno > logging.INFO]
        assert len(warnings) == len(reminders) + 2
        assert f"again {success - first_failure:.1f} s after" in warnings[-1]
        assert ("was lost" in warnings[-1]) == (event is OPENED)
        assert not [record for record in records if " -0" in record.getMessage()]


def test_failed_connect_is_not_an_outage(records):
    warn = logs._Warnings()
    for event in (OPEN_FAILED, OPENED, READ_FAILED):
        warn(event)
    assert records == []


def test_command_without_jobs_prints_no_line_about_an_outage(monkeypatch, records):
    filters = []
    monkeypatch.setattr(output, "mute", filters.append)
    output.mute_controller_warnings()
    warn = logs._Warnings()
    for event in (LOST, OPEN_FAILED, OPENED):
        warn(event)
    assert [filters[0](record) for record in records] == [True, True]
