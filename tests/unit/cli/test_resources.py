"""Tests of resources in ``status``, ``ls``, ``evict``, ``sweep`` and ``config``."""

from __future__ import annotations

import json
import sqlite3
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing
from functools import partial
from pathlib import Path

import jsonschema
import pytest
from msgspec.structs import replace

from distjob import AsyncJobLease, connect, errors
from distjob._util.keys import RESOURCES
from distjob.cli.output.rows import job_rows
from distjob.cli.output.tables import print_table
from distjob.config import load
from distjob.sync.client import Client
from distjob.testing import crash
from support.cli import invoke, process
from support.leases import keep
from support.wait import until


@pytest.fixture(autouse=True)
def settings(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))


@pytest.fixture
def busy(client: Client) -> Iterator[Client]:
    """Provide a client with a job on "vm", both permits of "builds", and a waiter for those."""
    with (
        ThreadPoolExecutor(1) as pool,
        client.begin("vm", "modify"),
        client.acquire("builds", limit=2, api="first"),
        client.acquire("builds", limit=5, api="second") as second,
    ):
        waiter = pool.submit(client.acquire, "builds", limit=2, wait=60)
        until(lambda: client.resource("builds").waiters)
        yield client
        second.end()
        waiter.result().end()


def output(*args: str) -> list[list[str]]:
    result = invoke(*args, "--no-header")
    assert result.exit_code == 0, result.stderr
    return [line.split("\t") for line in result.stdout.splitlines()]


@pytest.mark.parametrize("command", ["status", "ls"])
def test_resources_follow_the_vms(busy: Client, command: str) -> None:
    job = [["vm", "holds", "sync", "modify"]]
    permits = [["builds", state, "resource", "shared"] for state in ("holds", "holds", "waits")]
    for args, expected in [
        ((), job + permits),
        (("vm",), job),
        (("builds",), permits),
        (("--resources",), permits),
        (("--resource", "vm"), []),
    ]:
        assert [line[:4] for line in output(command, *args)] == expected, args


def test_script_that_selects_columns_gets_resources_only_on_request(busy: Client) -> None:
    assert output("ls", "--columns", "vm") == [["vm"]]
    assert output("ls", "--columns", "limit", "--resources") == [["2"], ["5"], ["2"]]
    assert output("ls", "--columns", "resource") == [["-"], *[["builds"]] * 3]


def test_filters_apply_to_resources(busy: Client) -> None:
    assert {line[0] for line in output("ls", "--waiting")} == {"builds"}
    assert output("ls", "--controller", "another") == []


def test_json_lists_resources_apart_from_vms_and_matches_its_schema(busy: Client) -> None:
    printed = json.loads(invoke("ls", "--json").stdout)
    jsonschema.validate(printed, json.loads(invoke("schema", "status").stdout))
    assert [vm["vm"] for vm in printed["vms"]] == ["vm"]
    [builds] = printed["resources"]
    assert (builds["resource"], builds["limit"], builds["exclusive"]) == ("builds", 2, False)
    assert [(job["api"], job["limit"]) for job in builds["holders"]] == [
        ("first", 2),
        ("second", 5),
    ]
    assert [job["place"] for job in builds["waiters"]] == [1]


