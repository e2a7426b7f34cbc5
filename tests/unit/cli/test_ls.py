"""Tests of `distjob ls`: filters, sorting, columns and ``--watch``."""

from __future__ import annotations

import json
import os
import pty
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from distjob.cli.app import cli
from distjob.cli.filters import SORT_ORDERS
from distjob.cli.output.jobs import print_jobs
from distjob.cli.output.rows import COLUMNS
from distjob.config import load, open_backend
from distjob.placement.host import Host
from distjob.store import ABSENT
from distjob.sync.client import Client, connect
from support.cli import invoke
from support.leases import keep
from support.plugins.processes import started
from support.servers import free_port


def test_empty_list_prints_a_note_on_stderr(config: Path) -> None:
    result = invoke("ls", "--no-header", "--config", config)
    assert (result.stdout, result.stderr) == ("", "all VMs are idle in namespace 'default'\n")
    note = invoke("ls", "--orphans", "--config", config).stderr
    assert note == "no async job needs an owner in namespace 'default'\n"
    assert json.loads(invoke("ls", "--json", "--config", config).output)["vms"] == []


@pytest.mark.parametrize("seconds", ["0", "-1", "nan", "1e9", "soon"])
def test_invalid_watch_interval_is_a_usage_error(config: Path, seconds: str) -> None:
    assert invoke("ls", "--watch", seconds, "--config", config).exit_code == 2


@pytest.mark.second_tier
def test_watch_retries_if_the_store_is_unreachable_at_startup(tmp_path: Path) -> None:
    port = free_port()
    script = "from distjob.cli import main; main()"
    args = [sys.executable, "-c", script, "ls", "--watch", "0.1"]
    args += ["--store", f"redis://127.0.0.1:{port}"]
    with started(args, stderr=subprocess.PIPE, text=True) as watch:
        assert watch.stderr
        for _ in range(2):
            assert "Connection refused" in watch.stderr.readline()
        watch.send_signal(signal.SIGINT)
        assert watch.wait(20) == 0


@pytest.mark.second_tier
def test_watch_on_a_terminal_shows_new_jobs_and_store_errors(config: Path, tmp_path: Path) -> None:
    master, slave = pty.openpty()
    script = "from distjob.cli import main; main()"
    args = [sys.executable, "-c", script, "ls", "--watch", "0.1", "--config", str(config)]
    environment = os.environ | {"COLUMNS": "200", "TERM": "xterm"}
    with connect(config) as client:
        keep(client.begin("vm-1", "modify", api="nightly"))
        with started(args, stdin=slave, stdout=slave, stderr=slave, env=environment) as watch:
            os.close(slave)
            output = _read_until(master, "nightly")
            keep(client.begin("vm-2", "modify", api="daily"))
            output += _read_until(master, "daily")
            (tmp_path / "jobs.db").rename(tmp_path / "away.db")
            output += _read_until(
                master, "was replaced or removed", "removed", "deleted", "jobs.db"
            )
            watch.send_signal(signal.SIGINT)
            output += _read_until(master)
            assert watch.wait(20) == 0, output
        os.close(master)
        (tmp_path / "away.db").rename(tmp_path / "jobs.db")
    assert "vm-1" in output
    assert "Traceback" not in output


def _read_until(master: int, *markers: str) -> str:
    """Read from the terminal until one of ``markers`` appears or, without markers, until EOF."""
    output = ""
    while not any(marker in output for marker in markers):
        try:
            output += os.read(master, 65536).decode(errors="replace")
        except OSError:
            assert not markers, output
            return output
    return output


def test_columns_option_selects_and_validates_columns(config: Path, client: Client) -> None:
    with client.begin("vm-1", "modify") as lease:
        args = ("--columns", "vm,token", "--config", config)
        assert invoke("status", *args).output == f"vm\ttoken\nvm-1\t{lease.token}\n"
        assert invoke("ls", "--no-header", *args).output == f"vm-1\t{lease.token}\n"
        wrong = invoke("ls", "--columns", "vm,tokn", "--config", config)
        assert wrong.exit_code == 2
        assert "unknown column 'tokn'; did you mean 'token'?" in wrong.stderr
        assert all(name in wrong.stderr for name in COLUMNS)


