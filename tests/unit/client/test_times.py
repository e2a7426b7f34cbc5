"""Times as people type them."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest

from distjob import BadRequest
from distjob.history.times import parse_time


def utc(text: str) -> float:
    return datetime.fromisoformat(text).replace(tzinfo=UTC).timestamp()


NOW = utc("2026-12-26 09:00")


@pytest.fixture(autouse=True)
def berlin() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
        time.tzset()
        yield
    time.tzset()


@pytest.mark.parametrize(
    ("typed", "start", "seconds"),
    [
        ("03:12", "2026-12-26 02:12", 60),
        (" 3:12 ", "2026-12-26 02:12", 60),
        ("03:12:07", "2026-12-26 02:12:07", 1),
        ("23:50", "2026-12-25 22:50", 60),  # still in the future today
        ("3:12 PM", "2026-12-25 14:12", 60),
        ("12am", "2026-12-25 23:00", 60),
        ("03:12 UTC", "2026-12-26 03:12", 60),
        ("today 23:50", "2026-12-26 22:50", 60),
        ("Yesterday 03:12", "2026-12-25 02:12", 60),
        ("yesterday at 3pm", "2026-12-25 14:00", 60),
        ("yesterday", "2026-12-24 23:00", 86_400),
        ("2026-10-25", "2026-10-24 22:00", 90_000),  # the end of summer time
        ("2026-12-25 03:12", "2026-12-25 02:12", 60),
        ("2026-10-25 02:30", "2026-10-25 00:30", 3660),  # the clock showed it twice
        ("2026-03-29 02:30", "2026-03-29 01:30", 60),  # the clock skipped it
        ("Dec 25 03:12:07", "2026-12-25 02:12:07", 1),  # as syslog prints it
        ("Dec 31", "2025-12-30 23:00", 86_400),
        ("1 July 2026, 3pm", "2026-07-01 13:00", 60),
        ("2026/7/1 03:12", "2026-07-01 01:12", 60),
        ("2026-12-25T03:12:00Z", "2026-12-25 03:12", 1),
        ("2026-12-25T03:12:00.250+05:30", "2026-12-24 21:42:00.250", 0),
        ("2026-12-25 03:12:00,250", "2026-12-25 02:12:00.250", 0),  # as `logging` prints it
        ("2026-12-25 03:12:00 -0800", "2026-12-25 11:12", 1),
        ("2026-12-25T03:12:00.123456789Z", "2026-12-25 03:12:00.123456", 0),
        ("now", "2026-12-26 09:00", 0),
        ("2h", "2026-12-26 07:00", 0),
        ("-2h", "2026-12-26 07:00", 0),
        ("2h ago", "2026-12-26 07:00", 0),
        ("1 day 30 minutes ago", "2026-12-25 08:30", 0),
        ("1798168320", "2026-12-25 03:12", 0),
        ("@1798168320.5", "2026-12-25 03:12:00.5", 0),
        (1798168320, "2026-12-25 03:12", 0),
        (0.0, "1970-01-01 00:00", 0),
        (timedelta(hours=2), "2026-12-26 07:00", 0),
        (datetime(2026, 12, 25, 3, 12, tzinfo=UTC), "2026-12-25 03:12", 0),
        (datetime.fromisoformat("2026-12-25 03:12"), "2026-12-25 02:12", 0),
        (date(2026, 12, 25), "2026-12-24 23:00", 86_400),
    ],
)
def test_a_time_covers_its_last_digit(typed: Any, start: str, seconds: float) -> None:
    period = parse_time(typed, now=NOW)
    assert period.start == utc(start)
    assert period.end - period.start == pytest.approx(max(0, seconds - 0.001), abs=1e-5)


@pytest.mark.parametrize(
    ("typed", "cause"),
    [
        ("", ""),
        ("soon", ""),
        ("utc", ""),
        ("0312", ""),
        ("20261225", ""),
        ("12/25/2026", ""),
        ("03:12 CET", ""),
        ("Dez 25", ""),
        ("Feb 30", "day"),
        ("5", "needs a unit"),
        (3600, "pass '3600s'"),
        ("25:00", "hour must be"),
        ("13pm", "hour must be"),
        ("2026-02-30", "day"),
        ("03:12+99", ""),
        ("9999999999999d", ""),
        ("1798168320000", "seconds since 1970"),
        (float("nan"), "seconds since 1970"),
        pytest.param(10**5000, "seconds since 1970", id="huge"),
        (True, ""),
        (b"03:12", ""),
    ],
)
def test_other_input_is_refused_with_examples(typed: Any, cause: str) -> None:
    with pytest.raises(BadRequest, match=f"^at must be a time, got .*{cause}.*example 03:12"):
        parse_time(typed, "at", now=NOW)
