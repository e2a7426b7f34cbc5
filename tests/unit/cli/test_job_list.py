"""Tests of the table that `distjob ls` prints on a terminal, and of the columns behind it."""

from __future__ import annotations

import io
import json
import re
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest
from rich.cells import cell_len
from rich.console import Console

from distjob._util import clock
from distjob.cli.output.rows import job_rows, row_color
from distjob.cli.output.tables import JobList, distinct_jobs
from distjob.errors import RecordError
from distjob.protocol.status import unreadable_status
from distjob.rules.jobs import Slot
from distjob.rules.status import JobStatus, VMStatus
from distjob.rules.ticket import Left, Progress
from distjob.sync.client import Client
from support.cli import invoke

UUID = "0b5c2a1e-7d43-4f0a-9c11-5e8f3a6d2b90"
OTHER = "f0e1d2c3-7d43-4f0a-9c11-5e8f3a6d2b90"
ROUTE = {"name": "web-1", "source": "hv1.example.org", "target": "hv2.example.org"}


def job(name: str, **values: Any) -> JobStatus:
    defaults: dict[str, Any] = {
        "slot": Slot.ASYNC if name.startswith("async") else Slot.SYNC,
        "token": 7,
        "api": "migrate3",
        "controller": "ctl-a",
        "host": "ctl1.example.org",
        "pid": 4321,
        "session": "s",
        "seconds": 200.0,
        "alive": True,
        "ticket": name,
    }
    return JobStatus(job=name, **(defaults | values))


def vm(name: str, *jobs: JobStatus) -> VMStatus:
    holders = tuple(one for one in jobs if one.slot)
    waiters = tuple(one for one in jobs if not one.slot)
    return VMStatus(vm=name, version=1, holders=holders, waiters=waiters, mask=None)


def render(width: int, *statuses: VMStatus) -> list[str]:
    console = Console(width=width, record=True, file=io.StringIO())
    console.print(JobList(distinct_jobs(job_rows(statuses))))
    return console.export_text().splitlines()


MIGRATING = vm(
    UUID,
    job(
        "async migration out",
        labels=ROUTE,
        progress=Progress(1.2 * 2**30, 4 * 2**30, "bytes"),
        progress_seconds=190.0,
    ),
    job("modify", slot=None, waits_for=("async migration out",)),
)
ON_HOLD = vm("db-1", job("async maintenance", left=Left.DETACHED, alive=False, phase="new disk"))
ORPHANED = vm(
    "db-2", job("async backup", left=Left.ORPHANED, alive=False, labels={"source": "hv3"})
)
TWO_SLOTS = vm("仮想" * 30, *(job("modify + agent query", slot=s) for s in (Slot.SYNC, Slot.AGENT)))


def test_80_columns_show_name_start_host_route_size_and_age() -> None:
    lines = render(80, ON_HOLD, ORPHANED, MIGRATING)
    assert [re.sub(r"\d\d:\d\d:\d\d", "HH:MM:SS", line) for line in lines] == [
        "vm    job           started  host details",
        "db-1  maintenance   HH:MM:SS ctl1 on hold: new disk",
        "db-2  backup        HH:MM:SS ctl1 orphaned, on hv3",
        "web-1 migration out HH:MM:SS ctl1 hv1->hv2, 1.2/4.0 GiB (3m ago), 30%",
        "web-1 modify        HH:MM:SS ctl1 waits #1 for ctl-a's async migration out",
    ]


@pytest.mark.parametrize("width", [20, 60, 80, 120, 250])
def test_each_job_takes_one_line_at_any_width(width: int) -> None:
    lines = render(width, ON_HOLD, MIGRATING, TWO_SLOTS)
    assert len(lines) == 1 + 4
    assert max(map(cell_len, lines)) <= width


def test_age_of_the_progress_is_shown_at_every_width_from_80() -> None:
    for width in range(80, 200):
        assert "(3m ago)" in render(width, MIGRATING)[1], width


