"""`distjob hold`: a person keeps jobs off a VM."""

from __future__ import annotations

from datetime import datetime, timedelta
from pathlib import Path

import pytest

from distjob import errors
from distjob.cli.app import cli
from distjob.client import Client
from distjob.rules.jobs import AsyncJob
from support.cli import invoke


def test_how_to_end_a_hold_can_be_pasted(config: Path) -> None:
    made = invoke("hold", "web 1", "--reason", "x", "--config", config)
    assert made.output.endswith("To end it: distjob discard 'web 1'\n")


def test_a_hold_keeps_jobs_off_until_it_is_discarded(
    config: Path, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SUDO_USER", "eve")
    made = invoke("hold", "vm", "--reason", "new disk", "--until", "2h", "--config", config)
    assert made.exit_code == 0
    assert made.output.endswith("To end it: distjob discard vm\n")
    with pytest.raises(errors.JobTimeout, match=r"new disk; until \d{4}-.* by 'distjob discard'"):
        client.begin("vm", "modify", wait=0)
    client.begin("vm", "query").end()
    client.begin_agent("vm", "query").end()
    assert invoke("ls", "--orphans", "--config", config).stdout == ""
    shown = invoke("ls", "--held", "--columns", "vm,job,left,phase", "--config", config).output
    [line] = shown.splitlines()[1:]
    assert line.startswith("vm\tasync maintenance\theld by a person\tnew disk; until ")
    again = invoke("hold", "vm", "--reason", "mine", "--config", config)
    assert again.exit_code == 1
    assert "is held already: held by eve: " in again.stderr
    asked = invoke("abort", "vm", "--config", config)
    assert asked.exit_code == 75
    assert asked.stderr.endswith("by a person: it ends by 'distjob discard'\n")
    gone = invoke("discard", "vm", "--config", config)
    assert (gone.exit_code, gone.stderr) == (0, "")  # it is said once, on stdout
    client.begin("vm", "modify", wait=0).end()


def test_a_hold_waits_for_the_job_that_runs(config: Path, client: Client) -> None:
    with client.begin("vm", "modify"):
        words = ("hold", "vm", "--reason", "new disk", "--wait", "0", "--config", config)
        assert invoke(*words).exit_code == 75
    assert client.status("vm").idle


def test_a_hold_that_can_not_say_why_is_none(
    config: Path, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise errors.BackendUnavailable("away")

    monkeypatch.setattr("distjob.lease.AsyncJobLease.allow", refuse)
    assert invoke("hold", "vm", "--reason", "new disk", "--config", config).exit_code == 75
    assert client.status("vm").idle


def test_a_hold_that_may_have_stayed_is_told(
    config: Path, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise errors.OutcomeUnknown("away")

    monkeypatch.setattr("distjob.lease.AsyncJobLease.allow", refuse)
    monkeypatch.setattr("distjob.lease.AsyncJobLease.end", refuse)
    result = invoke("hold", "vm", "--reason", "new disk", "--config", config)
    assert result.exit_code == 75
    assert "away; if a hold without a reason stays: distjob discard vm" in result.stderr
    assert invoke("discard", "vm", "--config", config).exit_code == 0
    assert client.status("vm").idle


@pytest.mark.parametrize("until", ["yesterday", "2020-01-01", "25:00", "0", "9999999d", "1e300"])
def test_a_hold_ends_in_time_to_come(config: Path, until: str) -> None:
    words = ("hold", "vm", "--reason", "x", "--until", until, "--config", config)
    assert invoke(*words).exit_code == 2


def test_moments_as_people_write_them(config: Path) -> None:
    hold = cli.get_command(None, "hold")  # type: ignore[arg-type]
    assert hold is not None
    now = datetime.now().astimezone()
    for said, low, high in (
        ("2h", timedelta(hours=2), timedelta(hours=2, minutes=1)),
        (f"{now + timedelta(days=2):%Y-%m-%d}", timedelta(days=1), timedelta(days=2)),
        (f"{now - timedelta(minutes=5):%H:%M}", timedelta(hours=22), timedelta(hours=25)),
    ):
        with hold.make_context("hold", ["vm", "--reason", "x", "--until", said]) as context:
            assert low <= context.params["until"] - now <= high, said


def test_maintenance_is_a_type_of_job_like_others(client: Client) -> None:
    with client.begin_async("vm", AsyncJob.MAINTENANCE) as lease:
        assert lease.job == "async maintenance"
