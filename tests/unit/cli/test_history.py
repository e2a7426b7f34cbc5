"""Tests of ``distjob history``: its lines, its table, its JSON and its hints."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jsonschema
import pytest
from rich.cells import cell_len
from rich.console import Console

from distjob.cli.history import COLUMNS, history_rows
from distjob.cli.output.tables import HistoryTable
from distjob.history.rules import History, HistoryEntry, HistoryGap, Outcome
from distjob.placement.host import Host
from distjob.rules.jobs import Slot
from distjob.sync.client import Client, connect
from support.cli import invoke

UUID = "6695eb01-f6a4-8304-79aa-97f2502e193f"
NOON = 1_700_049_600.0


@pytest.fixture(autouse=True)
def settings(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))


@pytest.fixture
def recorder(config: Path) -> Iterator[Client]:
    """Provide a client that records its jobs, unlike the commands. Closing it writes them."""
    path = config.with_name("recording.yaml")
    path.write_text(config.read_text() + "controller: ctl-a\nhistory: {keep: 3}\n")
    with connect(path) as client:
        yield client


def lines(*args: str) -> list[dict[str, str]]:
    result = invoke("history", *args)
    assert result.exit_code == 0, result.stderr
    header, *rows = result.stdout.splitlines() or ["\t".join(COLUMNS)]
    return [dict(zip(header.split("\t"), row.split("\t"), strict=True)) for row in rows]


def test_lines_show_each_job_with_its_outcome(recorder: Client) -> None:
    with recorder.begin("vm", "modify", api="attach") as first:
        pass
    with pytest.raises(KeyError), recorder.begin("vm", "suspend"):
        raise KeyError
    recorder.close()
    ended, failed = lines("vm")
    assert (ended["api"], ended["controller"], ended["outcome"]) == ("attach", "ctl-a", "ended")
    assert ended["token"] == str(first.token)
    assert (failed["job"], failed["summary"]) == ("suspend", "failed: KeyError")


def test_at_and_since_select_a_period_and_an_empty_result_shows_it(recorder: Client) -> None:
    recorder.begin("vm", "modify").end()
    recorder.close()
    [entry] = lines("vm", "--since", "1h")
    assert lines("vm", "--at", entry["granted"][:16]) == [entry]
    assert lines("vm", "--since", "2200-01-01") == []
    result = invoke("history", "vm", "--at", "2020-01-02 03:12")
    assert result.stdout == ""
    assert "has no recorded jobs from 2020-01-02 03:12:00 " in result.stderr
    assert " to 2020-01-02 03:12:59 " in result.stderr


def test_removed_entries_are_mentioned(recorder: Client) -> None:
    for _ in range(4):
        recorder.begin("vm", "modify").end()
    recorder.close()
    assert len(lines("vm")) == 3
    assert "were removed, because of history.keep" in invoke("history", "vm").stderr


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_history_that_is_off_gets_a_hint(options: tuple[str, ...]) -> None:
    result = invoke("history", "vm", *options)
    assert result.exit_code == 1
    assert "the history is off" in result.stderr
    assert "history: {keep: 200, max_age: 30d}" in result.stderr


@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("--at", "teatime"), "--at must be a time, got 'teatime'"),
        (("--since", "25:00"), "--since must be a time"),
        (("--at", "yesterday", "03:12"), "put a time with spaces in quotes"),
    ],
)
def test_invalid_time_is_a_usage_error(args: tuple[str, ...], message: str) -> None:
    result = invoke("history", "vm", *args)
    assert (result.exit_code, message in result.stderr) == (2, True)


def test_name_of_a_guest_is_resolved_unless_literal(client: Client, recorder: Client) -> None:
    Host(client, "host-a").start(UUID, "web-1")
    recorder.begin(UUID, "modify", api="on the guest").end()
    recorder.begin("web-1", "modify", api="on the name").end()
    recorder.close()
    assert [line["api"] for line in lines("web-1")] == ["on the guest"]
    assert [line["api"] for line in lines("web-1", "--literal")] == ["on the name"]


def test_json_matches_its_schema(recorder: Client) -> None:
    recorder.begin("vm", "modify").end()
    recorder.close()
    printed = json.loads(invoke("history", "vm", "--json").stdout)
    jsonschema.validate(printed, json.loads(invoke("schema", "history").stdout))
    assert [(entry["job"], entry["summary"]) for entry in printed["entries"]] == [
        ("modify", "ended")
    ]


def entry(requested: float, outcome: Outcome, **fields: Any) -> HistoryEntry:
    owner: dict[str, Any] = {"controller": "ctl-a", "host": "hv1.example.org", "pid": 7}
    return HistoryEntry(
        ticket="t",
        job="async migration out",
        slots=(Slot.ASYNC,),
        requested=requested,
        outcome=outcome,
        **owner,
        **fields,
    )


WITH_GAP = History(
    vm="vm",
    entries=(
        entry(NOON, Outcome.ENDED, api="[red]a\x1b[2J", granted=NOON + 8, ended=NOON + 195),
        entry(NOON + 86_400, Outcome.EVICTED, api="b", ended=NOON + 93_720, reason="stuck " * 12),
    ),
    gaps=(HistoryGap(start=NOON + 200, end=NOON + 210, controller="ctl-b", reason="it died"),),
)


def test_gap_is_a_row_between_the_entries() -> None:
    rows = history_rows(WITH_GAP)
    assert [row["outcome"] for row in rows] == ["ended", "gap", "evicted"]
    assert [(row["waited"], row["held"]) for row in rows[::2]] == [
        ("8.0s", "3m07s"),
        ("2h02m", "-"),
    ]


@pytest.mark.parametrize("width", [60, 80, 200])
def test_table_fits_the_terminal_and_loses_no_text(width: int) -> None:
    console = Console(width=width, file=io.StringIO())
    with console.capture() as captured:
        console.print(HistoryTable(history_rows(WITH_GAP)))
    text = " ".join(captured.get().split())
    assert max(map(cell_len, captured.get().splitlines())) <= width
    assert "GAP until" in text
    assert "entries of ctl-b may be missing: it died" in text
    assert "[red]a\\x1b[2J" in text
    assert (text.count("stuck"), text.count("ctl-a"), text.count("2023-11-")) == (12, 2, 2)
