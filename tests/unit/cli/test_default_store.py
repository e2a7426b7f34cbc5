"""No command or program uses the local file without saying so, as it would under cron or sudo."""

from __future__ import annotations

import asyncio
import json
import os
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
from distjob.hypervisor.settings import HostSettings
from distjob_sqlite import paths
from support.cli import invoke

WARNING, REFUSAL = "no store is named", "no store is configured"
ISOLATED = """
import pathlib, distjob.cli, distjob.hypervisor.settings as host, distjob_sqlite.paths as paths
paths.ROOT_DIRECTORY = here = pathlib.Path.cwd()
host.SETTINGS_FILE = here / "distjob.conf"
import distjob.hypervisor.identity as identity
import os; os.environ["DISTJOB_HOOK_STATE"] = str(here / "state")
identity.NAMES = here / "names"
identity.fingerprint = lambda *_: ""
host.HostSettings.host_name = lambda _: "host-a"
distjob.cli.main()
"""
"""The command, without this machine's default store, hook and name."""
COMMANDS = {
    "run": ("vm --job modify -- /bin/sh -c :", 0, WARNING),
    "history": ("vm", 1, WARNING),
    "hold": ("vm --reason test", 0, WARNING),
    "abort": ("vm", 1, WARNING),
    "adopt": ("vm backup -- /bin/sh -c :", 1, WARNING),
    "retry": ("vm", 1, WARNING),
    "discard": ("vm", 1, WARNING),
    "evict": ("vm --all --yes", 1, WARNING),
    "placement release": ("--host a --all --powered-off", 0, WARNING),
    "placement show": ("vm", 0, WARNING),
    "libvirt agent": ("--socket socket", 78, REFUSAL),
    "libvirt exec": ("-- /bin/sh -c :", 0, WARNING),
    "libvirt hook": (f"call qemu {os.getppid()} {os.getpid()} web-1 release", 11, REFUSAL),
    "libvirt setup": ("--root image --dry-run", 0, "did not check the store"),
    "libvirt sync": ("--connect test:///default", 78, REFUSAL),
    "guard admit": ("marks.db", 2, None),
    "guard forget": ("marks.db vm --volatile", 0, None),
    "guard marks": ("marks.db vm --volatile", 0, None),
    "config backends": ("", 0, None),
    "config schema": ("", 0, None),
    "bench": ("pair --quick", 0, WARNING),
    "schema": ("status", 0, None),
    "completion": ("zsh", 0, None),
    "serve": ("--host 127.0.0.1 --port {used_port}", 71, WARNING),  # so that it ends
    "demo": ("", 0, None),
}
"""The arguments, exit code and message of each command that does not just succeed and warn."""


def subcommands(group=cli, prefix=""):
    for name in group.list_commands(context := click.Context(group)):
        if isinstance(command := group.get_command(context, name), click.Group):
            yield from subcommands(command, f"{prefix}{name} ")
        else:
            yield prefix + name


@pytest.mark.third_tier
@pytest.mark.parametrize("name", list(subcommands()))
def test_every_subcommand_in_an_empty_environment_says_that_it_has_no_store(name, tmp_path):
    arguments, code, message = COMMANDS.get(name, ("", 0, WARNING))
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
    assert result.stderr.count(WARNING) == (message == WARNING), output
    assert message == WARNING or not list(tmp_path.rglob("jobs.db"))


@pytest.fixture
def default_store(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(paths, "ROOT_DIRECTORY", tmp_path)


@pytest.mark.usefixtures("default_store")
@pytest.mark.parametrize(
    ("source", "remedy"),
    [
        (None, "DISTJOB_CONFIG"),
        ({"namespace": "prod"}, "add a section"),
        ({"backend": "sqlite", "redis": {}}, "set 'backend: redis'"),
        ({"backend": "sqlite", "redis": {}, "sqlite": None}, None),
        ({"backend": "sqlite"}, None),
        ({"sqlite": {}}, None),
    ],
)
def test_connect_works_and_warns_unless_sqlite_is_named(source, remedy, caplog):
    async def on_asyncio():
        await (await aio.connect(source)).close()

    distjob.connect(source).close()
    asyncio.run(on_asyncio())
    warnings = [text for text in caplog.messages if WARNING in text]
    assert len(warnings) == (2 if remedy else 0)
    assert all(remedy in text for text in warnings)


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("namespace: prod", "add a section"),
        ("redis:", "Add redis.url"),
        ("etcd:", "Add etcd.endpoints"),
        ("zookeeper:", "Add zookeeper.hosts"),
    ],
)
def test_host_refuses_every_default(text, remedy, tmp_path, caplog):
    (file := tmp_path / "distjob.yaml").write_text(text)
    with pytest.raises(ConfigError, match=remedy):
        HostSettings({}).store(file)
    distjob.config.load(file)
    assert (WARNING in caplog.text) == ("namespace" in text)


@pytest.mark.usefixtures("default_store")
def test_host_that_names_sqlite_warns_of_an_ignored_section(tmp_path, caplog):
    (file := tmp_path / "distjob.yaml").write_text("backend: sqlite\netcd:")
    assert HostSettings({}).store(file).backend == "sqlite"
    assert "set 'backend: etcd'" in caplog.text


@pytest.mark.parametrize(
    ("text", "message"),
    [("namespace: prod", "will be refused"), ("backend: sqlite\netcd:", "'etcd:' is ignored")],
)
def test_exec_reports_a_file_that_names_no_store(text, message, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("distjob.cli.libvirt_exec._replace_process", lambda *_: None)
    (file := tmp_path / "distjob.yaml").write_text(text)
    assert message in invoke("--config", file, "libvirt", "exec", "--", "a").output + caplog.text


@pytest.mark.usefixtures("default_store")
@pytest.mark.parametrize("command", ["ls", "show vm", "release --host a --all --powered-off"])
def test_placement_uses_the_store_of_the_hook_unless_one_is_named(command, tmp_path, monkeypatch):
    def stores_after(*options):
        assert invoke(*options, "placement", *command.split()).exit_code == 0
        return {file.stem for file in tmp_path.rglob("*.db")}

    (config := tmp_path / "distjob.yaml").write_text(json.dumps({"sqlite": {"path": "${FILE}"}}))
    (hook := tmp_path / "distjob.conf").write_text(f"DISTJOB_CONFIG='{config}'\nFILE=hook.db\n")
    monkeypatch.setattr(placement, "SETTINGS_FILE", hook)
    assert stores_after("--store", f"sqlite://{tmp_path}/named.db") == {"named"}
    assert stores_after() == {"named", "hook"}
