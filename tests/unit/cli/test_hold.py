"""Tests of `distjob hold`."""

from __future__ import annotations

from datetime import datetime, timedelta
from pathlib import Path
from subprocess import PIPE

import pytest

from distjob import errors
from distjob.cli.app import cli
from distjob.rules.jobs import AsyncJob
from distjob.sync.client import Client
from support.cli import invoke, process


def test_release_hint_quotes_the_vm_name(config: Path) -> None:
    result = invoke("hold", "web 1", "--reason", "x", "--config", config)
    assert result.output.endswith("Release it with: distjob discard 'web 1'\n")


def test_hold_blocks_jobs_until_it_is_discarded(
    config: Path, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SUDO_USER", "eve")
    result = invoke("hold", "vm", "--reason", "new disk", "--until", "2h", "--config", config)
    assert result.exit_code == 0
    assert result.output.endswith("Release it with: distjob discard vm\n")
    with pytest.raises(errors.JobTimeout, match=r"new disk; until \d{4}-.* with 'distjob discard'"):
        client.begin("vm", "modify", wait=0)
    client.begin("vm", "query").end()
    client.begin_agent("vm", "query").end()
    assert invoke("ls", "--orphans", "--config", config).stdout == ""
    assert client.orphans() == []
    listing = invoke("ls", "--held", "--columns", "vm,job,left,phase", "--config", config).output
    [line] = listing.splitlines()[1:]
    assert line.startswith("vm\tasync maintenance\theld by a person\tnew disk; until ")
    again = invoke("hold", "vm", "--reason", "mine", "--config", config)
    assert again.exit_code == 1
    assert 'is already on hold by eve: "new disk; until ' in again.stderr
    aborted = invoke("abort", "vm", "--config", config)
    assert aborted.exit_code == 75
    assert aborted.stderr.endswith("Release it with 'distjob discard'\n")
    discarded = invoke("discard", "vm", "--config", config)
    assert (discarded.exit_code, discarded.stderr) == (0, "")  # reported only once, on stdout
    client.begin("vm", "modify", wait=0).end()


def test_detached_maintenance_job_of_the_libvirt_wrapper_is_no_hold(client: Client) -> None:
    client.begin_async("vm", "maintenance", labels={"_exclusive": "yes"}).detach()
    assert [status.vm for status in client.orphans()] == ["vm"]
    with pytest.raises(errors.JobTimeout, match="adopt it, or check the VM"):
        client.begin("vm", "modify", wait=0)


def test_hold_times_out_while_a_job_is_running(config: Path, client: Client) -> None:
    with client.begin("vm", "modify"):
        args = ("hold", "vm", "--reason", "new disk", "--wait", "0", "--config", config)
        assert invoke(*args).exit_code == 75
    assert client.status("vm").idle


def test_hold_is_ended_if_its_setup_fails(
    config: Path, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_error(*_: object) -> None:
        raise errors.BackendUnavailable("away")

    monkeypatch.setattr("distjob.sync.lease.AsyncJobLease.allow", raise_error)
    assert invoke("hold", "vm", "--reason", "new disk", "--config", config).exit_code == 75
    assert client.status("vm").idle


def test_hold_that_cannot_be_ended_after_a_failure_is_reported(
    config: Path, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_error(*_: object) -> None:
        raise errors.OutcomeUnknown("away")

    monkeypatch.setattr("distjob.sync.lease.AsyncJobLease.allow", raise_error)
    monkeypatch.setattr("distjob.sync.lease.AsyncJobLease.end", raise_error)
    result = invoke("hold", "vm", "--reason", "new disk", "--config", config)
    assert result.exit_code == 75
    assert "away; if the VM stays on hold, run: distjob discard vm" in result.stderr
    assert invoke("discard", "vm", "--config", config).exit_code == 0
    assert client.status("vm").idle


@pytest.mark.parametrize(
    "until",
    ["yesterday", "2020-01-01", "25:00", "0", "9999999d", "1e300", "2099-01-01 10:00-11:00"],
)
def test_until_must_be_a_valid_future_time(config: Path, until: str) -> None:
    args = ("hold", "vm", "--reason", "x", "--until", until, "--config", config)
    assert invoke(*args).exit_code == 2


@pytest.mark.parametrize("words", ["hold vm --reason x --until", "ls --older-than"])
def test_duration_that_could_be_in_months_is_refused(config: Path, words: str) -> None:
    result = invoke(*words.split(), "6M", "--config", config)
    assert result.exit_code == 2
    assert "'6M': the unit M could mean minutes or months" in result.stderr
    assert invoke(*words.split(), "6m", "--config", config).exit_code == 0


def test_until_accepts_duration_date_and_time_of_day(config: Path) -> None:
    hold = cli.get_command(None, "hold")  # type: ignore[arg-type]
    assert hold is not None
    now = datetime.now().astimezone()
    for text, low, high in (
        ("2h", timedelta(hours=2), timedelta(hours=2, minutes=1)),
        (f"{now + timedelta(days=2):%Y-%m-%d}", timedelta(days=1), timedelta(days=2)),
        (f"{now - timedelta(minutes=5):%H:%M}", timedelta(hours=22), timedelta(hours=25)),
    ):
        with hold.make_context("hold", ["vm", "--reason", "x", "--until", text]) as context:
            assert low <= context.params["until"] - now <= high, text


def test_maintenance_job_can_be_begun_through_the_api(client: Client) -> None:
    with client.begin_async("vm", AsyncJob.MAINTENANCE) as lease:
        assert lease.job == "async maintenance"


def test_until_accepts_the_time_that_hold_prints(config: Path) -> None:
    options = ("--reason", "x", "--config", config, "--until")
    first = invoke("hold", "vm-1", *options, "2099-07-01T12:00").stdout
    printed = first.partition("until ")[2].partition('"')[0]
    assert printed.startswith("2099-07-01 12:00 ")
    assert f'until {printed}"' in invoke("hold", "vm-2", *options, printed).stdout


@pytest.mark.parametrize("is_hold", [True, False])
def test_adopt_says_that_it_ends_a_hold(config: Path, client: Client, is_hold) -> None:
    if is_hold:
        invoke("hold", "vm", "--reason", "new disk", "--config", config)
    else:
        client.begin_async("vm", "maintenance", labels={"_exclusive": "yes"}).detach()

    adopted = process("adopt", "vm", "maintenance", "--config", config, "--", "true", stderr=PIPE)

    assert adopted.returncode == 0
    assert ('this ends the manual hold "new disk"' in adopted.stderr) == is_hold
    assert client.status("vm").idle
