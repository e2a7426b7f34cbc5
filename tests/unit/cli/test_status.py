"""Tests of `distjob status`: the table, the tab-separated lines, and JSON."""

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

from distjob.cli.output.json_format import DoctorData, StatusData, output_schema
from distjob.cli.output.rows import COLUMNS, job_rows
from distjob.cli.output.tables import JobTable
from distjob.sync.client import Client, connect
from support.cli import invoke

if TYPE_CHECKING:
    from click.testing import Result


def test_idle_note_goes_to_stderr(config: Path) -> None:
    """Stdout stays empty, because scripts parse it."""
    result = invoke("status", "--config", config)
    assert (result.stdout, result.stderr) == ("", "all VMs are idle in namespace 'default'\n")
    stderr = invoke("status", "a\x1bb", "--config", config).stderr
    assert stderr == "VM 'a\\x1bb' is idle in namespace 'default'\n"


def test_status_of_several_vms_lists_busy_ones_and_notes_idle_ones(config: Path) -> None:
    with connect(config) as client, client.begin("a", "modify"), client.begin("c", "modify"):
        result = invoke("status", "a", "b", "--config", config)
    assert [row["vm"] for row in _rows(result)] == ["a"]
    assert result.stderr == "VM 'b' is idle in namespace 'default'\n"


