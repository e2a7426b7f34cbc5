"""No command or program runs without a named store, as under cron or sudo."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import subprocess
import sys
import uuid

import click
import pytest

import distjob
from distjob import ConfigError, aio
from distjob.cli import placement
from distjob.cli.app import cli
from distjob.hypervisor import doctor
from distjob.hypervisor.settings import HostSettings
from support.cli import invoke

UNNAMED, REFUSAL = "no store is named", "no store is configured"
ISOLATED = """
import pathlib, distjob.cli, distjob.hypervisor.settings as host
here = pathlib.Path.cwd()
host.SETTINGS_FILE = here / "distjob.conf"
import distjob.hypervisor.identity as identity
import os; os.environ["DISTJOB_HOOK_STATE"] = str(here / "state")
identity.NAMES = here / "names"
identity.fingerprint = lambda *_: ""
host.HostSettings.host_name = lambda _: "host-a"
distjob.cli.main()
"""
"""The command, without this machine's hook and name."""
COMMANDS = {
    "run": ("vm --job modify -- /bin/sh -c :", 78, UNNAMED),
    "history": ("vm", 78, UNNAMED),
    "hold": ("vm --reason test", 78, UNNAMED),
    "abort": ("vm", 78, UNNAMED),
    "adopt": ("vm backup -- /bin/sh -c :", 78, UNNAMED),
    "retry": ("vm", 78, UNNAMED),
    "discard": ("vm", 78, UNNAMED),
    "evict": ("vm --all --yes", 78, UNNAMED),
    "placement release": ("--host a --all --powered-off", 78, UNNAMED),
    "placement show": ("vm", 78, UNNAMED),
    "libvirt agent": ("--socket socket", 78, REFUSAL),
    "libvirt exec": ("-- /bin/sh -c :", 0, "changing calls will be refused"),
    "libvirt hook": (f"call qemu {os.getppid()} {os.getpid()} web-1 release", 11, REFUSAL),
    "libvirt setup": ("--root image --dry-run", 0, "did not check the store"),
    "libvirt sync": ("--connect test:///default", 78, REFUSAL),
    "guard admit": ("marks.db", 2, None),
    "guard forget": ("marks.db vm --volatile", 0, None),
    "guard marks": ("marks.db vm --volatile", 0, None),
    "config backends": ("", 0, None),
    "config schema": ("", 0, None),
    "bench": ("pair --quick", 78, UNNAMED),
    "schema": ("status", 0, None),
    "completion": ("zsh", 0, None),
    "serve": ("--host 127.0.0.1 --port {used_port}", 78, UNNAMED),  # it cannot keep running
    "demo": ("", 0, None),
}
"""The arguments, exit code and message of each command that does not just fail with `UNNAMED`."""


def subcommands(group=cli, prefix=""):
    for name in group.list_commands(context := click.Context(group)):
        if isinstance(command := group.get_command(context, name), click.Group):
            yield from subcommands(command, f"{prefix}{name} ")
        else:
            yield prefix + name


@pytest.mark.third_tier
@pytest.mark.parametrize("name", list(subcommands()))
def test_every_subcommand_in_an_empty_environment_says_that_it_has_no_store(name, tmp_path):
    arguments, code, message = COMMANDS.get(name, ("", 78, UNNAMED))
    with socket.create_server(("127.0.0.1", 0)) as used:
        line = f"{name} {arguments}".format(used_port=used.getsockname()[1])
        result = subprocess.run(
            [sys.executable, "-W", "error", "-c", ISOLATED, *line.split()],
            env={"HOME": str(tmp_path)},
            cwd=tmp_path,
            input=f"<domain><uuid>{uuid.UUID(int=1)}</uuid></domain>",  # for the hook
            capture_output=True,
            text=True,
            check=False,
        )
    output = result.stdout + result.stderr
    assert result.returncode == code, output
    assert (message or "") in output
    assert not list(tmp_path.rglob("jobs.db"))


