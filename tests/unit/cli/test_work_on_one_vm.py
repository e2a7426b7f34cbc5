"""The commands and the dashboard take a name for the same VM, and read no other busy VM for it."""

from __future__ import annotations

import asyncio
import json
import sqlite3
from urllib.parse import urlsplit

import pytest

from distjob.cli.app import cli
from distjob.config import load
from distjob.placement import virsh
from distjob.placement.host import Host
from distjob.placement.twins import begin_async_jobs
from distjob.rules.jobs import AsyncJob
from distjob.serve import poller as poller_module
from distjob.serve.app import create_app
from distjob.serve.auth import TokenFile
from distjob.serve.poller import Poller
from support.cli import commands, invoke

UUID = "0b0e7c1e-5a55-4a0e-9d43-3f1c2b6a7d10"
BYSTANDER = "bbbbbbbb-bbbb-bbbb-bbbb-bbbbbbbbbbbb"
TOKEN = "0123456789abcdef0123456789abcdef"

# The VM has a detached backup, so `run`, `hold` and `adopt` stop before they start a process.
COMMANDS = {
    "abort": ("", 0),
    "adopt": ("save -- true", 1),
    "discard": ("", 0),
    "evict": ("--all --yes", 0),
    "history": ("", 1),
    "hold": ("--reason x --wait 0", 75),
    "ls": ("", 0),
    "placement release": ("--host b --powered-off", 1),
    "placement show": ("", 0),
    "retry": ("", 1),
    "run": ("--job modify --wait 0 -- true", 75),
    "status": ("", 0),
}
"""The further arguments and the exit code of each command."""
READS = ["/v1/vms/{vm:path}", "/v1/history/{vm:path}"]
ACTIONS = ["/v1/abort", "/v1/retry", "/v1/discard", "/v1/evict"]
NAMES = {
    "uuid": (UUID, UUID),
    "upper case": (UUID.upper(), UUID),
    "braces": (f"{{{UUID}}}", UUID),
    "placement": ("web-1", UUID),
    "busy name": ("vm-42", "vm-42"),
}
"""A name that a user gives, and the VM that it means."""


@pytest.fixture(autouse=True)
def namespace(client, config, monkeypatch) -> None:
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))
    guests = {"in-libvirt": virsh.Guest(UUID, has_the_name=True)}
    monkeypatch.setattr(virsh, "find_guest", guests.get)
    Host(client, "a").start(UUID, "web-1")
    client.begin_async(BYSTANDER, "backup", labels={"name": "in-label"}).detach()


@pytest.fixture
def rows(monkeypatch) -> list[tuple]:
    """Provide a list that gets each row that a new client reads from SQLite."""
    seen, connect = [], sqlite3.connect

    def record(_, row):
        seen.append(row)
        return row

    def recording_connect(*arguments, **options):
        connection = connect(*arguments, **options)
        connection.row_factory = record
        return connection

    monkeypatch.setattr(sqlite3, "connect", recording_connect)
    return seen


@pytest.fixture
def request_once(config, tmp_path, rows, monkeypatch):
    """Provide a function that starts a dashboard, and returns its answer to one request.

    The dashboard polls at its start and on request, and ``rows`` gets only the later reads.
    """
    monkeypatch.setattr(poller_module, "IDLE_INTERVAL", 600.0)
    monkeypatch.setattr(poller_module, "STALE_AFTER", 600.0)
    (tokens := tmp_path / "tokens").write_text(f"anna {TOKEN}\n")
    tokens.chmod(0o600)

    async def main(path, body, after_poll):
        poller = Poller(load(config), 0.0)
        task = asyncio.create_task(poller.run())
        try:
            await poller.fresh_snapshot()
            poller._poll_requested.clear()
            await asyncio.to_thread(after_poll)
            rows.clear()
            answer = await call(create_app(poller, TokenFile(tokens), None), path, body)
            assert (poller.poll_count, poller._poll_requested.is_set()) == (1, False)
            return answer
        finally:
            task.cancel()
            await asyncio.wait([task])

    return lambda path, body=None, after_poll=dict: asyncio.run(main(path, body, after_poll))