def test_piped_output_has_stable_columns_and_escaped_values(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Skip validation, to store names that another implementation might write.
    monkeypatch.setattr("distjob.drivers.arguments.check_label", lambda _what, label: label)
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
        "vm",
        "state",
        "slot",
        "job",
        "token",
        "seconds",
        "controller",
        "host",
        "pid",
        "session",
        "lets_in",
        "api",
        "phase",
        "progress",
        "abort",
        "left",
        "on_owner_loss",
        "ticket",
        "place",
        "waits_for",
        "unreadable",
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


def test_status_shows_waiters_and_their_blockers(config: Path) -> None:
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
        reported = json.loads(invoke("status", "vm", "--json", "--config", config).output)["vms"]
        plain = invoke("status", "vm", "--config", config).output.splitlines()
        lease.end()
        thread.join()
    assert [item["vm"] for item in reported] == ["vm"]
    assert reported[0]["holders"][0]["token"] == lease.token
    assert (
        reported[0]["waiters"][0] | {"job": "query", "api": "look", "alive": True}
        == (reported[0]["waiters"][0])
    )
    assert [line.split("\t")[1] for line in plain] == ["state", "holds", "waits"]
    assert (reported[0]["waiters"][0]["place"], reported[0]["holders"][0]["place"]) == (1, None)
    assert reported[0]["waiters"][0]["waits_for"] == [reported[0]["holders"][0]["ticket"]]
    assert reported[0]["holders"][0]["waits_for"] is None
    assert plain[2].split("\t")[-3:-1] == [
        "1",
        f"{reported[0]['holders'][0]['controller']}'s modify",
    ]


def test_json_output_does_not_escape_names(config: Path) -> None:
    def vms() -> list[dict[str, Any]]:
        return json.loads(invoke("status", "--json", "--config", config).output)["vms"]

    assert vms() == []
    with connect(config) as client, client.begin("a\nb", "modify"):
        assert vms()[0]["vm"] == "a\nb"


# -- async jobs ------------------------------------------------------------------------------------


def test_status_shows_phase_progress_abort_and_owner_of_an_async_job(config: Path) -> None:
    with connect(config) as client:
        async_job = client.begin_async("vm", "backup", on_owner_loss="orphan")
        async_job.set_phase("copying")
        async_job.set_progress(3, 12, "GiB")
        client.abort("vm", reason="disk full")
        [reported] = _rows(invoke("status", "vm", "--config", config))
        assert (reported["phase"], reported["progress"], reported["left"]) == (
            "copying",
            "3/12 GiB, 25%",
            "-",
        )
        assert (reported["on_owner_loss"], reported["session"]) == ("orphan", "alive")
        assert reported["abort"].startswith("by ")
        assert reported["abort"].endswith("): disk full")
        assert reported["ticket"] == client.status("vm").holders[0].ticket
        async_job.detach()
        [reported] = _rows(invoke("ls", "--orphans", "--config", config))
        assert (reported["left"], reported["session"]) == ("detached", "-")
        table = _render_table(client)
    for note in (
        "phase copying",
        "progress 3/12 GiB, 25%",
        "asked to abort by",
        "disk full",
        "detached: ",
        " last owned by ",
        "allows query",
    ):
        assert note in table
    assert "on owner loss" not in table  # the default is not shown


def _rows(result: Result) -> list[dict[str, str]]:
    names, *lines = [line.split("\t") for line in result.stdout.splitlines()]
    return [dict(zip(names, line, strict=True)) for line in lines]


def _render_table(client: Client) -> str:
    console = Console(width=250, record=True, file=io.StringIO())
    console.print(JobTable(job_rows(client.list())))
    return console.export_text()


def test_progress_column_formats_total_unit_and_percentage(config: Path) -> None:
    with connect(config) as client, client.begin_async("vm", "save") as async_job:
        assert _rows(invoke("ls", "--config", config))[0]["progress"] == "-"
        for progress, expected in (
            ((12345678,), "12345678"),
            ((1.5, None, "GiB"), "1.5 GiB"),
            ((0, 0), "0/0"),
            ((1, 3), "1/3, 33%"),
        ):
            async_job._held.progress_due = 0.0
            async_job.set_progress(*progress)
            assert _rows(invoke("ls", "--config", config))[0]["progress"] == expected


LOGGING_SCRIPT = """
import logging, sys
from distjob.cli.output import log_to_stderr, mute_controller_warnings
log_to_stderr({verbose})
mute_controller_warnings()
for name in "distjob", "distjob.redis":
    logging.getLogger(name).warning("a warning of %s", name)
    logging.getLogger(name).error("an error of %s", name)
"""


@pytest.mark.parametrize(("verbose", "count"), [(0, 3), (1, 4)])
def test_backend_warnings_are_muted_unless_verbose(verbose: int, count: int) -> None:
    command = [sys.executable, "-c", LOGGING_SCRIPT.format(verbose=verbose)]
    result = subprocess.run(command, capture_output=True, text=True, check=True)
    assert len(result.stderr.splitlines()) == count
    assert ("a warning of distjob.redis" in result.stderr) == bool(verbose)


# -- JSON ------------------------------------------------------------------------------------------


def test_json_output_decodes_with_its_types(
    config: Path, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sqlite3.sqlite_version_info", (3, 53, 0))  # doctor warns of older ones
    async_job = client.begin_async("vm-1", "backup", on_owner_loss="orphan")
    async_job.set_progress(3, 12, "GiB")
    client.abort("vm-1", reason="full")
    agent = client.begin_agent("vm-2", "query")
    text = invoke("status", "--json", "--config", config).output
    decoded = msgspec.json.decode(text, type=StatusData)
    assert msgspec.to_builtins(decoded) == json.loads(text)
    assert decoded.format_version == "1.0"
    [first, second] = decoded.vms
    assert (first.holders[0].slot, first.mask) == ("async", ["query", "destroy", "abort"])
    assert (second.holders[0].phase, second.holders[0].progress) == (None, None)
    assert round(second.holders[0].seconds, 3) == second.holders[0].seconds
    lines = invoke("ls", "--json", "--config", config).output
    assert [vm["vm"] for vm in json.loads(lines)["vms"]] == ["vm-1", "vm-2"]
    report = msgspec.json.decode(
        invoke("doctor", "--json", "--config", config).output, type=DoctorData
    )
    assert {item.level for item in report.findings} == {"ok"}
    assert report.findings[0].advice is None
    agent.end()


def test_schemas_match_the_printed_keys(config: Path, client: Client) -> None:
    with client.begin("vm", "modify"):
        data = json.loads(invoke("status", "--json", "--config", config).output)
    schema = json.loads(invoke("schema", "status").output)
    assert schema == output_schema("status")
    assert set(schema["$defs"]["VMData"]["properties"]) == set(data["vms"][0])
    assert set(schema["$defs"]["JobData"]["properties"]) == set(data["vms"][0]["holders"][0])
    settings = json.loads(invoke("schema", "settings").output)
    assert settings == json.loads(invoke("config", "schema").output)
    assert "findings" in invoke("schema", "doctor").output
