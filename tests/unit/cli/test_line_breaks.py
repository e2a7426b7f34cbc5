"""An option or a variable of the command that ends in a line break."""

from __future__ import annotations

import click
import pytest

from distjob.cli.app import cli
from support.cli import commands, invoke

pytestmark = pytest.mark.parametrize("end", ["\n", "\r\n", "\r"], ids=ascii)
VARIABLES = {
    "DISTJOB_CONFIG": "distjob.yaml",
    "DISTJOB_FENCE": "1",
    "DISTJOB_LITERAL": "true",
    "DISTJOB_SERVE_ALLOW_HOST": "a,b",
    "DISTJOB_SERVE_EVERY": "2s",
    "DISTJOB_SERVE_HOST": "localhost",
    "DISTJOB_SERVE_PORT": "80",
    "DISTJOB_SERVE_TOKENS": "tokens",
}
"""A value for each variable but ``DISTJOB_VM``, because a VM's name can be any text."""


def test_line_end_of_each_variable_is_removed(end, monkeypatch):
    for command in commands(cli).values():
        for option in command.params:
            if option.envvar not in (None, "DISTJOB_VM"):
                values = []
                for text in VARIABLES[option.envvar], VARIABLES[option.envvar] + end:
                    monkeypatch.setenv(option.envvar, text)
                    context = click.Context(command)
                    values.append(
                        option.type_cast_value(context, option.value_from_envvar(context))
                    )
                assert values[0] == values[1], option.envvar


def test_line_end_of_a_store_or_a_settings_file_is_removed(end, config, tmp_path):
    for option, value in ("--config", config), ("--store", f"sqlite://{tmp_path}/jobs.db"):
        result = invoke("config", "path", option, f"{value}{end}")
        assert result.exit_code == 0
        assert result.output == invoke("config", "path", option, value).output


@pytest.mark.parametrize("command", [("abort",), ("discard",), ("evict", "--yes")])
def test_line_end_of_a_ticket_is_removed(end, command, config, client):
    (job := client.begin_async("vm", "backup")).detach()
    assert invoke(*command, "vm", "--ticket", job.ticket + end, "--config", config).exit_code == 0


def test_line_break_in_a_label_is_named(end, config, client):
    client.begin_async("vm", "backup").detach()
    result = invoke("abort", "vm", "--reason", f"full{end}", "--config", config)
    assert result.exit_code != 0
    assert "has a line break" in result.stderr
