"""An operator sees the operation and step of a reserved job, and the commands say what they do."""

from __future__ import annotations

import io
import json
from uuid import UUID

import pytest
from rich.console import Console

import distjob
from distjob._util import clock
from distjob.cli.output.rows import job_rows, row_color
from distjob.cli.output.tables import JobList, JobTable
from distjob.testing import crash
from support.cli import invoke, process
from support.leases import keep

OPERATION = "[red]resize-17"


@pytest.fixture
def config(config, monkeypatch):
    config.write_text(config.read_text() + "history: true\ncontroller: ctl\n")
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))
    return config


@pytest.fixture
def ticket(client):
    return client.reserve("vm", "maintenance", operation=OPERATION, limits={"pool": 2})


def step(client, number):
    return keep(client.begin_step("vm", operation=OPERATION, step=number))


def render(table, client) -> str:
    console = Console(width=100, record=True, file=io.StringIO())
    console.print(table(job_rows(client.list())))
    return " ".join(console.export_text().split())


def columns(names, *options) -> list[str]:
    return invoke("ls", "--no-header", "--columns", names, *options).stdout.rstrip("\n").split("\t")


def test_tables_show_the_operation_its_step_and_the_time_without_an_owner(
    client, ticket, monkeypatch
):
    def assert_shown(in_status, in_list):
        assert f"reserved for operation '{OPERATION}', {in_status}" in render(JobTable, client)
        assert f"{OPERATION}, {in_list}" in render(JobList, client)

    assert_shown("before its first step, without an owner", "no step yet, no owner for")
    now = round(clock.wall()) + 1000.0
    monkeypatch.setattr(clock, "wall", lambda: now)
    with step(client, 0):
        assert_shown("in step 0", "in step 0")
        assert columns("step,unowned_seconds,left") == ["0", "-", "-"]
    now += 200
    assert_shown("after step 0, without an owner for 200.0 s", "after step 0, no owner for 3m")
    assert f"reservation's ticket {ticket}" in render(JobTable, client)
    assert columns("operation,unowned_seconds,reservation_ticket") == [OPERATION, "200.0", ticket]


@pytest.mark.parametrize("command", ["status", "ls"])
def test_json_and_its_schema_have_the_reservation(client, ticket, command):
    step(client, 2).end()
    client.begin_async("other", "backup").detach()
    other, vm = (each["holders"][0] for each in json.loads(invoke(command, "--json").stdout)["vms"])
    left_at = client.status("vm").long.reservation.left_at
    expected = {"operation": OPERATION, "ticket": ticket, "step": 2, "left_at": left_at}
    assert (vm["reservation"], other["reservation"]) == (expected, None)
    schema = json.loads(invoke("schema", "status").stdout)
    assert set(schema["$defs"]["Reservation"]["properties"]) == set(expected)


@pytest.mark.usefixtures("ticket")
@pytest.mark.parametrize("has_crashed", [False, True])
def test_job_between_steps_and_its_permit_need_no_operator(client, config, has_crashed):
    with distjob.connect(config) as owner:
        lease = step(owner, 1)
        crash(owner) if has_crashed else lease.end()
    for options in ["--orphans"], ["--held"], ["--orphans", "--resources"]:
        assert invoke("ls", *options).stdout == ""
    assert columns("left") == columns("left", "--resources") == ["waiting for a step"]
    assert invoke("status").stdout.count("\twaiting for a step\t") == 2
    assert [row_color(row) for row in job_rows(client.list())] == ["dim"]


def test_permit_of_a_job_that_is_only_detached_needs_an_operator(client):
    client.begin_async("vm", "backup", limits={"pool": 2}).detach()
    assert columns("left", "--orphans", "--resources") == ["detached"]


@pytest.mark.parametrize("command", ["abort", "discard", "evict --yes"])
def test_command_takes_the_lasting_ticket_and_names_the_operation(client, ticket, command):
    step(client, 1).end()
    other = client.reserve("other", "maintenance", operation="other")
    assert invoke(*command.split(), "vm", "--ticket", other).exit_code == 1
    result = invoke(*command.split(), "vm", "--ticket", ticket)
    assert result.exit_code == 0
    assert "check it now" in result.stderr if command == "discard" else result.stderr == ""
    assert f"operation '{OPERATION}'" in result.stdout
    assert "detached" not in result.stdout
    if command == "abort":
        with step(client, 2) as lease:
            assert lease.abort_requested
    else:
        with pytest.raises(distjob.StepRefused):
            step(client, 2)


def test_evict_follows_a_new_step_only_with_the_lasting_ticket(client, ticket, monkeypatch):
    monkeypatch.setattr("distjob.cli.evict._confirm", lambda *_: step(client, 1).end())
    result = invoke("evict", "vm", "--slot", "async")
    assert (result.exit_code, "has had a new owner" in result.stderr) == (1, True)
    result = invoke("evict", "vm", "--ticket", ticket)
    assert (result.exit_code, result.stderr, client.status("vm").idle) == (0, "", True)


@pytest.mark.usefixtures("ticket")
def test_hold_times_out_and_names_the_operation():
    result = invoke("hold", "vm", "--reason", "new disk", "--wait", "0")
    assert (result.exit_code, f"reserved for operation '{OPERATION}'" in result.stderr) == (
        75,
        True,
    )
    assert "adopt or discard" not in result.stderr


@pytest.mark.second_tier
def test_adopt_says_that_the_operation_loses_the_vm_if_the_command_succeeds(client, ticket):
    def adopt(command):
        words = "adopt", "vm", "maintenance", "--ticket", ticket, "--", command
        return process(*words, capture_output=True).stderr

    assert f"reserved for operation '{OPERATION}'" in adopt("false")
    step(client, 1).end()
    assert "the operation loses the VM" in adopt("true")
    assert client.status("vm").idle


def test_name_of_a_stopped_guest_gets_a_hint_that_finds_its_reserved_job(client):
    client.reserve(vm := str(UUID(int=7)), "maintenance", operation=OPERATION)
    assert "give its UUID (see distjob ls)" in invoke("discard", "web-1").stderr
    assert vm in invoke("ls").stdout
