"""`distjob status`: for a person, in lines for scripts, and as JSON."""

from __future__ import annotations

import io
import json
import subprocess
import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec
import pytest
from rich.console import Console

from distjob.cli.json_output import DoctorData, StatusData, schema_of
from distjob.cli.rows import COLUMNS, rows_of
from distjob.cli.table import Jobs
from distjob.client import Client, connect
from support.cli import invoke

if TYPE_CHECKING:
    from click.testing import Result


def test_status_of_idle(config: Path) -> None:
    """Nothing is on stdout, which a script reads."""
    result = invoke("status", "--config", config)
    assert (result.stdout, result.stderr) == ("", "all VMs are idle in namespace 'default'\n")
    told = invoke("status", "a\x1bb", "--config", config).stderr
    assert told == "VM 'a\\x1bb' is idle in namespace 'default'\n"


def test_status_of_several(config: Path) -> None:
    with connect(config) as client, client.begin("a", "modify"), client.begin("c", "modify"):
        result = invoke("status", "a", "b", "--config", config)
    assert [row["vm"] for row in _rows(result)] == ["a"]
    assert result.stderr == "VM 'b' is idle in namespace 'default'\n"


def test_status_is_plain_and_stable_off_a_terminal(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "distjob.drivers.arguments.check_label", lambda _what, label: label
    )  # as another might write it
    with (
        connect(config) as client,
        client.begin_async("vm-1", "backup", api="nightly"),
        client.begin("vm\n2\x1b[31m", "modify", agent="query", api="evil\x07api\u202e"),
    ):
        result = invoke("status", "--config", config)
        only = invoke("status", "vm-1", "--config", config)
    assert result.exit_code == 0
    names, *lines = [line.split("\t") for line in result.stdout.splitlines()]
    assert names == [
        *("vm", "state", "slot", "job", "token", "seconds", "controller", "host", "pid"),
        *("session", "lets_in", "api", "phase", "progress", "abort", "left", "on_owner_loss"),
        *("ticket", "place", "waits_for", "unreadable"),
    ]
    assert tuple(names) == COLUMNS
    rows = [dict(zip(names, line, strict=True)) for line in lines]
    assert [(row["vm"], row["slot"], row["job"], row["session"]) for row in rows] == [
        ("vm\\n2\\x1b[31m", "sync", "modify + agent query", "alive"),
        ("vm\\n2\\x1b[31m", "agent", "modify + agent query", "alive"),
        ("vm-1", "async", "async backup", "alive"),
    ]
    assert rows[0]["api"] == "evil\\x07api\\u202e"
    assert rows[2]["lets_in"] == "query, destroy, abort"
    assert only.output.splitlines()[0] == result.output.splitlines()[0]
    assert len(only.output.splitlines()) == 2


def test_status_shows_who_waits(config: Path) -> None:
    with (
        connect(config) as holder,
        connect(config) as waiter,
        holder.begin("vm", "modify") as lease,
    ):
        thread = threading.Thread(target=lambda: waiter.begin("vm", "query", api="look").end())
        thread.start()
        pause = threading.Event()
        while not holder.status("vm").waiters:
            pause.wait(0.005)
        seen = json.loads(invoke("status", "vm", "--json", "--config", config).output)["vms"]
        plain = invoke("status", "vm", "--config", config).output.splitlines()
        lease.end()
        thread.join()
    assert [one["vm"] for one in seen] == ["vm"]
    assert seen[0]["holders"][0]["token"] == lease.token
    assert (
        seen[0]["waiters"][0] | {"job": "query", "api": "look", "alive": True}
        == (seen[0]["waiters"][0])
    )
    assert [line.split("\t")[1] for line in plain] == ["state", "holds", "waits"]
    assert (seen[0]["waiters"][0]["place"], seen[0]["holders"][0]["place"]) == (1, None)
    assert seen[0]["waiters"][0]["waits_for"] == [seen[0]["holders"][0]["ticket"]]
    assert seen[0]["holders"][0]["waits_for"] is None
    assert plain[2].split("\t")[-3:-1] == ["1", f"{seen[0]['holders'][0]['controller']}'s modify"]


def test_status_as_json_keeps_names(config: Path) -> None:
    def vms() -> list[dict[str, Any]]:
        return json.loads(invoke("status", "--json", "--config", config).output)["vms"]

    assert vms() == []
    with connect(config) as client, client.begin("a\nb", "modify"):
        assert vms()[0]["vm"] == "a\nb"


# -- async jobs, and who is to give way ------------------------------------------------------------


