"""Tests of the help texts, error output, exit codes, shell completion and manual pages."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import click
import pytest

from distjob import errors
from distjob.cli.advice import _ADVICE
from distjob.cli.app import _GROUPS, cli
from distjob.cli.output import exit_code, printable
from distjob.sync.client import Client
from support.cli import invoke, process, python
from support.leases import keep


def test_version_option_prints_the_version() -> None:
    assert invoke("--version").output.startswith("distjob, version 0.")


@pytest.mark.parametrize(("missing", "argument"), [("click", "--help"), ("rich", "demo")])
def test_missing_cli_extra_prints_install_hint(missing: str, argument: str) -> None:
    script = f"import sys; sys.modules[{missing!r}] = None; sys.argv[1:] = [{argument!r}]; "
    script += "from distjob.cli import main; main()"
    completed = python(script)
    assert (completed.returncode, completed.stdout) == (1, "")
    assert completed.stderr.count("\n") == 1
    assert "needs the extra distjob-vm[cli]" in completed.stderr
    assert 'pip install "distjob-vm[cli]"' in completed.stderr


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
def test_error_type_determines_exit_code(error: errors.DistjobError, code: int) -> None:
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


def test_unreachable_store_is_a_one_line_error(tmp_path: Path) -> None:
    config = tmp_path / "distjob.yaml"
    config.write_text(f"sqlite: {{path: {tmp_path / 'no' / 'folder' / 'jobs.db'}}}\n")
    result = invoke("run", "vm", "--job", "modify", "--config", config, "--", "true")
    assert result.exit_code in (75, 78)
    assert result.stderr.count("\n") == 1


def test_log_messages_are_escaped() -> None:
    script = "import logging; from distjob.cli.output import log_to_stderr as l; l({}); "
    script += "logging.getLogger('distjob').warning('VM %s', 'a\\x1b[31m\\nb')"
    for verbose in range(2):
        stderr = python(script.format(verbose)).stderr
        assert "VM a\\x1b[31m\\nb\n" in stderr
        assert stderr.count("\n") == 1


def test_printable_escapes_only_non_printable_characters() -> None:
    assert printable("vm-42 é 日本") == "vm-42 é 日本"
    assert printable("a\x00\x1b]0;x\x07\u200b") == "a\\x00\\x1b]0;x\\x07\\u200b"
    assert printable("\udc80") == "\\udc80"


def test_unknown_subcommand_gets_a_suggestion() -> None:
    result = invoke("statsu")
    assert result.exit_code == 2
    assert "no such command: 'statsu'; did you mean 'status'?" in result.stderr


@pytest.mark.parametrize("rest", [(), ("vm-42",), ("vm-42", "--force"), ("--help",)])
@pytest.mark.parametrize("word", ["unlock", "force-unlock", "FORCE_UNLOCK", "release", "kill"])
def test_unlock_leads_to_status_first_and_to_evict_last(config, client, word, rest):
    client.begin_async("vm-42", "maintenance").detach()
    result = invoke("--config", config, word, *rest)
    assert (result.exit_code, result.stdout) == (2, "")
    named = re.findall(r'"distjob (\w+)', result.stderr)
    assert named[:5] == ["status", "discard", "discard", "abort", "evict"]
    assert not client.status("vm-42").idle


@pytest.mark.parametrize(
    ("typed", "advice"),
    [
        ("lock vm-42", '"distjob hold"'),
        ("list", '"distjob ls"'),
        ("show vm-42", '"distjob status"'),
        ("config show", '"distjob config check"'),
        ("config pth", "did you mean 'path'?"),
        ("guard unlock", '"distjob status VM"'),
        ("libvirt unlock", '"distjob status VM"'),
        ("libvirt remove", '"distjob libvirt setup --remove"'),
        ("placement list --json", '"distjob placement ls"'),
        ("placement unlock web-1", 'first run "distjob placement show VM"'),
    ],
)
def test_word_of_another_tool_names_the_right_command(typed, advice):
    result = invoke(*typed.split())
    assert result.exit_code == 2
    assert advice in result.stderr


def test_advice_is_for_unknown_words_and_names_commands_that_exist():
    for group, table in _ADVICE.items():
        known = _subcommands(_subcommands(cli)[group] if group else cli)
        assert known.keys().isdisjoint(" ".join(table).split())
        for command in re.findall(r'"distjob (.*?)(?: VM)?"', " ".join(table.values())):
            assert invoke(*command.split(), "--help").exit_code == 0, command


def test_help_fits_one_screen_with_each_command_on_one_line_of_one_group():
    completed = process("--help", capture_output=True, env=os.environ | {"COLUMNS": "80"})
    lines = completed.stdout.splitlines()
    assert len(lines) < 40  # the prompt needs a line
    assert max(map(len, lines)) < 80
    assert [line for line in lines if line.startswith("   ")] == [], "a description is wrapped"
    listed = re.findall(r"(?m)^  ([a-z]+)  +[A-Z].*\.$", completed.stdout)
    assert listed == [name for group in _GROUPS.values() for name in group]
    assert sorted(listed) == sorted(_subcommands(cli))


def test_subcommand_summaries_are_not_truncated() -> None:
    for group in ("config", "guard"):
        assert "..." not in invoke(group, "--help").output.partition("Commands:")[2]
    for name in cli.list_commands(None):  # type: ignore[arg-type]
        assert invoke(name, "--help").exit_code == 0, name


# -- shell completion ------------------------------------------------------------------------------


def _completions(line: str, **variables: str) -> list[str]:
    """Return the completions that bash would offer for the last word of ``line``."""
    environment = os.environ | variables
    environment |= {"_DISTJOB_COMPLETE": "bash_complete", "COMP_WORDS": line}
    environment["COMP_CWORD"] = str(line.count(" "))
    completed = process(capture_output=True, env=environment)
    assert completed.stderr == ""
    return [item.partition(",")[2] for item in completed.stdout.split()]


@pytest.mark.second_tier
def test_shell_completes_subcommands_values_and_busy_vms(config: Path, client: Client) -> None:
    for shell in ("bash", "zsh", "fish"):
        assert "_DISTJOB_COMPLETE" in invoke("completion", shell).output
    assert _completions("distjob d") == ["discard", "doctor", "demo"]
    assert _completions("distjob unlock vm") == []
    assert "migration-out" in _completions("distjob run vm --async m")
    keep(client.begin("web-1", "modify"))
    keep(client.begin("db-1", "modify"))
    assert _completions("distjob status w", DISTJOB_CONFIG=str(config)) == ["web-1"]
    assert _completions(f"distjob evict --config {config} d") == ["db-1"]
    assert _completions("distjob status w", DISTJOB_CONFIG=f"{config}.missing") == []
    config.write_text(config.read_text() + "controller: $NAME\n")  # causes a warning
    assert _completions("distjob ls web-1 d", DISTJOB_CONFIG=str(config)) == ["db-1"]


@pytest.mark.second_tier
def test_shell_completes_resources_and_vms_with_a_history(config: Path, client: Client) -> None:
    keep(client.acquire("web/builds", limit=2))
    config.write_text(config.read_text() + "history: {keep: 5}\n")
    assert (
        invoke("run", "web-1", "--job", "modify", "--config", config, "--", "true").exit_code == 0
    )
    for line, expected in [
        ("status w", []),
        ("history w", ["web-1"]),
        ("evict --resource w", ["web/builds"]),
        ("run --limit w", ["web/builds"]),
    ]:
        assert _completions(f"distjob {line}", DISTJOB_CONFIG=str(config)) == expected, line


# -- a full disk -----------------------------------------------------------------------------------


@pytest.mark.second_tier
@pytest.mark.parametrize("args", [("--help",), ("config", "path"), ("config", "backends")])
def test_full_stdout_is_reported_with_exit_code_74(config: Path, args: tuple[str, ...]) -> None:
    with Path("/dev/full").open("w") as full:
        environment = os.environ | {"DISTJOB_CONFIG": str(config)}
        completed = process(*args, stdout=full, stderr=subprocess.PIPE, env=environment)
    assert completed.stderr == "distjob: cannot write to stdout: No space left on device\n"
    assert completed.returncode == 74


# -- manual pages ----------------------------------------------------------------------------------


@pytest.mark.second_tier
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
    assert "There is no default store" in written["distjob-config.1"]
    assert r"\-\-until" in written["distjob-hold.1"]
    assert r"distjob discard vm\-42" in written["distjob-hold.1"]


def _subcommands(command: click.Command) -> dict[str, click.Command]:
    if not isinstance(command, click.Group):
        return {}
    context = click.Context(command)
    found = {name: command.get_command(context, name) for name in command.list_commands(context)}
    return {name: each for name, each in found.items() if each and not each.hidden}


@pytest.mark.parametrize(
    ("command", "words"),
    [("hold", "virsh autostart --disable"), ("init", "check the store's address")],
)
def test_help_has_the_safety_warning(command: str, words: str) -> None:
    paragraphs = (" ".join(each.split()) for each in invoke(command, "--help").output.split("\n\n"))
    assert any(each.startswith("Warning:") and words in each for each in paragraphs)


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["redis://app:Xk9fQ2mZ@db", "ls"], "no such command: 'redis://app:***@db'"),
        (["ls", "--older-than", "qemu+ssh://root@host/system"], "qemu+ssh://root@host/system"),
    ],
)
def test_usage_error_hides_only_the_password_of_a_url(words, text):
    assert text in invoke(*words).output
