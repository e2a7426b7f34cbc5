"""``distjob config``: is this settings file right, what would it mean, and which one is it."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import click

from distjob.cli.options import Source, chosen_by, early_options, store_options
from distjob.cli.output import printable
from distjob.config import Settings, load
from distjob.config.backends import find
from distjob.redact import redacted


@click.group()
@early_options
def config() -> None:
    """Check the settings, or show which ones are used."""


@config.command(short_help="Check settings, and print them.")
@click.argument("file", type=click.Path(path_type=Path), required=False)
@click.option("--connect", is_flag=True, help="Also connect, and print what the store promises.")
@store_options
def check(file: Path | None, connect: bool, source: Source) -> None:
    """Check FILE, or the settings that are used now, and print them with all keys.

    The output is YAML with the same meaning. It shows variables by their names, and no secrets.

    Exit code 0; 78 if there is a mistake: the first one is named, with file, line, key and what
    would be right; 75 if --connect does not reach the store.
    """
    from distjob.config.dump import as_yaml

    settings = load(source if file is None else file)
    click.echo(printable(f"# checked: {file or source or 'the defaults'}"))
    for line in as_yaml(settings).splitlines():
        click.echo(printable(line))
    if connect:
        from distjob.cli.doctor import promised
        from distjob.config import open_backend

        store = open_backend(settings)
        try:
            click.echo(f"# reached {settings.backend}: {promised(store.guarantees)}")
        finally:
            store.close()


@config.command(short_help="Show which configuration and store are used.")
@store_options
@click.pass_context
def path(context: click.Context, source: Source) -> None:
    """Show which configuration, store and namespace the other commands use, and why.

    Connects to nothing. Exit code 0; 78 if the settings are wrong.
    """
    settings = load(source)
    if source is None:
        _tell("configuration", "none", "neither --config nor DISTJOB_CONFIG names a file")
    else:
        shown = str(source.absolute()) if isinstance(source, Path) else redacted(source)
        _tell("configuration", shown, f"{chosen_by(context)} says so")
    _tell("store", *_store(settings))
    click.echo(f"namespace: {settings.namespace}")


def _store(settings: Settings) -> tuple[str, str]:
    where = find(settings.backend).where
    if where is not None:
        place, why = where(settings.section)
        return f"{settings.backend} {place}", why
    shown = dict(settings.__rich_repr__())["section"]
    return f"{settings.backend} {shown}", f"backend is {settings.backend!r}"


def _tell(what: str, it: str, why: str) -> None:
    click.echo(printable(f"{what}: {it}"))
    click.echo(printable(f"  {why}"))


@config.command(short_help="Print what each store promises.")
@click.option("--short", is_flag=True, help="Only the most important columns.")
@click.option("--markdown", is_flag=True, help="Markdown, even on a terminal.")
def backends(short: bool, markdown: bool) -> None:
    """Print what each store promises.

    On a terminal as tables that fit, otherwise as one Markdown table.
    """
    from distjob.config.guarantees_table import cells, table

    if markdown or not sys.stdout.isatty():
        click.echo(table(short=short))
        return
    from distjob.cli.table import turned

    turned(cells(short=short))


@config.command(short_help="Print the JSON Schema of the settings file.")
def schema() -> None:
    """Print the JSON Schema of the settings file, with the sections of all installed backends."""
    from distjob.config import json_schema

    click.echo(json.dumps(json_schema(), indent=2))
