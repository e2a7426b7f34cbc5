"""Commands resolve a guest's libvirt name to its UUID, and use any other name as it is."""

from __future__ import annotations

import sys
from pathlib import Path

import click
import pytest

from distjob import Client
from distjob.cli.names import resolve
from distjob.host import Host
from distjob.rules.shards import shard_of
from support.cli import invoke, process
from support.servers import require_libvirt
from support.shards import Shards, sharded_client

UUID = "11111111-1111-1111-1111-111111111111"
OTHER = "22222222-2222-2222-2222-222222222222"
TEST_DOMAIN = "6695eb01-f6a4-8304-79aa-97f2502e193f"
"""The UUID of the domain ``test`` in libvirt's test driver."""


@pytest.fixture(autouse=True)
def settings(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))
    monkeypatch.delenv("LIBVIRT_DEFAULT_URI", raising=False)


@pytest.fixture
def host(client: Client) -> Host:
    """Provide a host that runs the guest web-1."""
    host = Host(client, "host-a")
    host.start(UUID, "web-1")
    return host


def busy(client: Client) -> list[str]:
    return [status.vm for status in client.list()]


def test_a_hold_by_name_holds_the_uuid_and_keeps_the_name_after_a_stop(client, host) -> None:
    assert invoke("hold", "web-1", "--reason", "new disk").exit_code == 0
    assert busy(client) == [UUID]
    host.release(UUID)
    assert invoke("discard", "web-1").exit_code == 0
    assert busy(client) == []


@pytest.mark.parametrize(
    "command", [("status",), ("ls",), ("abort",), ("evict", "--all", "--yes")], ids=lambda c: c[0]
)
def test_the_label_of_a_job_resolves_a_name(client: Client, command: tuple[str, ...]) -> None:
    lease = client.begin_async(UUID, "backup", labels={"name": 'web "1"'})
    result = invoke(*command, 'web "1"')
    assert (result.exit_code, "async backup" in result.stdout) == (0, True), result.output
    lease._drop()


@pytest.mark.long
def test_run_holds_a_labelled_job_on_each_uuid(client: Client, host: Host) -> None:
    script = 'echo "$DISTJOB_VM_1 $DISTJOB_VM_2"; "$0" -m distjob status web-1 --json'
    arguments = ("web-1", "plain", "--job", "modify", "--", "sh", "-c", script, sys.executable)
    first, _, status = process("run", *arguments, capture_output=True).stdout.partition("\n")
    assert first == f"{UUID} plain"
    assert '"name": "web-1"' in status


def test_a_guest_cannot_be_given_by_both_name_and_uuid(host: Host) -> None:
    result = invoke("run", "web-1", UUID, "--job", "modify", "--", "true")
    assert (result.exit_code, "more than once" in result.stderr) == (2, True)


def test_the_name_of_two_guests_is_an_error_that_lists_both(client: Client, host: Host) -> None:
    Host(client, "host-b").start(OTHER, "web-1")
    result = invoke("hold", "web-1", "--reason", "new disk")
    assert result.exit_code == 2
    assert f"'web-1' is ambiguous: it is the name of the guests {UUID}, {OTHER}" in result.stderr
    assert busy(client) == []


def test_a_name_that_is_no_guests_is_used_as_it_is(client: Client, host: Host) -> None:
    with client.begin(OTHER, "query", api="db"), client.begin("vm", "query", labels={"name": "db"}):
        assert invoke("hold", "db", "--reason", "new disk").exit_code == 0
    assert busy(client) == ["db"]


def test_a_busy_vm_with_a_guests_name_can_be_released_but_not_held(client, host) -> None:
    assert invoke("hold", "web-1", "--literal", "--reason", "new disk").exit_code == 0
    assert busy(client) == ["web-1"]
    result = invoke("hold", "web-1", "--reason", "new disk")
    assert (result.exit_code, "--literal" in result.stderr) == (2, True)
    assert invoke("discard", "web-1").exit_code == 0
    assert busy(client) == []


def test_a_failed_shard_does_not_stop_commands_on_the_others(capsys) -> None:
    shards = Shards(2)
    shards.dead.add(1 - shard_of("vm", 2))
    with sharded_client(shards.opens) as client, click.Context(click.Command("status")):
        assert resolve(client, "vm") == "vm"
    assert "cannot search all shards" in capsys.readouterr().err


@pytest.mark.second_tier
def test_libvirt_resolves_a_name_that_the_store_does_not_know(client, monkeypatch) -> None:
    require_libvirt()
    monkeypatch.setenv("LIBVIRT_DEFAULT_URI", "test:///default")
    for name in ("test", "plain"):
        result = invoke("hold", name, "--reason", "new disk")
        assert (result.exit_code, "cannot ask" in result.stderr) == (0, False)
    assert busy(client) == [TEST_DOMAIN, "plain"]


@pytest.mark.second_tier
def test_an_unreachable_libvirt_is_reported(tmp_path: Path, monkeypatch) -> None:
    require_libvirt()
    monkeypatch.setenv("LIBVIRT_DEFAULT_URI", f"test://{tmp_path}/missing.xml")
    assert "cannot ask libvirt for a guest named 'test'" in invoke("status", "test").stderr
