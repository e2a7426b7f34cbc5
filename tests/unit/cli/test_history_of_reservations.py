"""``distjob history`` shows a reservation as one operation with its steps."""

from __future__ import annotations

import json

import pytest

import distjob
from distjob._util import clock
from distjob.cli.history import COLUMNS
from distjob.testing import crash
from support.cli import invoke
from support.leases import keep
from support.wait import until

OPERATION = {"operation": "resize-17"}
STEP_1 = ("resize, step 1", "ended")


@pytest.fixture
def config(config, monkeypatch):
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))
    return config


@pytest.fixture
def connect(config):
    """Return a function that connects with the history. `close` writes a client's entries."""
    config.write_text(config.read_text() + "history: true\n")
    return lambda: distjob.connect(config)


@pytest.fixture
def after_step_1(connect):
    with connect() as client:
        client.reserve("vm", "maintenance", api="resize", **OPERATION)
        client.begin_step("vm", step=1, **OPERATION).end()


def rows(*options):
    _, *lines = invoke("history", "vm", *options).stdout.splitlines()
    found = [dict(zip(COLUMNS, line.split("\t"), strict=True)) for line in lines]
    return [row for row in found if row["outcome"] != "gap"]


def outcomes(*options):
    return [(row["api"], row["outcome"]) for row in rows(*options)]


@pytest.mark.usefixtures("after_step_1")
class TestAfterOneStep:
    def test_operation_waits_for_a_step(self):
        assert outcomes() == [("resize", "running"), STEP_1]
        assert rows()[0]["summary"] == "running: waiting for a step (job name resize-17)"

    @pytest.mark.parametrize(
        ("command", "outcome"),
        [
            ("discard vm", "discarded"),
            ("evict vm --slot async --yes", "evicted"),
        ],
    )
    def test_removal_is_shown_once(self, command, outcome):
        assert invoke(*command.split()).exit_code == 0
        assert outcomes() == [("resize", outcome), STEP_1]
        assert invoke("history", "vm").stdout.count(f"{outcome} by") == 1
        stored = json.loads(invoke("history", "vm", "--json").stdout)["entries"]
        assert sorted(entry["outcome"] for entry in stored) == ["adopted", outcome, outcome]

    def test_eviction_during_a_step_is_shown_once(self, connect):
        with connect() as client:
            keep(client.begin_step("vm", step=2, **OPERATION))
            assert outcomes() == [("resize", "running"), STEP_1, ("resize, step 2", "running")]
            client.evict("vm", [client.status("vm").long.ticket])
        assert outcomes() == [("resize", "evicted"), STEP_1, ("resize, step 2", "lost")]

    def test_end_is_no_step(self, connect):
        with connect() as client:
            client.end_reservation("vm", last_step=1, **OPERATION)
        assert outcomes() == [("resize", "ended"), STEP_1]

    def test_end_by_an_operators_adoption_ends_the_operation(self, connect):
        with connect() as client:
            client.adopt("vm", "maintenance").end()
        assert outcomes() == [("resize", "adopted"), STEP_1]

    def test_step_that_has_reached_its_time_limit_says_so(self, connect):
        with connect() as client:
            keep(client.begin_step("vm", step=2, hold=0.1, **OPERATION))
            until(lambda: client.status("vm").long.left)
        assert rows()[-1]["summary"].startswith("detached: the job reached its hold limit")

    def test_killed_step_is_orphaned_and_the_operation_continues(self, connect):
        with connect() as client:
            keep(client.begin_step("vm", step=2, **OPERATION))
            crash(client)
        steps = [STEP_1, ("resize, step 2", "orphaned")]
        assert outcomes() == [("resize", "running"), *steps]
        with connect() as client:
            client.begin_step("vm", step=2, **OPERATION).end()
            client.end_reservation("vm", last_step=2, **OPERATION)
        assert outcomes() == [("resize", "ended"), *steps, ("resize, step 2", "ended")]

    def test_period_between_two_steps_has_the_operation(self):
        assert outcomes("--since", str(clock.wall() + 60)) == [("resize", "running")]

    def test_next_operation_has_its_own_steps(self, connect):
        with connect() as client:
            client.discard("vm")
            client.reserve("vm", "maintenance", api="move", operation="move-18")
            client.begin_step("vm", step=1, operation="move-18").end()
        later = [("move", "running"), ("move, step 1", "ended")]
        assert sorted(outcomes()) == sorted([("resize", "discarded"), STEP_1, *later])


def test_operation_is_shown_while_the_history_is_off(client):
    client.reserve("vm", "maintenance", api="resize", **OPERATION)
    client.begin_step("vm", step=1, **OPERATION).end()
    assert sorted(outcomes()) == [("resize", "running"), STEP_1]
    assert [row["api"] for row in rows() if row["ended"] == "-"] == ["resize"]
    client.discard("vm")
    assert outcomes() == [("resize", "discarded")]
    result = invoke("history", "vm")
    assert (result.exit_code, "the history is off" in result.stderr) == (1, True)
    assert "only present jobs and reservations are shown" in result.stderr