def test_status_of_long_jobs(config: Path) -> None:
    with connect(config) as client:
        long = client.begin_async("vm", "backup", on_owner_loss="orphan")
        long.set_phase("copying")
        long.set_progress(3, 12, "GiB")
        client.abort("vm", reason="disk full")
        [seen] = _rows(invoke("status", "vm", "--config", config))
        assert (seen["phase"], seen["progress"], seen["left"]) == ("copying", "3/12 GiB, 25%", "-")
        assert (seen["on_owner_loss"], seen["session"]) == ("orphan", "alive")
        assert seen["abort"].startswith("by ")
        assert seen["abort"].endswith("): disk full")
        assert seen["ticket"] == client.status("vm").holders[0].ticket
        long.detach()
        [seen] = _rows(invoke("ls", "--orphans", "--config", config))
        assert (seen["left"], seen["session"]) == ("detached", "-")
        shown = _drawn(client)
    for words in (
        *("phase copying", "progress 3/12 GiB, 25%", "asked to abort by", "disk full"),
        *("if its owner is lost: orphan", "detached: ", " was its owner", "lets in query"),
    ):
        assert words in shown


def _rows(result: Result) -> list[dict[str, str]]:
    names, *lines = [line.split("\t") for line in result.stdout.splitlines()]
    return [dict(zip(names, line, strict=True)) for line in lines]


def _drawn(client: Client) -> str:
    console = Console(width=250, record=True, file=io.StringIO())
    console.print(Jobs(rows_of(client.list())))
    return console.export_text()


def test_progress_as_it_is_shown(config: Path) -> None:
    with connect(config) as client, client.begin_async("vm", "save") as long:
        assert _rows(invoke("ls", "--config", config))[0]["progress"] == "-"
        for given, shown in (
            ((12345678,), "12345678"),
            ((1.5, None, "GiB"), "1.5 GiB"),
            ((0, 0), "0/0"),
            ((1, 3), "1/3, 33%"),
        ):
            long._held.progress_due = 0.0
            long.set_progress(*given)
            assert _rows(invoke("ls", "--config", config))[0]["progress"] == shown


SAYS = """
import logging, sys
from distjob.cli.output import log_to_stderr, mute_for_readers
log_to_stderr({verbose})
mute_for_readers()
for name in "distjob", "distjob.redis":
    logging.getLogger(name).warning("a warning of %s", name)
    logging.getLogger(name).error("an error of %s", name)
"""


@pytest.mark.parametrize(("verbose", "count"), [(0, 3), (1, 4)])
def test_who_only_looks_is_not_told_how_a_server_could_be_better(verbose: int, count: int) -> None:
    command = [sys.executable, "-c", SAYS.format(verbose=verbose)]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert len(done.stderr.splitlines()) == count
    assert ("a warning of distjob.redis" in done.stderr) == bool(verbose)


# -- JSON ------------------------------------------------------------------------------------------


def test_json_is_of_its_schema(config: Path, client: Client) -> None:
    long = client.begin_async("vm-1", "backup", on_owner_loss="orphan")
    long.set_progress(3, 12, "GiB")
    client.abort("vm-1", reason="full")
    agent = client.begin_agent("vm-2", "query")
    text = invoke("status", "--json", "--config", config).output
    read = msgspec.json.decode(text, type=StatusData)
    assert msgspec.to_builtins(read) == json.loads(text)
    assert read.format_version == "1.0"
    [first, second] = read.vms
    assert (first.holders[0].slot, first.mask) == ("async", ["query", "destroy", "abort"])
    assert (second.holders[0].phase, second.holders[0].progress) == (None, None)
    assert round(second.holders[0].seconds, 3) == second.holders[0].seconds
    lines = invoke("ls", "--json", "--config", config).output
    assert [vm["vm"] for vm in json.loads(lines)["vms"]] == ["vm-1", "vm-2"]
    found = msgspec.json.decode(
        invoke("doctor", "--json", "--config", config).output, type=DoctorData
    )
    assert {one.level for one in found.findings} == {"ok"}
    assert found.findings[0].advice is None
    agent.end()


def test_schemas_name_what_is_printed(config: Path, client: Client) -> None:
    with client.begin("vm", "modify"):
        data = json.loads(invoke("status", "--json", "--config", config).output)
    schema = json.loads(invoke("schema", "status").output)
    assert schema == schema_of("status")
    assert set(schema["$defs"]["VMData"]["properties"]) == set(data["vms"][0])
    assert set(schema["$defs"]["JobData"]["properties"]) == set(data["vms"][0]["holders"][0])
    settings = json.loads(invoke("schema", "settings").output)
    assert settings == json.loads(invoke("config", "schema").output)
    assert "findings" in invoke("schema", "doctor").output
