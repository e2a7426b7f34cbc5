"""Checks of text that the backends share with the client: paths, line breaks, misspelled names."""

from __future__ import annotations

import difflib
import os
from collections.abc import Collection

from distjob._util.url import split_url
from distjob.errors import BadRequest


def without_line_end(text: str) -> str:
    """Remove the line breaks at the end of ``text``.

    A variable gets them from a secret's file, or from an environment file written on Windows.
    """
    return text.rstrip("\r\n")


def path_without_line_end(path: str) -> str:
    """Apply `without_line_end` to a path, unless a file has the name with the line break."""
    bare = without_line_end(path)
    return path if bare == path or os.path.lexists(path) else bare


def has_line_break(text: str) -> bool:
    """Return whether ``text`` contains a line feed or a carriage return."""
    return "\n" in text or "\r" in text


def line_break_hint(value: object) -> str:
    """Return the end of an error message if ``value`` is text with a line break, or else ""."""
    is_broken = isinstance(value, str) and has_line_break(value)
    return "; the value has a line break" if is_broken else ""


def name_invisible(character: str) -> str:
    """Name a character for an error message, as in ``the line break U+000D``."""
    kind = "line break" if has_line_break(character) else "invisible character"
    return f"the {kind} U+{ord(character):04X}"


def check_path(path: str) -> str:
    """Return ``path`` if it names an SQLite file that other processes can open too.

    Raises:
        BadRequest: ``path`` is a URL or names an in-memory database.
    """
    if path.rpartition("/")[2] == ":memory:":
        raise BadRequest(
            "':memory:' cannot be shared with other processes; use a file path, or"
            " distjob.testing.memory for tests in one process"
        )
    if path.startswith("file:") or split_url(path):
        raise BadRequest("expected a file path such as /var/lib/distjob/jobs.db, not a URL")
    return path


def suggestion(name: str, known: Collection[str]) -> str:
    """Return ``; did you mean 'x'?`` for the closest match in ``known``, or "" if none is close."""
    by_normalized = {normalize_name(candidate): candidate for candidate in known}
    matches = difflib.get_close_matches(normalize_name(name), by_normalized, 1)
    return f"; did you mean {by_normalized[matches[0]]!r}?" if matches else ""


def normalize_name(name: str) -> str:
    """Convert ``name`` to lower case, with underscores in place of hyphens and spaces."""
    return name.lower().replace("-", "_").replace(" ", "_")


def plain_text(text: str) -> str:
    """Return the characters of ``text`` as an exact str, because msgspec encodes no subclass.

    ``str(text)`` would call the subclass, and give ``Color.RED`` for a member of a string enum.
    """
    return str.__str__(text)
