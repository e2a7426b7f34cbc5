"""``distjob schema``: print the JSON Schema of the settings file or of ``--json`` output."""

from __future__ import annotations

import json

import click


@click.command()
@click.argument("what", type=click.Choice(["settings", "status", "history", "doctor"]))
def schema(what: str) -> None:
    """Print the JSON Schema of the settings file, or of a command's output.

    \b
        distjob schema status > status.schema.json

    "status" is the output of "distjob status --json" and "distjob ls --json". "history" and
    "doctor" are the JSON output of these commands. Each has a format_version: a new minor version
    only adds keys, and a new major version may remove keys.
    """
    if what == "settings":
        from distjob.config import json_schema

        document = json_schema()
    else:
        from distjob.cli.output.json_format import output_schema

        document = output_schema(what)
    click.echo(json.dumps(document, indent=2))