@pytest.mark.parametrize("brief", [True, False])
def test_terminal_shows_resources_in_a_second_table(
    busy: Client, brief: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    print_table(job_rows([*busy.list(), *busy.resources()]), brief=brief)
    vms, resources = capsys.readouterr().out.split("\n\n")
    assert (vms.split()[0], resources.split()[0]) == ("vm", "resource")
    assert "1 of 2" in resources
    assert "2 of 2" in resources
    assert "waits" in resources


def test_unreadable_resource_is_shown_with_exit_code_65(config: Path, client: Client) -> None:
    keep(client.acquire("broken"))
    with closing(sqlite3.connect(config.with_name("jobs.db"))) as database, database:
        database.execute(
            "UPDATE record SET value = x'00' WHERE vm = ?", [RESOURCES.key_of("broken").encode()]
        )
    for args in (("ls",), ("status", "--resource", "broken")):
        result = invoke(*args, "--no-header")
        assert result.exit_code == 65
        assert result.stdout.startswith("broken\tunreadable\tresource\t")


def test_evict_removes_one_permit_and_leaves_the_vm_of_the_same_name(client: Client) -> None:
    first, second = (client.acquire("x", shared=True) for _ in range(2))
    with second, client.begin("x", "modify"):
        ticket = client.resource("x").holders[0].ticket
        result = invoke("evict", "--resource", "x", "--ticket", ticket, "--yes")
        assert (result.exit_code, result.stdout.count("evicted: shared of ")) == (0, 1)
        with pytest.raises(errors.LeaseLost):
            first.end()


@pytest.mark.parametrize(
    ("args", "code", "message"),
    [
        (("x", "--all", "--yes"), 1, "For the resource of this name, give --resource"),
        (("--resource", "x", "--all"), 2, "give --yes"),
        (("--resource", "x", "--slot", "sync"), 2, "give either --ticket or --all"),
        (("--resource", "x"), 2, "give either --ticket or --all"),
        (("--resource", "y", "--all"), 1, "resource 'y': there is nothing to evict"),
    ],
)
def test_evict_explains_a_mistake_and_removes_nothing(
    client: Client, args: tuple[str, ...], code: int, message: str
) -> None:
    with client.acquire("x"):
        result = invoke("evict", *args)
    assert (result.exit_code, message in result.stderr) == (code, True)


def test_sweep_reports_the_permit_of_a_dead_controller(config: Path, client: Client) -> None:
    with client.acquire("builds", limit=2):
        keep((dead := connect(config)).acquire("builds", limit=2, api="make"))
        crash(dead)
        result = invoke("sweep")
        assert len(client.resource("builds").holders) == 1
    [line] = result.stdout.splitlines()
    assert line.startswith("resource 'builds': removed: shared of ")
    assert ("api make" in line, result.stderr) == (True, "")


def test_config_and_init_accept_limits_and_history(config: Path) -> None:
    config.write_text(config.read_text() + 'limits: {"*/out": 2}\nhistory: {max_age: 2d}\n')
    assert invoke("init").exit_code == 0
    printed = config.with_name("printed.yaml")
    printed.write_text(invoke("config", "check").stdout)
    assert (load(printed).limits, load(printed).history) == ({"*/out": 2}, load(config).history)


@pytest.fixture
def queued(client: Client) -> Iterator[Future[AsyncJobLease]]:
    """Provide the call of a migration of "vm", which is second in the queue of "out"."""
    with ThreadPoolExecutor(2) as pool, client.acquire("out"):
        calls = []
        for vm in ("earlier", "vm"):
            begin = partial(client.begin_async, vm, "migration out", limits={"out": 1}, wait=60)
            calls.append(pool.submit(begin))
            until(partial(has_waiters, client, vm))
        yield calls[1]
        for status in client.list():
            client.evict(status.vm, [job.ticket for job in status.waiters])
        wait(calls)


def has_waiters(client: Client, vm: str) -> bool:
    return bool(client.status(vm).waiters)


@pytest.mark.usefixtures("queued")
@pytest.mark.parametrize("command", ["status", "ls"])
def test_vm_shows_the_resource_and_position_of_its_waiting_request(command: str) -> None:
    columns = "state,place,waits_for,waits_in,resource"
    assert output(command, "vm", "--columns", columns) == [
        ["waits", "2", "resource out", "out", "-"]
    ]
    printed = json.loads(invoke(command, "vm", "--json").stdout)
    jsonschema.validate(printed, json.loads(invoke("schema", "status").stdout))
    [waiter] = printed["vms"][0]["waiters"]
    assert (waiter["resource"], waiter["place"], waiter["waits_for"]) == ("out", 2, [])


@pytest.mark.usefixtures("queued")
@pytest.mark.parametrize(
    ("brief", "position", "expected"),
    [
        (True, 2, "waits #2 for resource out"),
        (True, None, "waits for resource out"),
        (False, 2, "vm waits 2 async"),
        (False, None, "vm waits async"),
        (False, 2, "ticket {ticket} waits for resource out"),
    ],
)
def test_terminal_shows_a_request_that_waits_for_a_permit(
    client: Client,
    brief: bool,
    position: int | None,
    expected: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    status = client.status("vm")
    status = replace(status, waiters=(replace(status.waiters[0], position=position),))
    print_table(job_rows([status]), brief=brief)
    expected = expected.format(ticket=status.waiters[0].ticket)
    assert expected in " ".join(capsys.readouterr().out.split())


@pytest.mark.second_tier
@pytest.mark.parametrize(
    ("args", "message"),
    [
        (("abort", "vm"), "was cancelled while it waited for resource 'out'"),
        (("evict", "vm", "--all", "--yes"), "waits for resource 'out'"),
    ],
)
def test_command_cancels_a_waiting_request_by_the_name_of_its_vm(
    client: Client, queued: Future[AsyncJobLease], args: tuple[str, ...], message: str
) -> None:
    result = process(*args, "--reason", "it stays", capture_output=True)
    assert (result.returncode, result.stderr) == (0, "")
    assert message in result.stdout
    with pytest.raises(errors.JobEvicted, match="it stays"):
        queued.result(30)
    assert [job.vms for job in client.resource("out").waiters] == [("earlier",)]


def test_evict_warns_if_the_request_got_its_permit_during_the_question(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with ThreadPoolExecutor(1) as pool:
        blocker = client.acquire("out")
        call = pool.submit(client.begin, "vm", "modify", limits={"out": 1}, wait=60)
        until(partial(has_waiters, client, "vm"))
        monkeypatch.setattr("distjob.cli.evict._confirm", lambda *_: (blocker.end(), call.result()))
        result = invoke("evict", "vm", "--all")
        call.result().end()
    assert result.exit_code == 1
    assert "is running now. Repeat the command to evict it" in result.stderr


def test_waiting_request_is_found_by_the_name_of_its_domain(client: Client) -> None:
    uuid, labels = "11111111-1111-1111-1111-111111111111", {"name": "web-1"}
    with ThreadPoolExecutor(1) as pool, client.acquire("out"):
        call = pool.submit(client.begin_async, uuid, "backup", limits={"out": 1}, labels=labels)
        until(partial(has_waiters, client, uuid))
        assert uuid in invoke("status", "web-1").stdout
        assert invoke("abort", uuid).exit_code == 0
        assert isinstance(call.exception(30), errors.JobEvicted)


def test_request_of_a_killed_controller_leaves_its_vm_idle(
    client: Client, config: Path, pool: ThreadPoolExecutor
) -> None:
    with client.acquire("out"):
        pool.submit((dead := connect(config)).begin, "vm", "modify", limits={"out": 1}, wait=60)
        until(partial(has_waiters, client, "vm"))
        crash(dead)
        until(lambda: client.status("vm").idle)
        assert client.list() == []
