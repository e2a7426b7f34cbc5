"""Times as people type them."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator
from datetime import UTC, date, datetime, timedelta, timezone
from typing import Any

import pytest

from distjob import BadRequest
from distjob.cli import history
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
        ("2026-10-25 02:30 CEST", "2026-10-25 00:30", 60),
        ("2026-10-25 02:30 CET", "2026-10-25 01:30", 60),
        ("2026-10-25 Sunday, CET", "2026-10-24 22:00", 90_000),  # a heading of `distjob history`
        ("03:12 CET", "2026-12-26 02:12", 60),
        ("03:12 UTC-04:00", "2026-12-26 07:12", 60),
        ("2026-12-25T03:12-03:30", "2026-12-25 06:42", 60),
        ("2026-12-25T03:12-04:00", "2026-12-25 07:12", 60),
        ("2026-12-25 03:12 -03", "2026-12-25 06:12", 60),  # `distjob hold` in Brazil
        ("Dec 25 03:12:07.123456", "2026-12-25 02:12:07.123456", 0),
        ("1 week ago", "2026-12-19 09:00", 0),
        ("a week ago", "2026-12-19 09:00", 0),
        ("2 weeks 1 day ago", "2026-12-11 09:00", 0),
        ("1w2d", "2026-12-17 09:00", 0),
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
    "printed",
    [
        "2026-03-03 15:12:07 CET",  # distjob history
        "Tue Mar  3 15:12:07 CET 2026",  # date
        "Tue Mar  3 14:12:07 UTC 2026",
        "Tue Mar  3 11:12:07 -03 2026",
        "Tue Mar  3 03:12:07 PM CET 2026",
        "Tue 03 Mar 2026 03:12:07 PM CET",
        "Tue  3 Mar 14:12:07 GMT 2026",
        "Di 3. Mär 15:12:07 CET 2026",
        "mar. 03 mars 2026 15:12:07 CET",
        "mar 03 mar 2026 15:12:07 CET",
        "mar 3 mar 2026, 15:12:07, CET",
        "ter 03 mar 2026 11:12:07 -03",
        "di  3 mrt 2026 15:12:07 CET",
        "2026年  3月  3日 火曜日 15:12:07 CET",
        "2026年 03月 03日 星期二 15:12:07 CET",
        "Tue, 03 Mar 2026 09:12:07 -0500",  # date -R
        "2026-03-03 09:12:07-05:00",  # date --rfc-3339=seconds
        "Tue 2026-03-03 15:12:07 CET",  # systemctl status
        "since Tue 2026-03-03 15:12:07 CET; 9 months 24 days ago",
        "Mar 03 15:12:07",  # journalctl
        "Mär 03 15:12:07",
        "2026-03-03T09:12:07-0500",
        "3 March 2026, 3:12:07\u202fPM",  # a browser
    ],
)
def test_a_pasted_time_selects_its_second(printed: str) -> None:
    period = parse_time(printed, now=NOW)
    assert (period.start, round(period.end - period.start)) == (utc("2026-03-03 14:12:07"), 1)


@pytest.mark.parametrize("zone", ["CET-1CEST,M3.5.0,M10.5.0/3", "<-03>3", "<+0545>-5:45", "UTC0"])
@pytest.mark.parametrize("moment", ["2026-10-25 00:30:07", "2026-10-25 01:30:07"])
def test_the_output_of_date_and_of_distjob_is_read_back(zone, moment, monkeypatch):
    monkeypatch.setenv("TZ", zone)
    monkeypatch.setenv("LC_ALL", "C")
    time.tzset()
    printed = [
        subprocess.check_output(["date", "-d", f"@{utc(moment)}", *options], text=True)
        for options in ([], ["-R"], ["-Ins"], ["--rfc-3339=seconds"], ["+%a %F %T %Z"])
    ]
    for text in (*printed, history._format_time(utc(moment)), history._iso(utc(moment))):
        assert parse_time(text, now=NOW).start == utc(moment), text


def test_an_abbreviation_belongs_to_the_given_zone():
    """The history page passes the browser's zone."""
    india = timezone(timedelta(hours=5.5), "IST")
    assert parse_time("03:12 IST", now=NOW, zone=india).start == utc("2026-12-25 21:42")
    with pytest.raises(BadRequest, match="CET is not the local zone"):
        parse_time("03:12 CET", now=NOW, zone=india)


@pytest.mark.parametrize(
    ("typed", "cause"),
    [
        ("", ""),
        ("soon", ""),
        ("utc", ""),
        ("0312", ""),
        ("20261225", ""),
        ("12/25/2026", ""),
        ("03:12 IST", "IST is not the local zone.*as an offset"),
        ("2026-07-01 03:12 CET", "which is CEST at that time"),
        ("03:12 CET+01", "not both"),
        ("Mon Dec 25 03:12:00 CET 2026", "2026-12-25 is a Friday"),
        ("Fri 03:12", ""),
        ("10:00-11:00", "two times"),
        ("10:00 -11:00", "two times"),
        ("10:00-11", "two times"),
        ("9am-11", "two times"),
        ("10:00:00-11:00", "two times"),
        ("yesterday 10:00-11:00", "two times"),
        ("2026-12-25 10:00-11:00", "two times"),
        ("Dec 25 10:00-1100", "two times"),
        ("2026-12-25 at 10:00-11:00", "two times"),
        ("2026-12-25 10:00:00-10:05", "two times"),
        ("2026-12-25T10:00-18:00", "two times"),
        ("10:00 -1130", "two times"),
        ("10:00Z-11:00", "two times"),
        ("2026-12-10-12", "two times"),
        ("10:00 - 11:00", "only one time"),
        ("2026-12-25 10:00:00-11:00:00", "only one time"),
        ("2026-12-25 10:00:00 to 11:00:00", "only one time"),
        ("Dec 10-12", ""),
        ("Dec 25 0312", ""),
        ("5 ago", ""),
        ("last week", ""),
        ("1 month ago", "differ in length"),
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
