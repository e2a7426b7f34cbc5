"""Tests of the job table at various terminal sizes."""

from __future__ import annotations

import io
import re
from typing import Any

import pytest
from rich.console import Console
from rich.text import Text

from distjob.cli.demo.processes import wrap_after
from distjob.cli.output.rows import COLUMNS, EXTRA_COLUMNS, TABLE_KEYS, job_rows
from distjob.cli.output.tables import JobTable, WatchScreen
from distjob.errors import RecordError
from distjob.protocol.status import unreadable_status
from support.growth import count_lines


def _row(vm: str, **values: str) -> dict[str, str]:
    empty = dict.fromkeys((*COLUMNS, *EXTRA_COLUMNS, *TABLE_KEYS), "-")
    return empty | {"vm": vm, "slot": "sync", "job": "modify"} | values


def _render(renderable: Any, width: int, height: int = 24) -> list[str]:
    console = Console(width=width, height=height, record=True, file=io.StringIO())
    console.print(renderable, height=height)
    return console.export_text().splitlines()


@pytest.mark.parametrize("count", [0, 1, 22, 23, 24, 60, 5000])
@pytest.mark.parametrize("error", ["", "the store is away " * 10])
def test_watch_screen_fits_the_height_and_counts_omitted_jobs(count: int, error: str) -> None:
    screen = WatchScreen()
    rows = [_row(f"vm-{number}", phase="copying") for number in range(count)]
    rows[:1] = [_row("vm-0", phase="copying", progress="1/2", lets_in="query")][:count]
    screen.rows, screen.error = rows, error
    rendered = [line for line in _render(screen, 80) if line.strip()]
    assert len(rendered) <= 24
    visible = sum("vm-" in line for line in rendered)
    assert sum("copying" in line for line in rendered) == visible, "a job is only partly shown"
    if visible < count:
        assert rendered[-1].startswith(f"{count - visible} more: ")
        assert len(rendered) >= 23, "a job that would have fitted is left out"
    assert not error or sum("the store is away" in line for line in rendered) >= 2


@pytest.mark.parametrize("terminal", [True, False])
def test_long_demo_lines_are_wrapped_only_on_a_terminal(terminal: bool) -> None:
    console = Console(
        width=40, force_terminal=terminal, soft_wrap=True, record=True, file=io.StringIO()
    )
    prefix = Text("1.00 s ctl-a ")
    console.print(prefix + wrap_after(prefix, "holds the job, " * 5, console))
    lines = [line.rstrip() for line in console.export_text().splitlines()]
    assert " ".join("".join(lines).split()).count("holds the job,") == 5
    if terminal:
        assert all(len(line) <= 40 for line in lines)
        assert {len(line) - len(line.lstrip()) for line in lines[1:]} == {len(prefix)}
    else:
        assert len(lines) == 1


@pytest.mark.parametrize("width", [40, 80, 140, 200])
def test_vm_name_is_never_truncated(width: int) -> None:
    name = "web-frontend-prod-01.example"
    values = {"controller": "controller-of-the-east", "host": "host-17.example", "token": "9" * 16}
    rendered = "\n".join(_render(JobTable([_row(name, **values)]), width))
    if width > 40:
        assert name in rendered
    else:
        assert name in re.sub(r" +.*\n", "", rendered.partition("\n")[2]).replace(" ", "")
    assert "…" not in rendered


@pytest.mark.parametrize("length", [4, 36, 70])
@pytest.mark.parametrize("width", [40, 60, 80, 100, 110, 140, 250])
def test_job_values_are_never_truncated(width: int, length: int) -> None:
    values = {"controller": "C" * 34, "job": "J" * 19, "api": "A" * 11, "phase": "P" * 100}
    rendered = "\n".join(_render(JobTable([_row("V" * length, **values)]), width))
    expected = {"V": length, "C": 34, "J": 19, "A": 11, "P": 100}
    assert {letter: rendered.count(letter) for letter in "VCJAP"} == expected


@pytest.mark.parametrize("width", [60, 140])
def test_error_of_an_unreadable_record_is_shown_below_the_vm(width: int) -> None:
    rows = job_rows([unreadable_status("vm-7", RecordError("it is broken: delete it"))])
    rendered = _render(JobTable(rows), width)
    assert rendered[1].split() == ["vm-7", "?", "unreadable"]
    assert rendered[2].strip() == "it is broken: delete it"


@pytest.mark.parametrize("slot", ["sync", "async", "resource", "-"])
@pytest.mark.parametrize("width", [72, 80, 100, 110, 200])
def test_host_pid_and_tickets_are_shown_unbroken(width: int, slot: str) -> None:
    host = "controller-17.rack-4.frankfurt-2.compute.internal.example.com"
    values = {"host": host, "pid": "4194303", "ticket": "e" * 32 + ".12.3456"}
    row = _row("V" * 36, slot=slot, controller=host, accepted_ticket="a" * 33, **values)
    rendered = "\n".join(_render(JobTable([row]), width))
    for name, value in (*values.items(), ("accepted job's ticket", "a" * 33)):
        assert f"{name} {value}" in rendered


def test_rows_that_fit_skip_the_slow_layout_of_rich() -> None:
    def layout_lines(count: int) -> int:
        table = JobTable([_row(f"vm-{number}", phase="copying") for number in range(count)])
        return count_lines(lambda: _render(table, 80), "rich.table", "rich.text", "rich.padding")

    assert layout_lines(20) == layout_lines(1)
