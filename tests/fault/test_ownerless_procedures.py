"""The procedures of docs/reference/maintenance.md account for each kind of job without an owner."""

import json
import subprocess
import sys

import pytest

import distjob
from distjob import worker
from support.production import ROOT, blocks_of, shell
from support.wait import until

pytestmark = [pytest.mark.third_tier, pytest.mark.timeout(300)]

PAGE, SQLITE_PAGE = "reference/maintenance.md", "reference/stores/sqlite.md"
WAIT = 120
LISTED_AS = {
    "accepted": "waiting for a worker",
    "detached": "detached",
    "held": "held by a person",
    "orphaned": "orphaned",
    "reserved": "waiting for a step",
}
DIES = """
import os, sys, distjob
jobs = distjob.connect({"sqlite": {"path": "jobs.db"}})
job = jobs.begin_async("orphaned", "backup", on_owner_loss="orphan")
os._exit(0)
"""


@pytest.fixture
def config(tmp_path):
    """Provide the settings of a store that has one job of each kind, on the VMs of `LISTED_AS`."""
    (folder := tmp_path / "old").mkdir()
    file = folder / "distjob.yaml"
    file.write_text(json.dumps({"sqlite": {"path": str(folder / "jobs.db")}}))
    with distjob.connect(file) as jobs:
        subprocess.run([sys.executable, "-c", DIES], cwd=folder, timeout=WAIT, check=True)
        worker.accept(jobs, "accepted", "backup")
        jobs.begin_async("detached", "backup").detach()
        run("distjob hold held --reason repair", file)
        jobs.reserve("reserved", "maintenance", operation="resize-17")
        assert try_step(jobs, "reserved", "resize-17", 1) == "granted"
        until(lambda: jobs.status("orphaned").long.left, WAIT)
    return file


def run(script, config, **variables):
    return shell(script, config.parent, DISTJOB_CONFIG=str(config), **variables).stdout


def rows_of(output):
    titles, *lines = (line.split("\t") for line in output.splitlines())
    return {line[0]: dict(zip(titles, line, strict=True)) for line in lines}


def kinds_in(output):
    return {vm: row["left"] for vm, row in rows_of(output).items()}


def try_step(jobs, vm, operation, number):
    try:
        jobs.begin_step(vm, operation=operation, step=number).end()
    except distjob.StepRefused as refusal:
        return refusal.reason
    return "granted"


def test_change_of_the_store_lists_each_kind_in_the_words_of_the_page(config):
    listing, _ = blocks_of(PAGE, "Changing the store")
    assert kinds_in(shell(listing, config.parents[1]).stdout) == LISTED_AS
    assert set(rows_of(run("distjob ls --orphans", config))) == {"detached", "orphaned"}
    page = (ROOT / "docs" / PAGE).read_text()
    assert [words for words in LISTED_AS.values() if f"`{words}`" not in page] == []


def test_restore_discards_the_jobs_that_had_ended_and_holds_the_vm_of_a_lost_one(config):
    listing, discard, hold = blocks_of(PAGE, "Restoring a backup")
    run(*blocks_of(SQLITE_PAGE, "Back up"), config)
    with distjob.connect(config) as jobs:
        jobs.end_reservation("reserved", operation="resize-17", last_step=3)
        for vm in LISTED_AS.keys() - {"reserved"}:
            jobs.discard(vm)
        jobs.reserve("lost", "maintenance", operation="resize-18")
    run(*blocks_of(SQLITE_PAGE, "Restore"), config)

    output = run(listing, config)
    assert kinds_in(output) == LISTED_AS
    assert rows_of(output)["reserved"]["operation"] == "resize-17"
    for vm, row in rows_of(output).items():
        run(discard, config, VM=vm, TICKET=row["ticket"])
    run(hold, config, VM="lost")

    assert kinds_in(run(listing, config)) == {"lost": "held by a person"}
    with distjob.connect(config) as jobs:
        assert try_step(jobs, "reserved", "resize-17", 1) == "removed"
        with pytest.raises(distjob.StepRefused):
            jobs.reserve("reserved", "maintenance", operation="resize-17")
        assert try_step(jobs, "lost", "resize-18", 1) == "unknown"


def test_open_operation_continues_after_a_restore_with_the_step_number_of_the_backup(config):
    run(*blocks_of(SQLITE_PAGE, "Back up"), config)
    with distjob.connect(config) as jobs:
        assert try_step(jobs, "reserved", "resize-17", 2) == "granted"
    run(*blocks_of(SQLITE_PAGE, "Restore"), config)
    with distjob.connect(config) as jobs:
        results = [try_step(jobs, "reserved", "resize-17", number) for number in (1, 3, 1)]
    assert results == ["granted", "granted", "late"]
