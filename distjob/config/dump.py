"""Format the effective settings as YAML, including defaults and without secrets.

A value that came from an environment variable is shown as that variable. A secret, or a value that
came from a file, becomes a comment that tells the user to fill it in.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any

import msgspec

from distjob._util.redact import HIDDEN, is_secret, redacted
from distjob.config.settings import Common, Settings
from distjob.config.tree import child_path

_UNQUOTED = re.compile(r"[A-Za-z/][A-Za-z0-9_./-]*")
_YAML_KEYWORDS = {"true", "false", "yes", "no", "on", "off", "null", "y", "n"}
_VARIABLE = re.compile(r"\$\{[A-Za-z_][A-Za-z0-9_]*\}")


def as_yaml(settings: Settings) -> str:
    """Return the text of a YAML file that is equivalent to ``settings``."""
    common = {name: getattr(settings, name) for name in Common.__struct_fields__}
    # `load` rejects an empty store_id, so that an empty variable cannot disable the check.
    if not settings.store_id:
        del common["store_id"]
    nested = [name for name, value in common.items() if isinstance(value, msgspec.Struct | dict)]
    lines: list[str] = []
    for name in sorted(common, key=lambda name: name in nested):  # scalars first
        lines += _lines(name, common[name], name, settings.templates, "")
    section = settings.section
    lines += _lines(settings.backend, section, settings.backend, settings.templates, "")
    return "\n".join(lines)


def _lines(
    key: str,
    value: Any,
    path: str,
    templates: Mapping[str, str],
    indent: str,
    *,
    secret: bool = False,
) -> Iterator[str]:
    """Yield the YAML lines for one key and its value."""
    if path in templates:
        yield _scalar_line(
            indent, key, _redact_template(templates[path]), hidden=templates[path] == HIDDEN
        )
    elif isinstance(value, msgspec.Struct):
        yield f"{indent}{key}:"
        for field in msgspec.structs.fields(value):
            item, name = getattr(value, field.name), field.encode_name
            if item is not None:
                field_path = child_path(path, name)
                hide = is_secret(field)
                yield from _lines(name, item, field_path, templates, f"{indent}  ", secret=hide)
    elif isinstance(value, dict):
        yield f"{indent}{key}:{'' if value else ' {}'}"
        for name, item in value.items():
            item_path = child_path(path, name)
            literal = _format_scalar(name.replace("${", "$${") if path == "limits" else name)
            yield from _lines(literal, item, item_path, templates, f"{indent}  ")
    elif isinstance(value, list | tuple):
        items = (
            _redact_template(templates.get(f"{path}[{i}]", item)) if isinstance(item, str) else item
            for i, item in enumerate(value)
        )
        yield f"{indent}{key}: [{', '.join(map(_format_scalar, items))}]"
    else:
        hidden = secret and value != ""
        yield _scalar_line(
            indent, key, redacted(value) if isinstance(value, str) else value, hidden
        )


def _scalar_line(indent: str, key: str, value: object, hidden: bool) -> str:
    if hidden:
        return f"{indent}# {key}: {HIDDEN}  # a secret, or read from a file: fill it in"
    line = f"{indent}{key}: {_format_scalar(value)}"
    return f"{line}  # replace {HIDDEN} with the real value" if HIDDEN in line else line


def _redact_template(text: str) -> str:
    """Hide a literal password in ``text``, but keep a ``${VAR}`` that stands in for one."""
    masked = _VARIABLE.sub(HIDDEN, text)
    return text if redacted(masked) == masked else redacted(text)


def _format_scalar(value: object) -> str:
    """Format a scalar for YAML. Quoting uses JSON, which is a subset of YAML."""
    if (
        isinstance(value, str)
        and _UNQUOTED.fullmatch(value)
        and value.lower() not in _YAML_KEYWORDS
    ):
        return value
    return json.dumps(value, ensure_ascii=False)
