"""``python -m distjob.cli.manual FOLDER``: generate manual pages from the command's help texts.

Writes one man(7) page for each subcommand. Intended for packagers.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

import click

from distjob.cli.app import cli


def pages() -> Iterator[tuple[str, str]]:
    """Yield the file name, such as ``distjob-config-check.1``, and the text of each page."""
    root = click.Context(cli, info_name="distjob")
    yield from _pages_from(root)


def _pages_from(context: click.Context) -> Iterator[tuple[str, str]]:
    """Yield the page of a command and, recursively, those of its subcommands."""
    name = context.command_path.replace(" ", "-")
    yield f"{name}.1", _page(context, name)
    command = context.command
    if isinstance(command, click.Group):
        for subcommand_name in command.list_commands(context):
            subcommand = command.get_command(context, subcommand_name)
            if subcommand is not None:
                yield from _pages_from(
                    click.Context(subcommand, parent=context, info_name=subcommand_name)
                )


def _page(context: click.Context, name: str) -> str:
    command = context.command
    text = _paragraphs(command.help or "")
    summary = _first_sentence(command)
    usage = " ".join(command.collect_usage_pieces(context))
    lines = [
        f'.TH "{name.upper()}" "1" "" "distjob {version("distjob-vm")}" "User Commands"',
        ".SH NAME",
        f"{_escape_roff(name)} \\- {_escape_roff(summary)}",
        ".SH SYNOPSIS",
        f".B {_escape_roff(context.command_path)}",
        _escape_roff(usage),
        ".SH DESCRIPTION",
        *text,
        ".SH OPTIONS",
    ]
    for param in command.get_params(context):
        if (record := param.get_help_record(context)) is not None:
            option, help_text = record
            lines += [".TP", rf"\fB{_escape_roff(option)}\fR", _escape_roff(help_text)]
    if isinstance(command, click.Group):
        lines.append(".SH COMMANDS")
        for subcommand_name in command.list_commands(context):
            subcommand = command.get_command(context, subcommand_name)
            if subcommand is not None:
                page = rf"\fB{_escape_roff(name)}\-{_escape_roff(subcommand_name)}\fR(1)"
                lines += [".TP", page, _escape_roff(_first_sentence(subcommand))]
    return "\n".join(lines) + "\n"


def _first_sentence(command: click.Command) -> str:
    """Return the help text before the first full stop or colon that ends a word."""
    return re.split(r"(?<=[.:])\s", " ".join((command.help or "").split()))[0].rstrip(".:")


def _paragraphs(text: str) -> Iterator[str]:
    r"""Convert help text to roff.

    A paragraph keeps its line breaks if its first line is ``\b``, Click's marker for "do not wrap".
    """
    for paragraph in re.split(r"\n\s*\n", text.strip()):
        if paragraph.lstrip().startswith("\b"):
            rows = (line.strip() for line in paragraph.splitlines()[1:])
            yield from (".PP", ".nf", *(f"    {_escape_roff(row)}" for row in rows), ".fi")
        else:
            yield from (".PP", _escape_roff(" ".join(paragraph.split())))


def _escape_roff(text: str) -> str:
    """Escape the characters that have a special meaning in roff."""
    escaped = text.replace("\\", r"\e").replace("-", r"\-").replace("'", r"\(aq")
    return re.sub(r"^\.", r"\&.", escaped, flags=re.MULTILINE)


def main(folder: Path) -> None:
    """Write all pages into ``folder``, creating it if necessary."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in pages():
        (folder / name).write_text(text)


if __name__ == "__main__":
    if len(sys.argv) != 2 or sys.argv[1].startswith("-"):
        sys.stderr.write("usage: python -m distjob.cli.manual FOLDER\n")
        sys.exit(0 if "--help" in sys.argv else 2)
    main(Path(sys.argv[1]))
