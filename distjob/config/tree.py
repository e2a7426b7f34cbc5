"""The parsed form of settings: a tree of `Node` objects with line numbers.

This module builds the tree from Python values and does not import PyYAML, which only files need.
Errors never include a value, because any value may be a misplaced secret.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path, PurePath
from typing import Any

import msgspec

from distjob._util.redact import printable_key, redacted
from distjob._util.text import plain_text
from distjob.errors import ConfigError


class Node(msgspec.Struct, kw_only=False):
    """One value of the settings. A mapping is ``dict[str, Node]``, and a list is ``list[Node]``."""

    value: Any
    line: int = 0
    """The line of the value, or of its key; 0 if it did not come from a file."""
    hint: str = ""
    """Advice to append to the error if the value has the wrong type."""
    template: str | None = None
    """The text before variables were expanded; None if the value is literal."""
    bare: str | None = None
    """The value without the final line break of each variable and of a YAML block, if any."""

    def __repr__(self) -> str:
        return f"Node(line={self.line})"  # any value may be a secret

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        return [("line", self.line)]

    def find(self, path: str) -> Node | None:
        """Return the node of the dotted key ``path`` or of its ``_file`` form, else None."""
        node: Node | None = self
        for key in path.split("."):
            children = node.value if node is not None and isinstance(node.value, dict) else {}
            node = children.get(key) or children.get(f"{key}_file")
        return node

    def line_of(self, path: str) -> int:
        """Return the line of the node that `find` returns, else 0."""
        node = self.find(path)
        return node.line if node is not None else 0


class Origin:
    """The origin of settings: a name for error messages, and the base of relative paths."""

    def __init__(self, name: str, file: Path | None = None) -> None:
        self.name = redacted(name)  # The name may be a URL with a password.
        self.file = file
        self.folder = file.parent if file else Path()

    def has_other_folder(self) -> bool:
        """Return whether the settings file is a symbolic link to a file in another folder.

        A hard link counts as a copy, because backups and deduplication create them unnoticed.
        """
        return self.file is not None and self.file.resolve().parent != self.folder.resolve()

    def error(self, path: str, line: int, text: str) -> ConfigError:
        """Return a `ConfigError` of the form "name:line: path: text".

        Inside an ``except`` block, raise it ``from None``: the original error may contain the
        value.
        """
        location = f"{self.name}:{line}" if line else self.name
        return ConfigError(": ".join(part for part in (location, path, text) if part))


def read_python(value: object, origin: Origin, path: str = "") -> Node:
    """Convert nested Python mappings and lists to a tree.

    Raises:
        ConfigError: A key is not a string, or the value is nested too deeply.
    """
    try:
        return _python_node(value, origin, path)
    except RecursionError:
        raise origin.error(path, 0, "is nested too deeply, or contains itself") from None


def _python_node(value: object, origin: Origin, path: str) -> Node:
    if isinstance(value, Mapping):
        nodes = {}
        for key, item in value.items():
            if not isinstance(key, str):
                raise origin.error(path, 0, f"keys must be text, got {type(key).__name__}")
            nodes[plain_text(key)] = _python_node(item, origin, child_path(path, key))
        return Node(nodes)
    if isinstance(value, list | tuple):
        return Node([_python_node(item, origin, f"{path}[{i}]") for i, item in enumerate(value)])
    if isinstance(value, str):
        return Node(plain_text(value))
    return Node(str(value) if isinstance(value, PurePath) else value)


def child_path(path: str, key: str) -> str:
    """Return the dotted path of ``key`` inside the mapping at ``path``, safe to show in errors."""
    return f"{path}.{printable_key(key)}" if path else printable_key(key)
