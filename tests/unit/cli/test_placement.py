"""Tests of ``distjob placement``, and of the arguments of ``distjob libvirt``."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import click
import pytest

from distjob import Client, ConfigError, WrongHost
from distjob.cli.options.completion import complete_vms
from distjob.hypervisor.settings import HostSettings
from distjob.placement.host import Host
from distjob.placement.machines import Identity
from support.cli import invoke
from support.placement import corrupt

UUID = "11111111-1111-1111-1111-111111111111"


@pytest.fixture(autouse=True)
def claims(client: Client, config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))
    Host(client, "a").start(UUID, "web-1")
    Host(client, "a").start("moving", "db\x1b[31m")
    Host(client, "b").start("moving", "db\x1b[31m", incoming=True)


def rows(*args: str) -> list[list[str]]:
    """Return the output of ``distjob placement`` without its header and the column ``since``."""
    lines = [line.split("\t") for line in invoke("placement", *args).stdout.splitlines()]
    return [[vm, name, host, state] for vm, name, host, _, state in lines[1:]]


def test_ls_and_show_print_one_escaped_line_for_each_claim(client: Client) -> None:
    moving = [["moving", "db\\x1b[31m", host, "migrating"] for host in "ab"]
    assert rows("ls") == [[UUID, "web-1", "a", "active"], *moving]
    assert rows("ls", "--host", "b") == moving
    Host(client, "c").confirm(UUID, "web-1")
    assert rows("show", "web-1") == [[UUID, "web-1", host, "duplicated"] for host in "ac"]
    assert "no host claims VM 'other'" in invoke("placement", "show", "other").stderr


def test_json_has_every_field(client: Client) -> None:
    placement = client.placement(UUID)
    assert json.loads(invoke("placement", "show", UUID, "--json").stdout) == [
        {
            "vm": UUID,
            "name": "web-1",
            "claims": [
                {
                    "host": "a",
                    "since": placement.claims[0].since,
                    "migrating": False,
                    "daemon": "",
                    "stranded": False,
                    "machine": "",
                }
            ],
            "version": placement.version,
            "unreadable": "",
            "token": None,
            "duplicated": False,
        }
    ]


@pytest.mark.parametrize(
    "arguments",
    [("web-1",), ("--all",), ("--powered-off",), ("web-1", "--all", "--powered-off")],
    ids=" ".join,
)
def test_release_needs_one_target_and_the_statement(client, arguments) -> None:
    before = client.placements()
    assert invoke("placement", "release", "--host", "a", *arguments).exit_code == 2
    assert client.placements() == before


def test_release_removes_only_the_claims_of_the_host(client: Client) -> None:
    release = ("placement", "release", "--powered-off", "--host")
    assert invoke(*release, "b", "web-1").exit_code == 1
    assert invoke(*release, "a", "web-1").exit_code == 0
    assert "VM 'moving': released" in invoke(*release, "a", "--all").stdout
    assert [(one.vm, one.hosts) for one in client.placements()] == [("moving", ("b",))]


def test_an_unreadable_placement_is_listed_and_is_no_job(client: Client, config: Path) -> None:
    corrupt(client, "broken")
    result = invoke("placement", "ls")
    assert result.exit_code == 65
    assert "broken\t-\t-\t-\tunreadable" in result.stdout
    assert "web-1" in result.stdout
    assert (invoke("ls").exit_code, invoke("ls").stdout) == (0, "")
    assert "placement:" not in invoke("doctor").stdout
    assert complete_vms(click.Context(click.Command("ls")), None, "") == []


def test_sync_of_a_remote_daemon_needs_the_hosts_name(tmp_path: Path) -> None:
    result = invoke("libvirt", "sync", "--connect", f"test+unix://b/default?socket={tmp_path}/none")
    assert (result.exit_code, "--host is needed" in result.stderr) == (2, True)


def test_a_host_named_localhost_needs_a_name_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    assert HostSettings({"DISTJOB_HOST": "a"}).host_name() == "a"
    monkeypatch.setattr(socket, "gethostname", lambda: "host-a.example")
    assert HostSettings({}).host_name() == "host-a.example"
    monkeypatch.setattr(socket, "gethostname", lambda: "localhost.localdomain")
    with pytest.raises(ConfigError, match="set DISTJOB_HOST"):
        HostSettings({}).host_name()


@pytest.mark.second_tier
def test_the_hooks_command_imports_neither_click_nor_libvirt(monkeypatch, tmp_path) -> None:
    monkeypatch.setenv("DISTJOB_HOST", "a")
    monkeypatch.setenv("DISTJOB_HOOK_STATE", str(tmp_path))
    command = [sys.executable, "-X", "importtime", "-m", "distjob", "libvirt", "hook", "call"]
    command += [tmp_path / "qemu", str(os.getppid()), str(os.getpid()), "web-1", "release"]
    xml = f"<domain><uuid>{UUID}</uuid></domain>"
    result = subprocess.run(command, input=xml, capture_output=True, text=True, check=False)
    imported = {line.rpartition("|")[2].strip() for line in result.stderr.splitlines()}
    assert (result.returncode, imported & {"click", "rich", "libvirt"}) == (10, set())


@pytest.mark.parametrize("machines", [("nic:1,os:1", "os:1"), ("", "")])
def test_command_for_a_reinstalled_machine_releases_only_the_former_claims(client, machines):
    for number, machine in enumerate(machines):
        Host(client, Identity("c", machine)).start(f"old-{number}", "web")
    host = Host(client, Identity("c", "os:2", is_name_inherited=True))
    host.start("new", "db")
    with pytest.raises(WrongHost) as caught:
        host.start("old-1", "web")
    invoke(*str(caught.value).rpartition("run: distjob ")[2].split())
    assert [one.vm for one in client.placements(host="c")] == ["new"]
