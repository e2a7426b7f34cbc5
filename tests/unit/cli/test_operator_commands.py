"""Tests of the operator commands abort, evict, discard and sweep."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec.structs import replace

from distjob import errors
from distjob._util import clock
from distjob.config import HistorySettings, load
from distjob.sync.client import Client, connect
from distjob.testing import crash
from support.cli import invoke, process
from support.leases import keep
from support.wait import until


@pytest.mark.parametrize(
    "options",
    [(), ("--slot", "sync", "--all"), ("--all", "--ticket", "x"), ("--slot", "monitor")],
)
def test_evict_requires_exactly_one_valid_selector(config: Path, options: tuple[str, ...]) -> None:
    assert invoke("evict", "vm", *options, "--yes", "--config", config).exit_code == 2


def test_evicting_an_async_job_also_evicts_its_nested_jobs(config: Path) -> None:
    with connect(config) as client:
        backup = client.begin_async("vm", "backup")
        step = backup.nested(api="copy")
        agent = client.begin_agent("vm", "query")
        result = invoke("evict", "vm", "--slot", "async", "--yes", "--config", config)
        assert result.exit_code == 0
        names = [line.split(" of ")[0] for line in result.stdout.splitlines()]
        assert names == ["evicted: nested job", "evicted: async backup"]
        agent.check()
        assert [job.job for job in client.status("vm").holders] == ["agent query"]
        for lease in (step, backup):
            with pytest.raises(errors.LeaseLost):
                lease.end()


def test_evict_spares_a_waiter_that_is_granted_during_the_prompt(config, monkeypatch) -> None:
    with connect(config) as client, ThreadPoolExecutor() as pool:
        first = client.begin("vm", "modify")
        second = pool.submit(client.begin, "vm", "modify")
        until(lambda: client.status("vm").waiters)
        monkeypatch.setattr("distjob.cli.evict._confirm", lambda *_: first.end())
        ticket = client.status("vm").waiters[0].ticket
        result = invoke("evict", "vm", "--ticket", ticket, "--config", config)
        assert result.exit_code == 1
        assert "was waiting and holds the VM now" in result.stderr
        second.result().end()


def test_evict_does_not_say_that_a_request_in_its_next_queue_has_ended(
    config, client, monkeypatch
) -> None:
    def move_on(*_: object) -> None:
        keep(client.begin("vm", "modify"))
        first.end()
        until(lambda: client.resource("a").idle)

    with ThreadPoolExecutor() as pool:
        first = client.acquire("a")
        request = pool.submit(client.begin, "vm", "modify", limits={"a": 1})
        until(lambda: client.resource("a").waiters)
        options = ("--ticket", client.resource("a").waiters[0].ticket, "--config", config)
        monkeypatch.setattr("distjob.cli.evict._confirm", move_on)
        result = invoke("evict", "--resource", "a", *options)
        [waiter] = client.status("vm").waiters
        client.evict("vm", [waiter.ticket])
        assert isinstance(request.exception(), errors.JobEvicted)
    assert result.exit_code == 1
    assert "had already left the queue" in result.stderr


def test_refusal_allows_for_a_request_that_waits_for_a_permit(config, client) -> None:
    with client.acquire("pool"), ThreadPoolExecutor() as pool:
        request = pool.submit(client.begin_async, "vm", "backup", limits={"pool": 1})
        until(lambda: client.status("vm").waiters)
        options = ("--ticket", client.status("vm").waiters[0].ticket, "--config", config)
        assert "has limits and still waits" in invoke("discard", "vm", *options).stderr
        assert "was cancelled while it waited" in invoke("abort", "vm", *options).stdout
        assert isinstance(request.exception(), errors.JobEvicted)


def test_evict_without_a_terminal_requires_yes(config: Path) -> None:
    with connect(config) as client, client.begin("vm", "modify") as lease:
        result = invoke("evict", "vm", "--all", "--config", config)
        assert result.exit_code == 2
        assert "give --yes" in result.stderr
        lease.check()
        unknown = invoke("evict", "vm", "--ticket", "no\x1bbody", "--yes", "--config", config)
        assert unknown.exit_code == 1
        assert "'no\\x1bbody'" in unknown.stderr


def test_operator_commands_on_an_idle_vm_exit_with_1(config: Path) -> None:
    for args, message in [
        (("abort", "vm"), "there is no async job to abort"),
        (("discard", "vm"), "there is no async job to discard"),
        (("adopt", "vm", "backup", "--", "true"), "there is no async job to adopt"),
        (("evict", "vm", "--all", "--yes"), "there is nothing to evict"),
    ]:
        command, *rest = args
        result = invoke(command, "--config", config, *rest)
        assert result.exit_code == 1
        assert result.stderr.startswith("distjob: VM 'vm': ")
        assert message in result.stderr
        assert result.stderr.count("\n") == 1


def test_abort_without_an_async_job_fails_without_waiting(config: Path, client: Client) -> None:
    with client.begin("vm", "modify") as lease:
        result = invoke("abort", "vm", "--config", config)
        lease.check()
    assert result.exit_code == 1
    assert "there is no async job" in result.stderr


def test_ticket_option_restricts_commands_to_that_job(config: Path, client: Client) -> None:
    client.begin_async("vm", "backup").detach()
    status = invoke("status", "vm", "--columns", "ticket", "--no-header", "--config", config)
    ticket = status.stdout.strip()
    for command in (["abort", "vm"], ["discard", "vm"], ["adopt", "vm", "backup"]):
        trailing = ["--", "true"] if command[0] == "adopt" else []
        wrong = invoke(*command, "--ticket", "another", "--config", config, *trailing)
        assert wrong.exit_code == 1
        reasons = "it has ended, has another ticket now, or has limits and still waits"
        expected = f"with ticket another ({reasons}); found ticket"
        assert expected in wrong.stderr
        assert f"ticket {ticket}" in wrong.stderr
        assert invoke(*command, "--ticket", "", "--config", config, *trailing).exit_code == 2
    assert client.status("vm").long.abort is None
    assert invoke("abort", "vm", "--ticket", ticket, "--config", config).exit_code == 0
    assert client.status("vm").long.abort
    assert invoke("discard", "vm", "--ticket", ticket, "--config", config).exit_code == 0
    assert client.status("vm").idle


@pytest.mark.second_tier
def test_eviction_is_reported_once_unless_verbose(config: Path, client: Client) -> None:
    for flags, count in (((), 0), (("-v",), 1)):
        keep(client.begin("vm", "modify"))
        args = ("evict", "vm", "--all", "--yes", "--config", config, *flags)
        completed = process(*args, capture_output=True)
        assert completed.returncode == 0
        assert (completed.stdout.count("evicted: "), completed.stdout.count("token ")) == (1, 1)
        assert completed.stderr.count("was evicted by force") == count


def test_sweep_removes_only_jobs_of_expired_sessions(config: Path, client: Client) -> None:
    keep(client.begin("living", "modify"))
    keep((dead := connect(config)).begin("vm", "modify"))
    crash(dead)
    header, *lines = invoke("ls", "--config", config).stdout.splitlines()
    column = header.split("\t").index("session")
    assert sorted(line.split("\t")[column] for line in lines) == ["alive", "ended"]
    completed = invoke("sweep", "--config", config)
    assert (completed.exit_code, completed.stderr) == (0, "")
    assert "VM 'vm': removed: modify of " in completed.stdout
    assert completed.stdout.count("removed") == 1
    again = invoke("sweep", "--config", config)
    assert (again.stdout, again.stderr) == ("", "nothing to remove\n")


def test_sweep_removes_and_counts_all_expired_histories(config: Path, monkeypatch) -> None:
    with connect(replace(load(config), history=HistorySettings(max_age=100))) as jobs:
        for number in range(120):
            jobs.begin(f"vm-{number}", "modify").end()
    wall, monotonic = clock.wall, clock.monotonic
    monkeypatch.setattr(clock, "wall", lambda: wall() + 200)
    monkeypatch.setattr(clock, "monotonic", lambda: monotonic() + 200)
    assert invoke("sweep", "--config", config).stdout == "removed 120 expired histories\n"
    assert invoke("sweep", "--config", config).stderr == "nothing to remove\n"
