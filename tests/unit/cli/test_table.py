"""The table of jobs, on screens of every size."""

from __future__ import annotations

import io
import re
from typing import Any

import pytest
from rich.console import Console
from rich.text import Text

from distjob.cli.demo.processes import beside
from distjob.cli.rows import COLUMNS, rows_of
from distjob.cli.table import Jobs, Screenful
from distjob.errors import RecordError
from distjob.protocol.status import unreadable_status


def _row(vm: str, **facts: str) -> dict[str, str]:
    return dict.fromkeys(COLUMNS, "-") | {"vm": vm, "slot": "sync", "job": "modify"} | facts


def _drawn(what: Any, width: int, height: int = 24) -> list[str]:
    console = Console(width=width, height=height, record=True, file=io.StringIO())
    console.print(what, height=height)
    return console.export_text().splitlines()


@pytest.mark.parametrize("count", [0, 1, 22, 23, 24, 60, 5000])
@pytest.mark.parametrize("trouble", ["", "the store is away " * 10])
def test_the_screen_says_what_it_leaves_out(count: int, trouble: str) -> None:
    screen = Screenful()
    rows = [_row(f"vm-{number}", phase="copying") for number in range(count)]
    rows[:1] = [_row("vm-0", phase="copying", progress="1/2", lets_in="query")][:count]
    screen.rows, screen.trouble = rows, trouble
    drawn = [line for line in _drawn(screen, 80) if line.strip()]
    assert len(drawn) <= 24
    shown = sum("vm-" in line for line in drawn)
    assert sum("phase copying" in line for line in drawn) == shown, "a job is shown whole"
    if shown < count:
        assert drawn[-1].startswith(f"{count - shown} more: ")
        assert len(drawn) >= 23, "a job that would have fitted is left out"
    assert not trouble or sum("the store is away" in line for line in drawn) >= 2


@pytest.mark.parametrize("terminal", [True, False])
def test_long_lines_of_the_demo(terminal: bool) -> None:
    console = Console(
        width=40, force_terminal=terminal, soft_wrap=True, record=True, file=io.StringIO()
    )
    lead = Text("1.00 s ctl-a ")
    console.print(lead + beside(lead, "holds the job, " * 5, console))
    lines = [line.rstrip() for line in console.export_text().splitlines()]
    assert " ".join("".join(lines).split()).count("holds the job,") == 5
    if terminal:
        assert all(len(line) <= 40 for line in lines)
        assert {len(line) - len(line.lstrip()) for line in lines[1:]} == {len(lead)}
    else:
        assert len(lines) == 1


@pytest.mark.parametrize("width", [40, 80, 140, 200])
def test_names_of_vms_are_whole(width: int) -> None:
    name = "web-frontend-prod-01.example"
    facts = {"controller": "controller-of-the-east", "host": "host-17.example", "token": "9" * 16}
    drawn = "\n".join(_drawn(Jobs([_row(name, **facts)]), width))
    if width > 40:
        assert name in drawn
    else:
        assert name in re.sub(r" +.*\n", "", drawn.partition("\n")[2]).replace(" ", "")
    assert "…" not in drawn


@pytest.mark.parametrize("length", [4, 36, 70])
@pytest.mark.parametrize("width", [60, 80, 100, 110, 140, 250])
def test_nothing_of_a_job_is_cut(width: int, length: int) -> None:
    facts = {"controller": "C" * 34, "job": "J" * 19, "api": "A" * 11, "phase": "P" * 100}
    drawn = "\n".join(_drawn(Jobs([_row("V" * length, **facts)]), width))
    assert {letter: drawn.count(letter) for letter in "VCJAP"} == {
        "V": length, "C": 34, "J": 19, "A": 11, "P": 100
    }  # fmt: skip


@pytest.mark.parametrize("width", [60, 140])
def test_why_a_record_can_not_be_read_stands_below_the_vm(width: int) -> None:
    rows = rows_of([unreadable_status("vm-7", RecordError("it is broken: delete it"))])
    drawn = _drawn(Jobs(rows), width)
    assert drawn[1].split() == ["vm-7", "?", "unreadable"]
    assert drawn[2].strip() == "it is broken: delete it"