async def call(app, path, body):
    """Send a GET request to an ASGI application, or POST ``body``. Return the status and JSON."""

    async def receive():
        return {"type": "http.request", "body": json.dumps(body).encode()}

    async def send(message):
        sent.append(message)

    sent, url = [], urlsplit(path)
    headers = {b"authorization": f"Bearer {TOKEN}".encode(), b"content-type": b"application/json"}
    scope = {"type": "http", "method": "POST" if body else "GET", "headers": headers.items()}
    await app(scope | {"path": url.path, "query_string": url.query.encode()}, receive, send)
    return sent[0]["status"], json.loads(sent[1]["body"])


def test_tables_have_every_command_and_route_that_takes_a_vm(config):
    takes_vm = {
        name
        for name, command in commands(cli).items()
        if {"vm", "vms"} & {parameter.name for parameter in command.params}
    }
    # The guard has its own file, and no store.
    assert {name for name in takes_vm if not name.startswith("guard ")} == {*COMMANDS}
    routes = create_app(Poller(load(config), 1.0), None, None)._app.routes
    paths = {route.path for route in routes if route.param_convertors or "POST" in route.methods}
    assert paths == {*READS, *ACTIONS}


@pytest.mark.parametrize("command", COMMANDS)
def test_command_reads_no_other_busy_vm(client, rows, command):
    arguments, code = COMMANDS[command]
    for name, vm in (*NAMES.values(), ("in-libvirt", UUID)):
        if name == "vm-42" and command in ("run", "hold"):
            continue  # a new job needs the search for a label; see the next test
        client.begin_async(vm, "backup").detach()
        ticket = client.status(vm).long.ticket
        result = invoke(*command.split(), name, *arguments.split())
        assert (result.exit_code, BYSTANDER in repr(rows)) == (code, False), (name, result.output)
        client.evict(vm, [ticket])


@pytest.mark.parametrize("command", ["run", "hold"])
def test_name_in_a_label_excludes_the_guests_job_and_costs_a_scan(rows, command):
    result = invoke(command, "in-label", *COMMANDS[command][0].split())
    assert (result.exit_code, BYSTANDER in repr(rows)) == (75, True)


@pytest.mark.parametrize("route", [*READS, *ACTIONS])
def test_route_finds_the_vm_of_the_commands_and_reads_no_other(client, rows, request_once, route):
    for name, vm in NAMES.values():
        client.begin_async(vm, "backup").detach()
        ticket = client.status(vm).long.ticket
        if route in READS:
            status, answer = request_once(route.replace("{vm:path}", name))
            assert (status, answer["vm"]) == (200, vm)
            assert answer["name"] == ("web-1" if vm == UUID else None)
        elif route == "/v1/retry":  # no worker has given up the job
            status, answer = request_once(route, {"vm": name})
            assert (status, f"VM {vm!r}" in answer["error"]) == (409, True)
        else:
            selection = {"tickets": [ticket]} if route == "/v1/evict" else {"ticket": ticket}
            status, answer = request_once(route, {"vm": name, **selection})
            assert (status, answer["jobs"][0]["ticket"]) == (200, ticket)
        assert BYSTANDER not in repr(rows), name
        client.evict(vm, [ticket])


@pytest.mark.parametrize("route", READS)
def test_route_reads_no_other_busy_vm_for_an_idle_name(rows, request_once, route):
    _, answer = request_once(route.replace("{vm:path}", "vm-42"))
    assert (answer["vm"], BYSTANDER in repr(rows)) == ("vm-42", False)


def test_label_selects_a_vm_to_show_but_not_to_change(request_once):
    assert request_once("/v1/vms/in-label")[1]["vm"] == BYSTANDER
    assert request_once("/v1/history?vm=in-label")[1]["vm"] == BYSTANDER
    assert request_once("/v1/discard", {"vm": "in-label"})[0] == 409


def test_route_shows_a_job_that_began_after_the_last_poll(client, request_once):
    def begin():
        client.begin_async(UUID, "backup").detach()

    _, answer = request_once(f"/v1/vms/{UUID}", after_poll=begin)
    assert (answer["holders"][0]["job"], len(answer["strip"])) == ("async backup", 1)


@pytest.mark.parametrize("name", [UUID.upper(), "web-1"])
def test_action_prefers_a_busy_vm_of_exactly_the_name(client, request_once, name):
    jobs = {name: {}, UUID: {}}
    options = {"orphaning": jobs, "api": "", "wait": 0}
    for lease in begin_async_jobs(client, jobs, AsyncJob.BACKUP, **options).values():
        lease.detach()
    assert request_once("/v1/discard", {"vm": name})[0] == 200
    assert [status.vm for status in client.list()] == [UUID, BYSTANDER]
