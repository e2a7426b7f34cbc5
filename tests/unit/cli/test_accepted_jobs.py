"""An operator selects an accepted job by the ticket from ``accept``, and sees it by its name."""

from __future__ import annotations

import io
import json
import logging
from concurrent.futures import ThreadPoolExecutor

import pytest
from msgspec.structs import replace
from rich.console import Console

import distjob
from distjob import BackendUnavailable, Client, worker
from distjob.cli.history import COLUMNS, history_rows
from distjob.cli.output.rows import job_rows
from distjob.cli.output.tables import HistoryTable, JobList, JobTable, distinct_jobs
from distjob.history.rules import Outcome, merge
from distjob.hooks.logs import LogHook
from distjob.placement.host import Host
from distjob.rules.async_job import MAX_EARLIER_TICKETS
from distjob.testing import crash
from support.accepted import store_job
from support.cli import invoke, process
from support.leases import keep
from support.wait import until


@pytest.fixture
def config(config, monkeypatch):
    config.write_text(config.read_text() + "  max_queued: 2\nhistory: true\ncontroller: ctl\n")
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))
    return config


def render(table) -> str:
    console = Console(width=80, record=True, file=io.StringIO())
    console.print(table)
    return console.export_text()


@pytest.mark.parametrize("command", ["abort", "retry", "discard", "evict --yes"])
def test_command_takes_the_ticket_of_this_job_only(client, command):
    ended = worker.accept(client, "vm", "backup")
    client.discard("vm", ticket=ended)
    other = worker.accept(client, "other", "backup")
    ticket = store_job(client, "vm", "backup", name="nightly", given_up=True)
    version = client.status("vm").version
    for wrong in ended, other, ticket[:-1]:
        assert invoke(*command.split(), "vm", "--ticket", wrong).exit_code == 1
    assert client.status("vm").version == version
    result = invoke(*command.split(), "vm", "--ticket", ticket)
    assert result.exit_code == 0
    assert "check it now" in result.stderr if command == "discard" else result.stderr == ""
    assert "nightly (async backup)" in result.stdout
    assert client.status("vm").version != version


def test_adopt_command_takes_the_ticket(client, config):
    ticket = store_job(client, "vm", "backup")
    process("adopt", "vm", "backup", "--config", config, "--ticket", ticket, "--", "true")
    assert client.status("vm").idle


def test_ticket_outlasts_adoptions_but_that_of_an_owner_does_not(client):
    ticket = worker.accept(client, "vm", "backup")
    for _ in range(MAX_EARLIER_TICKETS + 1):
        earlier = client.status("vm").long.ticket
        client.adopt("vm", "backup", ticket=ticket).detach()
    with pytest.raises(distjob.WrongJob):
        client.discard("vm", ticket=earlier)
    with pytest.raises(distjob.WrongJob):
        client.adopt("vm", "backup", ticket=earlier)
    assert not client.evict("vm", [earlier])
    assert ticket in render(JobTable(job_rows(client.list())))
    assert client.discard("vm", ticket=ticket).accepted.ticket == ticket


def test_only_evict_takes_the_job_from_a_live_owner(client):
    ticket = worker.accept(client, "vm", "backup")
    keep(keep(client.adopt("vm", "backup")).nested())
    with pytest.raises(distjob.NotOwner):
        client.discard("vm", ticket=ticket)
    with pytest.raises(distjob.NotOwner, match="its owner is alive"):
        client.adopt("vm", "backup", ticket=ticket)
    assert len(client.evict("vm", [ticket])) == 2
    assert worker.outcome(client, "vm", ticket).state == "aborted"


def test_evict_follows_an_adoption_only_with_the_ticket_from_accept(client, monkeypatch):
    ticket = worker.accept(client, "vm", "backup")
    monkeypatch.setattr(
        "distjob.cli.evict._confirm", lambda *_: client.adopt("vm", "backup").detach()
    )
    result = invoke("evict", "vm", "--slot", "async")
    assert (result.exit_code, "has had a new owner" in result.stderr) == (1, True)
    result = invoke("evict", "vm", "--ticket", ticket)
    assert (result.exit_code, result.stderr, client.status("vm").idle) == (0, "", True)


def test_tables_show_why_an_ordinary_job_was_interrupted(client):
    with pytest.raises(KeyError), client.begin_async("vm", "snapshot", on_error="detach"):
        raise KeyError("vda")
    rows = job_rows(client.list())
    assert "interrupted: KeyError: 'vda'" in render(JobTable(rows))
    assert "KeyError" in render(JobList(rows))


def test_errors_and_tables_name_the_blocking_job(client):
    worker.accept(client, "vm", "maintenance", name="resize", api="POST")
    with pytest.raises(distjob.JobTimeout, match=r"nightly .* named 'resize'.* for a worker$"):
        worker.accept(client, "vm", "backup", name="nightly", wait=0)
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(client.begin, "vm", "modify", wait=60)
        until(lambda: client.status("vm").waiters)
        with pytest.raises(distjob.QueueFull, match="named 'resize'"):
            client.begin("vm", "modify")
        rows = job_rows(client.list())
        client.discard("vm")
        waiter.result().end()
    assert all("for ctl's resize" in render(table(rows)) for table in (JobTable, JobList))
    assert rows[1]["waits_for"] == "ctl's async maintenance"  # scripts read this column


