"""``distjob schema``: the shapes of the settings file and of what ``--json`` prints."""

from __future__ import annotations

import json

import click


@click.command()
@click.argument("what", type=click.Choice(["settings", "status", "doctor"]))
def schema(what: str) -> None:
    """Print a JSON Schema: of the settings file, or of the output of a command.

    "status" is the output of "distjob status --json" and "distjob ls --json", "doctor" that of
    "distjob doctor --json". Their format_version says what has changed: 1.1 has more keys than 1.0,
    2.0 lacks some.
    """
    if what == "settings":
        from distjob.config import json_schema

        shape = json_schema()
    else:
        from distjob.cli.json_output import schema_of

        shape = schema_of(what)
    click.echo(json.dumps(shape, indent=2))
