"""Checks of text that the backends share with the client: file paths and misspelled names."""

from __future__ import annotations

import difflib
from collections.abc import Collection

from distjob._util.url import split_url
from distjob._util.url import split_url
from distjob.errors import BadRequest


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
