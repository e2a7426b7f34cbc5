"""`distjob ls`: chosen, sorted, and watched."""

from __future__ import annotations

import json
import os
import pty
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from distjob.cli.filters import SORTS
from distjob.cli.rows import COLUMNS, show
from distjob.client import Client, connect
from distjob.config import load, open_backend
from distjob.store import ABSENT
from support.cli import invoke
from support.leases import keep
from support.plugins.processes import started


def test_ls_of_nothing(config: Path) -> None:
    result = invoke("ls", "--no-header", "--config", config)
    assert (result.stdout, result.stderr) == ("", "all VMs are idle in namespace 'default'\n")
    told = invoke("ls", "--orphans", "--config", config).stderr
    assert told == "every async job has an owner in namespace 'default'\n"
    assert json.loads(invoke("ls", "--json", "--config", config).output)["vms"] == []


@pytest.mark.parametrize("seconds", ["0", "-1", "nan", "1e9", "soon"])
def test_ls_watches_at_a_pace_that_can_be(config: Path, seconds: str) -> None:
    assert invoke("ls", "--watch", seconds, "--config", config).exit_code == 2


def test_ls_watches_a_store_that_is_away_at_first(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as there:
        port = there.getsockname()[1]
    script = "from distjob.cli import main; main()"
    words = [sys.executable, "-c", script, "ls", "--watch", "0.1"]
    words += ["--store", f"redis://127.0.0.1:{port}"]
    with started(words, stderr=subprocess.PIPE, text=True) as watch:
        assert watch.stderr
        for _ in range(2):
            assert "Connection refused" in watch.stderr.readline()
        watch.send_signal(signal.SIGINT)
        assert watch.wait(20) == 0


def test_ls_watches_on_a_terminal(config: Path, tmp_path: Path) -> None:
    master, slave = pty.openpty()
    script = "from distjob.cli import main; main()"
    words = [sys.executable, "-c", script, "ls", "--watch", "0.1", "--config", str(config)]
    environment = os.environ | {"COLUMNS": "200", "TERM": "xterm"}
    with connect(config) as client:
        keep(client.begin("vm-1", "modify", api="nightly"))
        with started(words, stdin=slave, stdout=slave, stderr=slave, env=environment) as watch:
            os.close(slave)
            seen = _read_until(master, "nightly")
            keep(client.begin("vm-2", "modify", api="daily"))
            seen += _read_until(master, "daily")
            (tmp_path / "jobs.db").rename(tmp_path / "away.db")
            seen += _read_until(master, "was replaced or removed", "removed", "deleted", "jobs.db")
            watch.send_signal(signal.SIGINT)
            seen += _read_until(master)
            assert watch.wait(20) == 0, seen
        os.close(master)
        (tmp_path / "away.db").rename(tmp_path / "jobs.db")
    assert "vm-1" in seen
    assert "Traceback" not in seen


def _read_until(master: int, *words: str) -> str:
    """All that appears until one of ``words`` has, or until the other side is closed."""
    seen = ""
    while not any(word in seen for word in words):
        try:
            seen += os.read(master, 65536).decode(errors="replace")
        except OSError:
            assert not words, seen
            return seen
    return seen


def test_columns_are_chosen(config: Path, client: Client) -> None:
    with client.begin("vm-1", "modify") as lease:
        words = ("--columns", "vm,token", "--config", config)
        assert invoke("status", *words).output == f"vm\ttoken\nvm-1\t{lease.token}\n"
        assert invoke("ls", "--no-header", *words).output == f"vm-1\t{lease.token}\n"
        wrong = invoke("ls", "--columns", "vm,tokn", "--config", config)
        assert wrong.exit_code == 2
        assert "no column 'tokn'; did you mean 'token'?" in wrong.stderr
        assert all(name in wrong.stderr for name in COLUMNS)


def test_columns_are_lines_on_a_terminal_too(
    config: Path, client: Client, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    with client.begin("vm-1", "modify"):
        found = client.list()
        show(found, ["vm", "job"])
        assert capsys.readouterr().out == "vm\tjob\nvm-1\tmodify\n"
        show(found)
        assert "\t" not in capsys.readouterr().out


def test_ls_filters_and_sorts(config: Path, tmp_path: Path, client: Client) -> None:
    other = tmp_path / "other.yaml"
    other.write_text(config.read_text() + "controller: other\n")

    def names(*words: object) -> list[str]:
        out = invoke("ls", "--no-header", "--columns", "vm,state", *words, "--config", config)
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
    none = invoke("ls", "--waiting", "--config", config)
    assert (none.stdout, none.stderr) == ("", "no job matches in namespace 'default'\n")


def test_ls_takes_vms(config: Path, client: Client) -> None:
    keep(client.begin("vm-1", "modify"))
    keep(client.begin("vm-2", "modify"))
    words = ("--no-header", "--columns", "vm", "--config", config)
    assert invoke("ls", "vm-2", "idle", *words).output == "vm-2\n"
    assert invoke("ls", "idle", *words).stdout == ""


NAMED = ("vm-1", "vm-2", "vm-3")


def test_a_record_that_can_not_be_read_hides_no_other(config: Path, client: Client) -> None:
    store = open_backend(load(config))
    session = store.open_session(10.0, "vandal")
    store.commit("vm-2", ABSENT, b"theirs", session, ())
    keep(client.begin("vm-1", "modify"))
    keep(client.begin("vm-3", "modify"))
    words = ("--no-header", "--columns", "vm,state", "--config", config)
    for command in (("ls",), ("status",), ("ls", *NAMED), ("status", *NAMED)):
        shown = invoke(*command, *words)
        assert shown.stdout == "vm-1\tholds\nvm-2\tunreadable\nvm-3\tholds\n"
        assert (shown.exit_code, shown.stderr.count("can't be read: 1")) == (65, 1)
    for more in SORTS:
        found = invoke("ls", "--controller", "nobody", "--sort", more, *words)
        assert (found.stdout, found.exit_code) == ("vm-2\tunreadable\n", 65), "it may be his"
    told = invoke("ls", "--json", "--config", config)
    assert told.exit_code == 65
    whole, broken, _ = json.loads(told.stdout)["vms"]
    assert (whole["unreadable"], broken["holders"]) == (None, [])
    assert "the store holds a broken record" in broken["unreadable"]
    assert invoke("ls", "vm-1", *words).exit_code == 0
    store.commit("vm-2", store.read("vm-2").version, None, session, ())
    assert invoke("ls", *words).exit_code == 0
    store.close()
