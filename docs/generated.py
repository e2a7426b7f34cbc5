"""A Sphinx extension that inserts the commands' help texts and the tables of settings.

A page marks the place with ``<!-- generated: commands -->`` or ``<!-- generated: settings -->``.
GitHub hides these comments, so the page must also say which command prints the same content.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

import click

from distjob.cli.app import cli
from distjob.config import backends, json_schema
from distjob.config.build import FILE_SUFFIX
from distjob.config.schema import _QUOTED

if TYPE_CHECKING:
    from sphinx.application import Sphinx

Schema = dict[str, Any]
_MARKER = re.compile(r"(?m)^<!-- generated: (\w+) -->$")
_HELP_WIDTH = 78
"""The width of the help on a terminal with 80 columns."""
_DAY = 86_400
_VARIABLE = {"$ref": "#/$defs/variable"}
_DURATION = {"$ref": "#/$defs/duration"}


def commands() -> Iterator[str]:
    """Yield the Markdown of one section for each command, with the output of its ``--help``."""
    yield from _help_sections(
        click.Context(cli, info_name="distjob", terminal_width=_HELP_WIDTH, **cli.context_settings)
    )


def _help_sections(context: click.Context) -> Iterator[str]:
    command, name = context.command, context.command_path
    level = "###" if name.count(" ") > 1 else "##"
    yield f"{level} `{name}`\n\n```text\n{context.get_help()}\n```"
    if not isinstance(command, click.Group):
        return
    for word in command.list_commands(context):
        subcommand = command.get_command(context, word)
        if subcommand and not subcommand.hidden:
            yield from _help_sections(
                click.Context(subcommand, context, word, **subcommand.context_settings)
            )


def settings() -> Iterator[str]:
    """Yield the Markdown of one table for the common keys, and one for each backend's section."""
    schema = json_schema()
    definitions, keys = schema["$defs"], dict(schema["properties"])
    sections = {name: keys.pop(name) for name in sorted(backends.installed())}
    yield "### Common keys"
    yield _table("", schema | {"properties": keys}, definitions)
    for name, section in sections.items():
        yield f"### The section `{name}`"
        yield section["description"]
        [struct] = _forms(section, definitions)
        yield _table(f"{name}.", struct, definitions)


def _table(prefix: str, section: Schema, definitions: Schema) -> str:
    rows = "\n".join(_rows(prefix, section, definitions))
    return f"| key | values | meaning |\n|---|---|---|\n{rows}"


def _rows(prefix: str, section: Schema, definitions: Schema) -> Iterator[str]:
    """Yield a row for each key of ``section``, followed by the rows of the keys below it."""
    keys = section["properties"]
    for name, key in keys.items():
        if name.endswith(FILE_SUFFIX) and name.removesuffix(FILE_SUFFIX) in keys:
            continue  # the page explains these keys once, under "Secrets"
        forms = list(_forms(key, definitions))
        values = "a path" if name.endswith(FILE_SUFFIX) else _values(forms, definitions)
        if _DURATION in key.get("anyOf", ()):
            values = f"a duration, {values} s"
        if name in section["required"]:
            values += "; required"
        elif default := _default(key):
            values += f"; default `{default}`"
        yield f"| `{prefix}{name}` | {values} | {key['description']} |"
        for form in forms:
            if "properties" in form:
                yield from _rows(f"{prefix}{name}.", form, definitions)


def _forms(schema: Schema, definitions: Schema) -> Iterator[Schema]:
    """Yield the alternatives of ``schema``, without null, variables and other spellings."""
    if schema in (_VARIABLE, _DURATION, {"type": "null"}):
        return
    if schema.get("pattern") in _QUOTED.values():  # a number or a boolean in quotes
        return
    if "$ref" in schema:
        yield definitions[schema["$ref"].rpartition("/")[2]]
    elif "anyOf" in schema:
        for alternative in schema["anyOf"]:
            yield from _forms(alternative, definitions)
    else:
        yield schema


def _values(forms: list[Schema], definitions: Schema) -> str:
    """Describe the allowed values in words, as in ``a list or text``."""
    words = [_describe(form, definitions) for form in forms]
    return (", or " if any(" or " in each for each in words) else " or ").join(words)


def _describe(form: Schema, definitions: Schema) -> str:
    match form:
        case {"enum": choices}:
            return " or ".join(f"`{choice}`" for choice in choices)
        case {"minimum": lowest, "maximum": highest}:
            return f"{lowest:.15g} to {highest:.15g}"
        case {"properties": _}:
            return "a section"
        case {"additionalProperties": value}:
            return f"a mapping; each value {_values(list(_forms(value, definitions)), definitions)}"
    return {"string": "text", "array": "a list", "boolean": "`true` or `false`"}[form["type"]]


def _default(key: Schema) -> str:
    """Return the default as it is written in a file; empty if the row needs none."""
    if "Default:" in key["description"]:  # it depends on the host, or on other keys
        return ""
    match key.get("default"):
        case None | dict():
            return ""
        case bool(value):
            return str(value).lower()
        case float(seconds):
            return f"{seconds / _DAY:g}d" if seconds >= _DAY else f"{seconds:g}"
        case [*items]:
            return ",".join(items)
    return str(key["default"])


def insert(app: Sphinx, _page: str, source: list[str]) -> None:
    """Replace each marker in the source of a page."""
    generators = {"commands": commands, "settings": settings}
    source[0], count = _MARKER.subn(lambda match: "\n\n".join(generators[match[1]]()), source[0])
    if count:
        app.env.note_reread()  # the content can change while the page's file does not


def setup(app: Sphinx) -> None:
    """Register the event listener. Sphinx calls this function."""
    app.connect("source-read", insert)