def test_wide_terminal_adds_columns_and_full_host_names() -> None:
    header, migration, _ = render(200, MIGRATING)
    assert (
        " ".join(header.split())
        == "vm id job token started seconds controller host pid api details"
    )
    assert UUID in migration
    assert "hv1.example.org -> hv2.example.org" in migration


def test_reason_for_an_unreadable_record_is_shown_in_full() -> None:
    reason = "it is broken " * 12
    lines = render(80, unreadable_status("vm-7", RecordError(reason)))
    assert " ".join(lines[1:]).split() == ["vm-7", "unreadable:", *reason.split()]


def test_job_older_than_a_day_shows_its_date() -> None:
    _, line = render(80, vm("a", job("modify", seconds=3 * 86_400.0)))
    assert re.search(r" \w+ \d\d \d\d:\d\d ", line)


def test_orphan_is_red_and_a_manual_hold_is_not() -> None:
    assert [row_color(row) for row in job_rows([ON_HOLD, ORPHANED])] == ["yellow", "red"]


@pytest.mark.parametrize(
    ("progress", "age", "expected"),
    [
        (Progress(2**20, 512 * 2**20, "bytes"), 9.0, "1.0/512.0 MiB"),
        (Progress(3 * 2**40, None, "B"), 10.0, "3.0 TiB (10s ago)"),
        (Progress(5, 100, "bytes"), None, "5/100 bytes"),
        (Progress(2**30, None, "pages"), 7_300.0, "1073741824 pages (2h ago)"),
    ],
)
def test_bytes_are_scaled_and_stale_progress_shows_its_age(
    progress: Progress, age: float | None, expected: str
) -> None:
    (row,) = job_rows([vm("a", job("async save", progress=progress, progress_seconds=age))])
    assert row["amount"] == expected


def test_ls_on_a_terminal_sorts_by_the_names_that_it_shows(
    config: Path, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        client.begin(UUID, "modify", labels={"name": "web"}),
        client.begin(OTHER, "modify", labels={"name": "db"}),
    ):
        piped = invoke("ls", "--config", config).stdout
        for module in ("ls", "output.jobs"):
            monkeypatch.setattr(f"distjob.cli.{module}.shows_table", lambda *_, **__: True)
        table = invoke("ls", "--config", config).stdout
    assert [line.split()[0] for line in piped.splitlines()] == ["vm", UUID, OTHER]
    assert [line.split()[0] for line in table.splitlines()] == ["vm", "db", "web"]


def test_scripts_get_unscaled_progress_and_can_select_the_new_columns(
    config: Path, client: Client
) -> None:
    before = clock.wall()
    with client.begin_async(UUID, "migration out", labels=ROUTE) as lease:
        lease.set_progress(2**30, 2**32, "bytes")
        columns = "vm,progress,name,source,target,started,progress_seconds"
        line = invoke("ls", "--no-header", "--columns", columns, "--config", config).stdout
        (data,) = json.loads(invoke("ls", "--json", "--config", config).stdout)["vms"]
    *values, started, age = line.split("\t")
    assert values == [UUID, "1073741824/4294967296 bytes, 25%", *ROUTE.values()]
    assert before - 1 <= datetime.fromisoformat(started).timestamp() <= clock.wall()
    assert float(age) >= 0
    assert 0 <= data["holders"][0]["progress_seconds"] <= data["holders"][0]["seconds"]


def test_a_label_does_not_hide_the_name_of_a_vm() -> None:
    snapshot = job("async snapshot", labels={"name": "nightly"})
    assert render(80, vm("vm-1", snapshot))[1].startswith("vm-1 ")
    assert render(80, vm(UUID, snapshot))[1].split()[:2] == ["nightly", UUID[:8]]


def test_vms_with_the_same_label_differ_even_if_the_details_are_cut_off() -> None:
    _, *lines = render(80, vm(UUID, *MIGRATING.holders), vm(OTHER, *MIGRATING.holders))
    assert [line.split()[1] for line in lines] == [UUID[:8], OTHER[:8]]