def test_explicit_columns_are_tab_separated_on_a_terminal(
    config: Path, client: Client, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    with client.begin("vm-1", "modify"):
        statuses = client.list()
        print_jobs(statuses, ["vm", "job"])
        assert capsys.readouterr().out == "vm\tjob\nvm-1\tmodify\n"
        print_jobs(statuses)
        assert "\t" not in capsys.readouterr().out


def test_ls_filters_and_sorts(config: Path, tmp_path: Path, client: Client) -> None:
    other = tmp_path / "other.yaml"
    other.write_text(config.read_text() + "controller: other\n")

    def names(*args: object) -> list[str]:
        out = invoke("ls", "--no-header", "--columns", "vm,state", *args, "--config", config)
        return [line.partition("\t")[0] for line in out.output.splitlines() if "holds" in line]

    with connect(other) as second:
        keep(client.begin("vm-3", "modify"))
        keep(second.begin("vm-1", "modify"))
        client.begin_async("vm-2", "backup", on_owner_loss="orphan").detach()
        assert names() == ["vm-1", "vm-2", "vm-3"]
        assert names("--controller", "other") == ["vm-1"]
        assert names("--orphans") == ["vm-2"]
        assert names("--sort", "age") == ["vm-3", "vm-1", "vm-2"]
        assert names("--older-than", "1h") == []
        assert names("--waiting") == []
        assert set(names("--older-than", "0")) == {"vm-1", "vm-2", "vm-3"}
    no_match = invoke("ls", "--waiting", "--config", config)
    assert (no_match.stdout, no_match.stderr) == ("", "no job matches in namespace 'default'\n")


NATURAL = ["db-1", "web-2", "Web-3", "web-10", "web1", "webb"]


@pytest.mark.parametrize(
    ("command", "is_terminal", "expected"),
    [
        ("ls", True, NATURAL),
        ("ls --sort name", True, NATURAL),
        ("ls --sort waiting", True, NATURAL),
        ("status", True, NATURAL),
        ("placement ls", True, NATURAL),
        ("status web-10 web-2", True, ["web-10", "web-2"]),
        ("ls --json", True, sorted(NATURAL)),
        ("ls --columns vm", True, sorted(NATURAL)),
        ("ls", False, sorted(NATURAL)),
        ("ls --sort name", False, sorted(NATURAL)),
        ("status", False, sorted(NATURAL)),
        ("placement ls", False, sorted(NATURAL)),
    ],
)
def test_only_tables_sort_numbers_in_names_by_value(
    config, client, monkeypatch, capsys, command, is_terminal, expected
) -> None:
    for name in NATURAL:
        keep(client.begin(name, "modify"))
        if command == "placement ls":
            Host(client, "a").start(name, name)
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    cli.main([*command.split(), "--config", str(config)], standalone_mode=False)
    names = re.findall("|".join(NATURAL), capsys.readouterr().out)
    assert list(dict.fromkeys(names)) == expected


def test_ls_lists_only_the_given_vms(config: Path, client: Client) -> None:
    keep(client.begin("vm-1", "modify"))
    keep(client.begin("vm-2", "modify"))
    args = ("--no-header", "--columns", "vm", "--config", config)
    assert invoke("ls", "vm-2", "idle", *args).output == "vm-2\n"
    assert invoke("ls", "idle", *args).stdout == ""


ALL_VMS = ("vm-1", "vm-2", "vm-3")


def test_unreadable_record_does_not_hide_other_vms(config: Path, client: Client) -> None:
    store = open_backend(load(config))
    session = store.open_session(10.0, "writer")
    store.commit("vm-2", ABSENT, b"garbage", session, ())
    keep(client.begin("vm-1", "modify"))
    keep(client.begin("vm-3", "modify"))
    args = ("--no-header", "--columns", "vm,state", "--config", config)
    for command in (("ls",), ("status",), ("ls", *ALL_VMS), ("status", *ALL_VMS)):
        result = invoke(*command, *args)
        assert result.stdout == "vm-1\tholds\nvm-2\tunreadable\nvm-3\tholds\n"
        assert (result.exit_code, result.stderr.count("1 record(s) cannot be read")) == (65, 1)
    for order in SORT_ORDERS:
        filtered = invoke("ls", "--controller", "nobody", "--sort", order, *args)
        assert (filtered.stdout, filtered.exit_code) == ("vm-2\tunreadable\n", 65), (
            "matches any filter"
        )
    as_json = invoke("ls", "--json", "--config", config)
    assert as_json.exit_code == 65
    intact, broken, _ = json.loads(as_json.stdout)["vms"]
    assert (intact["unreadable"], broken["holders"]) == (None, [])
    assert "the store holds a broken record" in broken["unreadable"]
    assert invoke("ls", "vm-1", *args).exit_code == 0
    store.commit("vm-2", store.read("vm-2").version, None, session, ())
    assert invoke("ls", *args).exit_code == 0
    store.close()
