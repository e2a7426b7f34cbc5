"""Help, errors and exit codes: what a person is told, and a script."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from distjob import errors
from distjob.cli.app import cli
from distjob.cli.output import exit_code, printable
from distjob.client import Client
from support.cli import invoke, process, python
from support.leases import keep


@pytest.mark.parametrize(
    ("command", "word"),
    [
        ((), "distjob demo"),
        ((), "/var/lib/distjob/jobs.db for root, else $XDG_STATE_HOME/distjob/jobs.db"),
        (("run",), "Exit code"),
        (("status",), "the next request removes it"),
        (("ls",), "until Ctrl-C"),
        (("abort",), "The first request counts"),
        (("adopt",), "detached again"),
        (("discard",), "its owner lives"),
        (("evict",), "stop it first if you can"),
        (("guard",), "on the host that makes the change"),
        (("guard", "admit"), "Make your change only after exit code 0"),
        (("guard", "forget"), "the next fence is admitted"),
        (("config", "check"), "78"),
        (("config", "path"), "Connects to nothing"),
        (("config", "schema"), "JSON Schema"),
        (("demo",), "Nothing is left behind"),
    ],
)
def test_help_teaches(command: tuple[str, ...], word: str) -> None:
    result = invoke(*command, "--help")
    assert result.exit_code == 0
    assert word in " ".join(result.output.split())


def test_version() -> None:
    assert invoke("--version").output.startswith("distjob, version 0.")


@pytest.mark.parametrize(("missing", "word"), [("click", "--help"), ("rich", "demo")])
def test_without_the_extra(missing: str, word: str) -> None:
    script = f"import sys; sys.modules[{missing!r}] = None; sys.argv[1:] = [{word!r}]; "
    script += "from distjob.cli import main; main()"
    done = python(script)
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr.count("\n") == 1
    assert missing in done.stderr
    assert 'pip install "distjob-vm[cli]"' in done.stderr


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (errors.JobTimeout("x"), 75),
        (errors.QueueFull("x"), 75),
        (errors.BackendUnavailable("x"), 75),
        (errors.OutcomeUnknown("x"), 75),
        (errors.ConfigError("x"), 78),
        (errors.BadRequest("x"), 2),
        (errors.RecordError("x"), 65),
        (errors.NotOwner("x"), 1),
    ],
)
def test_exit_codes(error: errors.DistjobError, code: int) -> None:
    assert exit_code(error) == code


def test_errors_are_one_line_without_traceback(tmp_path: Path, config: Path) -> None:
    for arguments, code in [
        (("status", "--config", tmp_path / "missing.yaml"), 78),
        (("status", "", "--config", config), 2),
        (("run", "x" * 256, "--job", "modify", "--config", config, "--", "true"), 2),
        (("run", "vm", "--job", "modify", "--wait", "-1", "--config", config, "--", "true"), 2),
    ]:
        result = invoke(*arguments)
        assert result.exit_code == code
        assert result.stderr.startswith("distjob: ")
        assert result.stderr.count("\n") == 1
        assert result.stdout == ""


def test_store_that_cannot_be_reached(tmp_path: Path) -> None:
    config = tmp_path / "distjob.yaml"
    config.write_text(f"sqlite: {{path: {tmp_path / 'no' / 'folder' / 'jobs.db'}}}\n")
    result = invoke("run", "vm", "--job", "modify", "--config", config, "--", "true")
    assert result.exit_code in (75, 78)
    assert result.stderr.count("\n") == 1


def test_what_is_logged_to_stderr_is_printable() -> None:
    script = "import logging; from distjob.cli.output import log_to_stderr as l; l({}); "
    script += "logging.getLogger('distjob').warning('VM %s', 'a\\x1b[31m\\nb')"
    for verbose in range(2):
        said = python(script.format(verbose)).stderr
        assert "VM a\\x1b[31m\\nb\n" in said
        assert said.count("\n") == 1


def test_printable() -> None:
    assert printable("vm-42 é 日本") == "vm-42 é 日本"
    assert printable("a\x00\x1b]0;x\x07\u200b") == "a\\x00\\x1b]0;x\\x07\\u200b"
    assert printable("\udc80") == "\\udc80"


def test_an_unknown_subcommand_is_told_its_like() -> None:
    result = invoke("statsu")
    assert result.exit_code == 2
    assert "no such command: 'statsu'; did you mean 'status'?" in result.stderr


def test_short_helps_are_whole() -> None:
    listed = invoke("--help").output.partition("Commands:")[2]
    assert "..." not in listed
    for group in ("config", "guard"):
        assert "..." not in invoke(group, "--help").output.partition("Commands:")[2]
    for name in cli.list_commands(None):  # type: ignore[arg-type]
        assert invoke(name, "--help").exit_code == 0, name


# -- shells and pages ------------------------------------------------------------------------------


def _completed(words: str, **more: str) -> list[str]:
    environment = os.environ | more
    environment |= {"_DISTJOB_COMPLETE": "bash_complete", "COMP_WORDS": words}
    environment["COMP_CWORD"] = str(words.count(" "))
    done = process(capture_output=True, env=environment)
    assert done.stderr == ""
    return [line.partition(",")[2] for line in done.stdout.split()]


def test_shells_complete(config: Path, client: Client) -> None:
    for shell in ("bash", "zsh", "fish"):
        assert "_DISTJOB_COMPLETE" in invoke("completion", shell).output
    assert _completed("distjob d") == ["discard", "doctor", "demo"]
    assert "migration-out" in _completed("distjob run vm --async m")
    keep(client.begin("web-1", "modify"))
    keep(client.begin("db-1", "modify"))
    assert _completed("distjob status w", DISTJOB_CONFIG=str(config)) == ["web-1"]
    assert _completed(f"distjob evict --config {config} d") == ["db-1"]
    assert _completed("distjob status w", DISTJOB_CONFIG=f"{config}.missing") == []
    config.write_text(config.read_text() + "controller: $NAME\n")  # which is a warning
    assert _completed("distjob ls web-1 d", DISTJOB_CONFIG=str(config)) == ["db-1"]


# -- a full disk -----------------------------------------------------------------------------------


@pytest.mark.parametrize("words", [("--help",), ("config", "path"), ("config", "backends")])
def test_a_full_stdout_is_told(config: Path, words: tuple[str, ...]) -> None:
    with Path("/dev/full").open("w") as full:
        environment = os.environ | {"DISTJOB_CONFIG": str(config)}
        done = process(*words, stdout=full, stderr=subprocess.PIPE, env=environment)
    assert done.stderr == "distjob: stdout can't be written: No space left on device\n"
    assert done.returncode == 74


# -- manual pages ----------------------------------------------------------------------------------


def test_every_command_has_a_manual_page(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "distjob.cli.manual", str(tmp_path / "man1")]
    subprocess.run(command, check=True, timeout=60)
    written = {file.name: file.read_text() for file in (tmp_path / "man1").iterdir()}
    names = {f"distjob-{name}.1" for name in cli.list_commands(None)}  # type: ignore[arg-type]
    assert names | {"distjob.1", "distjob-config-check.1"} <= set(written)
    for name, text in written.items():
        assert text.startswith(f'.TH "{name.removesuffix(".1").upper()}" "1"'), name
        for heading in ("NAME", "SYNOPSIS", "DESCRIPTION", "OPTIONS"):
            assert f".SH {heading}\n" in text, name
        unknown = [
            line
            for line in text.splitlines()
            if line.startswith((".", "'")) and not re.match(r"\.(TH|SH|PP|TP|B|nf|fi)\b", line)
        ]
        assert unknown == [], name
    assert r"\-\-until" in written["distjob-hold.1"]
    assert r"distjob discard vm\-42" in written["distjob-hold.1"]