@pytest.mark.parametrize("name", ["resize", "resize " + "x" * 60])
def test_each_log_line_and_history_entry_has_the_name(config, client, caplog, name):
    caplog.set_level(logging.DEBUG, "distjob")
    with distjob.connect(config, hooks=[LogHook()]) as jobs:
        ticket = worker.accept(jobs, "vm", "maintenance", name=name)
        with distjob.connect(config) as dying:
            keep(dying.adopt("vm", "maintenance"))
            crash(dying)
        jobs.adopt("vm", "maintenance").detach()
        lease = jobs.adopt("vm", "maintenance")
        with pytest.raises(distjob.JobTimeout):
            jobs.begin("vm", "modify", wait=0.01)
        jobs.evict("vm", [ticket])
        until(lambda: lease.lost)
        with pytest.raises(distjob.LeaseLost, match=name):
            lease.check()
    records = [record for record in caplog.records if getattr(record, "vm", "") == "vm"]
    assert {"Begun", "Ended", "Evicted", "TimedOut", "Lost"} <= {each.event for each in records}
    assert [each.message for each in records if name not in each.message] == []
    _, *lines = invoke("history", "vm").stdout.splitlines()
    lines = [line for line in lines if "\tgap\t" not in line]
    assert {(name in line, len(line.split("\t"))) for line in lines} == {(True, len(COLUMNS))}
    entries = json.loads(invoke("history", "vm", "--json").stdout)["entries"]
    names = {(entry["job"], entry["job_name"]) for entry in entries}
    assert names == {("async maintenance", name), ("modify", None)}
    table = " ".join(render(HistoryTable(history_rows(client.history("vm")))).split())
    assert table.count(name) == len(entries)


@pytest.mark.parametrize(
    ("outcome", "owner"),
    [
        ("discarded", "detached"),
        ("discarded", "orphaned"),
        ("evicted", "detached"),
        ("evicted", "lost"),
    ],
)
def test_history_shows_the_removal_of_a_job_once(config, outcome, owner):
    def remove(jobs):
        if outcome == "discarded":
            jobs.discard("vm")
        else:
            jobs.evict("vm", [jobs.status("vm").long.ticket])

    with distjob.connect(config) as jobs, distjob.connect(config) as other:
        ticket = worker.accept(jobs, "vm", "backup", api="nightly")
        if owner != "detached":
            lease = keep(other.adopt("vm", "backup", api="nightly"))
        if owner == "orphaned":
            crash(other)
        remove(jobs)
        if owner == "lost":  # a client that closes before it learns of this reports an orphan
            until(lambda: lease.lost)
        jobs.begin_async("vm", "backup", api="nightly").detach()  # this one is not accepted
        remove(jobs)
    _, *lines = invoke("history", "vm").stdout.splitlines()
    rows = [dict(zip(COLUMNS, line.split("\t"), strict=True)) for line in lines]
    *_, last_owner, plain = sorted(rows, key=lambda row: int(row["token"].replace("-", "0")))
    assert {row["ticket"] for row in rows if outcome in row["summary"]} == {ticket, plain["ticket"]}
    assert (last_owner["outcome"], last_owner["summary"]) == (owner, owner)


@pytest.mark.parametrize("selection", [["--resources"], ["--resource", "pool"]])
def test_permit_of_a_job_that_waits_for_a_worker_needs_no_operator(client, selection):
    store_job(client, "vm", limits={"pool": 2})
    assert invoke("ls", "--orphans", *selection).stdout == ""
    assert "\twaiting for a worker\t" in invoke("ls", *selection).stdout
    [resource] = json.loads(invoke("ls", "--json", *selection).stdout)["resources"]
    assert resource["holders"][0]["awaits_worker"]


def test_report_of_an_earlier_release_does_not_remove_the_name(client):
    worker.accept(client, "vm", "maintenance", name="resize")
    entry = client.history("vm").entries[0]
    [merged] = merge([entry, replace(entry, job_name=None, outcome=Outcome.DISCARDED)])
    assert (merged.job_name, merged.outcome) == ("resize", Outcome.DISCARDED)


def test_ls_has_one_line_under_the_vm_for_a_job_in_add_limits(client):
    store_job(client, "vm", "backup", waits_for=("pool",))
    with client.adopt("vm", "backup") as job, ThreadPoolExecutor(1) as pool:
        with client.acquire("pool", limit=1):
            call = pool.submit(job.add_limits, {"pool": 1}, wait=60)
            until(lambda: client.status("vm").waiters)
            _, line = render(JobList(distinct_jobs(job_rows(client.list())))).splitlines()
        call.result()
    assert line.endswith("waits for pool")


@pytest.mark.parametrize(
    "command",
    [
        "abort vm",
        "retry vm",
        "discard vm",
        "evict vm --all --yes",
        "placement release vm --host a --powered-off",
    ],
)
def test_outage_at_the_close_does_not_hide_a_commands_success(config, client, monkeypatch, command):
    def close(self, close=Client.close):
        close(self)
        raise BackendUnavailable("no answer")

    store_job(client, "vm", attempts=1, error="OSError", given_up=True)
    Host(client, "a").start("vm", "web")
    with monkeypatch.context() as patch:
        patch.setattr(Client, "close", close)
        result = invoke(*command.split(), "--config", config)
    assert (result.exit_code, bool(result.stdout)) == (0, True), result.output
    assert "no answer; the session will expire" in result.stderr


def test_evict_reports_its_evictions_if_a_later_read_fails(config, client, monkeypatch):
    def end_query(*_):
        query.end()

    def status(self, vm, read=Client.status):
        if (found := read(self, vm)).idle:
            raise BackendUnavailable("no answer")
        return found

    store_job(client, "vm")
    query = client.begin("vm", "query")
    monkeypatch.setattr("distjob.cli.evict._confirm", end_query)
    monkeypatch.setattr(Client, "status", status)
    result = invoke("evict", "vm", "--all", "--config", config)
    assert (result.exit_code, result.stdout.count("evicted: ")) == (75, 1), result.output
