"""Tests of option parsing: where options are accepted, and the formats of their values."""

from __future__ import annotations

from pathlib import Path

import pytest

from distjob.cli.app import cli
from distjob.sync.client import Client
from support.cli import invoke, process, python


@pytest.mark.parametrize(
    "options",
    [(), ("--job", "no such job"), ("--async", "backup", "--job", "modify"), ("--async", "async")],
)
def test_run_requires_exactly_one_valid_job_type(config: Path, options: tuple[str, ...]) -> None:
    assert invoke("run", "vm", *options, "--config", config, "--", "true").exit_code == 2


def test_run_requires_a_command(config: Path) -> None:
    assert invoke("run", "vm", "--job", "modify", "--config", config).exit_code == 2
    result = invoke("run", "vm", "--job", "modify", "--config", config, "--")
    assert (result.exit_code, "missing command after --" in result.stderr) == (2, True)
    assert invoke("run", "--", "true").exit_code == 2


def test_run_rejects_a_repeated_vm(config: Path) -> None:
    result = invoke("run", "a", "b", "a", "--job", "modify", "--config", config, "--", "true")
    assert (result.exit_code, "'a' is given more than once" in result.stderr) == (2, True)


def test_each_verbosity_level_logs_more(config: Path) -> None:
    script = "import logging; from distjob.cli.output import log_to_stderr as l; l({}); "
    script += "logging.getLogger('distjob').info('seen'); logging.getLogger('x').debug('all')"
    results = [python(script.format(n)) for n in range(3)]
    assert [completed.stderr.count("\n") for completed in results] == [0, 1, 2]


def test_options_are_accepted_before_and_after_the_subcommand(config: Path, client: Client) -> None:
    with client.begin("vm-1", "modify"):
        for args in (
            ("--config", config, "status"),
            ("status", "--config", config),
            ("--config", config.parent / "missing.yaml", "status", "--config", config),
            ("-v", "--config", config, "status", "-v"),
            ("--store", f"sqlite://{config.parent}/jobs.db", "status"),
            ("status", "--store", f"sqlite://{config.parent}/jobs.db"),
        ):
            result = invoke(*args)
            assert (result.exit_code, "vm-1" in result.stdout) == (0, True), (args, result.output)
    output = invoke("--config", config, "config", "path").output
    assert f"configuration: {config}\n  set by --config\n" in output
    output = invoke("config", "--config", config, "path").output
    assert f"configuration: {config}\n" in output


@pytest.mark.second_tier
def test_verbose_after_the_subcommand_enables_debug_logs(config: Path) -> None:
    args = ("run", "vm", "--job", "modify", "--config", config)
    quiet, verbose = (
        process(*args, *flags, "--", "true", capture_output=True) for flags in ((), ("-vv",))
    )
    assert (quiet.returncode, quiet.stderr) == (0, "")
    assert (verbose.returncode, "DEBUG" in verbose.stderr) == (0, True)


@pytest.mark.parametrize("text", ["/var/lib/jobs.db", "localhost:6379", "redis"])
def test_store_option_rejects_a_value_that_is_not_a_url(text: str) -> None:
    result = invoke("status", "--store", text)
    assert result.exit_code == 2
    assert "expected a URL such as redis://HOST or sqlite:///FILE" in result.stderr


def test_store_conflicts_with_config_but_overrides_the_environment(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    url = f"sqlite://{config.parent}/other.db"
    result = invoke("--config", config, "status", "--store", url)
    assert result.exit_code == 2
    assert "--config cannot be combined with --store" in result.stderr
    monkeypatch.setenv("DISTJOB_CONFIG", str(config))
    output = invoke("config", "path", "--store", url).output
    assert "other.db" in output
    assert "set by --store" in output
    assert "set by DISTJOB_CONFIG" in invoke("config", "path").output


def test_command_requires_the_separator(config: Path) -> None:
    """Without ``--``, distjob would parse the command's options as its own."""
    for command in (("run", "vm", "--job", "modify"), ("adopt", "vm", "backup")):
        for program in (("rsync", "-v", "a", "b"), ("true",)):
            result = invoke("--config", config, *command, *program)
            assert result.exit_code == 2
            assert "put -- before the command" in result.stderr


@pytest.mark.parametrize(
    ("text", "seconds"), [("0", 0), ("5", 5), ("5s", 5), ("1h30m", 5400), ("250ms", 0.25)]
)
def test_duration_is_parsed_to_seconds(text: str, seconds: float) -> None:
    run = cli.get_command(None, "run")  # type: ignore[arg-type]
    assert run is not None
    args = ["vm", "--job", "modify", "--wait", text, "--", "true"]
    with run.make_context("run", args) as context:
        assert context.params["wait"] == seconds


@pytest.mark.parametrize("text", ["soon", "5 apples", "", "5x", "s"])
def test_invalid_duration_is_a_usage_error(text: str) -> None:
    result = invoke("run", "vm", "--job", "modify", "--wait", text, "--", "true")
    assert result.exit_code == 2
    assert "is not a duration; use for example 5, 5s, 2m or 1h30m" in result.stderr


@pytest.mark.parametrize("text", ["migration-out", "migration_out", "Migration Out", "MIGRATION"])
def test_job_type_ignores_case_and_separators(config: Path, text: str) -> None:
    result = invoke("--config", config, "adopt", "vm", text, "--", "true")
    if text == "MIGRATION":
        assert result.exit_code == 2
        assert "did you mean 'migration" in result.stderr
    else:
        assert result.exit_code == 1
        assert "there is no async job to adopt" in result.stderr


def test_deletion_is_advised_to_use_modify_and_not_destroy() -> None:
    result = invoke("run", "vm", "--job", "delete", "--", "true")
    assert result.exit_code != 0
    assert "use 'modify' for a deletion" in result.stderr
    assert "destroy" not in result.stderr


def test_invalid_argument_is_reported_by_its_name() -> None:
    result = invoke("adopt", "vm", "frob", "--", "true")
    assert result.exit_code == 2
    assert "Invalid value for 'KIND': 'frob' is not one of migration-out, " in result.stderr