@pytest.mark.parametrize(
    ("source", "remedy"),
    [
        (None, "DISTJOB_CONFIG, which cron and sudo drop"),
        ({}, "add a section"),
        ({"namespace": "prod"}, "add a section"),
        ({"backend": "sqlite", "redis": {}}, "set 'backend: redis'"),
        ({"backend": "sqlite", "redis": {}, "sqlite": None}, "set 'backend: redis'"),
        ({"backend": "sqlite"}, "add sqlite.path"),
        ({"sqlite": {}}, "add sqlite.path"),
        ({"sqlite": {"busy_timeout": 1}}, "add sqlite.path"),
    ],
)
def test_connect_refuses_settings_without_a_store(source, remedy, tmp_path):
    async def on_asyncio():
        await aio.connect(source)

    for connect in (lambda: distjob.connect(source), lambda: asyncio.run(on_asyncio())):
        with pytest.raises(ConfigError, match=f"{UNNAMED}: .*{remedy}"):
            connect()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("text", ["", "# nothing\n", "---\n", "{}", "\ufeff", "sqlite:\njob:\n"])
def test_error_names_the_file_that_has_no_store(text, tmp_path):
    (file := tmp_path / "distjob.yaml").write_text(text)
    with pytest.raises(ConfigError, match=f"^{re.escape(str(file))}: {UNNAMED}"):
        distjob.connect(file)


def test_error_says_that_the_variable_is_empty(monkeypatch):
    monkeypatch.setenv("DISTJOB_CONFIG", "")
    with pytest.raises(ConfigError, match="DISTJOB_CONFIG is empty"):
        distjob.connect()


@pytest.mark.second_tier
@pytest.mark.parametrize("command", ["doctor --host", "libvirt setup --dry-run --root {root}"])
def test_host_whose_settings_lack_the_sqlite_file_is_told(command, tmp_path, monkeypatch):
    (config := tmp_path / "distjob.yaml").write_text("backend: sqlite")
    (hooks := tmp_path / "image/etc/libvirt/hooks").mkdir(parents=True)
    (conf := hooks / "distjob.conf").write_text(f"DISTJOB_CONFIG={config}\n")
    monkeypatch.setattr(doctor, "SETTINGS_FILE", conf)
    monkeypatch.setattr(doctor, "LAUNCHER", conf)
    result = invoke(*command.format(root=tmp_path / "image").split())
    assert result.exit_code == 78, result.output
    assert "add sqlite.path" in result.output


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("namespace: prod", "add a section"),
        ("redis:", "Add redis.url"),
        ("etcd:", "Add etcd.endpoints"),
        ("zookeeper:", "Add zookeeper.hosts"),
    ],
)
def test_host_refuses_every_default(text, remedy, tmp_path):
    (file := tmp_path / "distjob.yaml").write_text(text)
    with pytest.raises(ConfigError, match=remedy):
        HostSettings({}).store(file)


@pytest.mark.parametrize("text", ["namespace: prod", "backend: sqlite\netcd:"])
def test_exec_refuses_a_file_that_names_no_store(text, tmp_path, monkeypatch):
    monkeypatch.setattr("distjob.cli.libvirt.exec._replace_process", lambda *_: None)
    (file := tmp_path / "distjob.yaml").write_text(text)
    result = invoke("--config", file, "libvirt", "exec", "--", "a")
    assert (result.exit_code, UNNAMED in result.output) == (78, True)


@pytest.mark.parametrize("command", ["ls", "show vm", "release --host a --all --powered-off"])
def test_placement_uses_the_store_of_the_hook_unless_one_is_named(command, tmp_path, monkeypatch):
    def stores_after(*options):
        assert invoke(*options, "placement", *command.split()).exit_code == 0
        return {file.stem for file in tmp_path.rglob("*.db")}

    (config := tmp_path / "distjob.yaml").write_text("sqlite: {path: hook.db}\nnamespace: ${SITE}")
    (hook := tmp_path / "distjob.conf").write_text(f"DISTJOB_CONFIG='{config}'\nSITE=a\n")
    monkeypatch.setattr(placement, "SETTINGS_FILE", hook)
    assert stores_after("--store", f"sqlite://{tmp_path}/named.db") == {"named"}
    assert stores_after() == {"named", "hook"}
