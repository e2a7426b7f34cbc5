"""Options and arguments: where they may stand, and what people may write there."""

from __future__ import annotations

from pathlib import Path

import pytest

from distjob.cli.app import cli
from distjob.client import Client
from support.cli import invoke, process, python


@pytest.mark.parametrize(
    "options",
    [(), ("--job", "no such job"), ("--async", "backup", "--job", "modify"), ("--async", "async")],
)
def test_run_wants_one_kind_of_job(config: Path, options: tuple[str, ...]) -> None:
    assert invoke("run", "vm", *options, "--config", config, "--", "true").exit_code == 2


def test_run_wants_a_command(config: Path) -> None:
    assert invoke("run", "vm", "--job", "modify", "--config", config).exit_code == 2
    result = invoke("run", "vm", "--job", "modify", "--config", config, "--")
    assert (result.exit_code, "no command behind --" in result.stderr) == (2, True)
    assert invoke("run", "--", "true").exit_code == 2


def test_run_wants_each_vm_once(config: Path) -> None:
    result = invoke("run", "a", "b", "a", "--job", "modify", "--config", config, "--", "true")
    assert (result.exit_code, "'a' is named twice" in result.stderr) == (2, True)


def test_verbose_logs_to_stderr(config: Path) -> None:
    script = "import logging; from distjob.cli.output import log_to_stderr as l; l({}); "
    script += "logging.getLogger('distjob').info('seen'); logging.getLogger('x').debug('all')"
    seen = [python(script.format(n)) for n in range(3)]
    assert [done.stderr.count("\n") for done in seen] == [0, 1, 2]


def test_options_stand_before_or_behind_the_subcommand(config: Path, client: Client) -> None:
    with client.begin("vm-1", "modify"):
        for words in (
            ("--config", config, "status"),
            ("status", "--config", config),
            ("--config", config.parent / "missing.yaml", "status", "--config", config),
            ("-v", "--config", config, "status", "-v"),
            ("--store", f"sqlite://{config.parent}/jobs.db", "status"),
            ("status", "--store", f"sqlite://{config.parent}/jobs.db"),
        ):
            result = invoke(*words)
            assert (result.exit_code, "vm-1" in result.stdout) == (0, True), (words, result.output)
    told = invoke("--config", config, "config", "path").output
    assert f"configuration: {config}\n  --config says so\n" in told
    told = invoke("config", "--config", config, "path").output
    assert f"configuration: {config}\n" in told


def test_verbose_behind_the_subcommand(config: Path) -> None:
    words = ("run", "vm", "--job", "modify", "--config", config)
    quiet, loud = (
        process(*words, *more, "--", "true", capture_output=True) for more in ((), ("-vv",))
    )
    assert (quiet.returncode, quiet.stderr) == (0, "")
    assert (loud.returncode, "DEBUG" in loud.stderr) == (0, True)


@pytest.mark.parametrize("text", ["/var/lib/jobs.db", "localhost:6379", "redis"])
def test_what_is_no_url(text: str) -> None:
    result = invoke("status", "--store", text)
    assert result.exit_code == 2
    assert "this is no URL, such as redis://HOST or sqlite:///FILE" in result.stderr


def test_a_url_and_a_file_are_two_configurations(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"sqlite://{config.parent}/other.db"
    result = invoke("--config", config, "status", "--store", url)
    assert result.exit_code == 2
    assert "give --config or --store" in result.stderr
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))
    told = invoke("config", "path", "--store", url).output
    assert "other.db" in told
    assert "--store says so" in told
    assert "DISTJOB_CONFIG says so" in invoke("config", "path").output


def test_a_command_that_is_run_keeps_its_own_options(config: Path) -> None:
    """Without the `--` distjob would take some of them for its own."""
    for command in (("run", "vm", "--job", "modify"), ("adopt", "vm", "backup")):
        result = invoke("--config", config, *command, "rsync", "-v", "a", "b")
        assert result.exit_code == 2
        assert "put -- before the command" in result.stderr


@pytest.mark.parametrize(
    ("said", "seconds"), [("0", 0), ("5", 5), ("5s", 5), ("1h30m", 5400), ("250ms", 0.25)]
)
def test_times_as_people_write_them(said: str, seconds: float) -> None:
    run = cli.get_command(None, "run")  # type: ignore[arg-type]
    assert run is not None
    words = ["vm", "--job", "modify", "--wait", said, "--", "true"]
    with run.make_context("run", words) as context:
        assert context.params["wait"] == seconds


@pytest.mark.parametrize("said", ["soon", "5 apples", "", "5x", "s"])
def test_what_is_no_time(said: str) -> None:
    result = invoke("run", "vm", "--job", "modify", "--wait", said, "--", "true")
    assert result.exit_code == 2
    assert "is no time: 5, 5s, 2m and 1h30m are" in result.stderr


@pytest.mark.parametrize("said", ["migration-out", "migration_out", "Migration Out", "MIGRATION"])
def test_words_as_people_type_them(config: Path, said: str) -> None:
    result = invoke("--config", config, "adopt", "vm", said, "--", "true")
    if said == "MIGRATION":
        assert result.exit_code == 2
        assert "did you mean 'migration" in result.stderr
    else:
        assert result.exit_code == 1
        assert "there is nothing to adopt" in result.stderr


def test_an_argument_is_called_by_its_name() -> None:
    result = invoke("adopt", "vm", "frob", "--", "true")
    assert result.exit_code == 2
    assert "Invalid value for 'KIND': 'frob' is none of migration-out, " in result.stderr
