"""Find the examples that use a job, in everything that users copy from."""

from __future__ import annotations

import functools
import re
import textwrap
from pathlib import Path
from typing import NamedTuple

import click

from distjob.cli.app import cli

ROOT = Path(__file__).parents[3]
SCRIPTS = "docs/examples/scripts"
FENCED = re.compile(r"(?ms)^( *)```[^\n]*\n(.*?)^\1```$")
COMMAND = re.compile(r"\bdistjob (?:--config \S+ )?(?:run|adopt|libvirt exec) .*?-- ")
"""A command line that runs another command under a job."""
USES_JOB = re.compile(
    r"""
      \.(begin\w*|try_begin\w*|adopt|acquire|job|get_lock)\(
    | distjob\.libvirt\.install\(
    | \b(step|accept)\(
    | \bdef\ \w+\((job|lease)\b      # a handler
    | \$DISTJOB_                     # a script for `distjob run`
    | \["run",                       # `distjob run` in another language
    """,
    re.VERBOSE,
)


class Example(NamedTuple):
    """A command line, a code block or a file. A help text has a page such as "distjob run"."""

    page: str
    text: str


def _commands(text):
    lines = (line.strip().removeprefix("$ ") for line in text.replace("\\\n", "").splitlines())
    return [line for line in lines if COMMAND.search(line) and not line.startswith("#")]


def _in_block(text):
    if text.startswith("#!"):  # the manual has a script only to run it with a job
        return [text]
    return _commands(text) or ([text] if USES_JOB.search(text) else [])


def _in_page(text):
    for _, block in FENCED.findall(text):
        yield from _in_block(textwrap.dedent(block))
    prose = FENCED.sub("", text)
    yield from _commands("\n".join(re.findall(r"(?m)^    +distjob .*$", prose)))
    yield from _commands("\n".join(re.findall(r"`([^`\n]*)`", prose)))


def _in_file(path):
    text = path.read_text()
    if path.suffix in (".md", ".rst"):
        return list(_in_page(text))
    if path.parent == ROOT / SCRIPTS:
        return _in_block(text)
    return _commands(text) or ([text] if USES_JOB.search(text) else [])


def help_texts(command, name):
    """Yield the name and the help text of a command, and of each of its subcommands."""
    yield name, command.help or ""
    if isinstance(command, click.Group):
        context = click.Context(command)
        for each in command.list_commands(context):
            yield from help_texts(command.get_command(context, each), f"{name} {each}")


def _files():
    yield ROOT / "README.md"
    for folder in ("docs", "deploy"):
        for path in sorted((ROOT / folder).rglob("*")):
            is_text = path.suffix not in (".png", ".svg", ".pyc", ".db")
            builds_the_site = path.parent == ROOT / "docs" and path.suffix == ".py"
            if path.is_file() and is_text and not builds_the_site:
                yield path


@functools.cache
def examples():
    """Return all examples."""
    found = [
        Example(str(path.relative_to(ROOT)), text) for path in _files() for text in _in_file(path)
    ]
    for name, text in help_texts(cli, "distjob"):
        found += [Example(name, line) for line in _commands(text)]
    return tuple(found)


def find(page, words):
    """Return the only example of ``page`` that contains ``words``."""
    found = {each for each in examples() if each.page == page and words in each.text}
    assert len(found) == 1, f"{page} has {len(found)} examples with {words!r}"
    return found.pop()
