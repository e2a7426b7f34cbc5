"""The table in docs/reference/connect-errors.md, with which the tests compare real errors."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from distjob.errors import DistjobError

_PAGE = Path(__file__).parents[2] / "docs/reference/connect-errors.md"
ERROR_BY_TEXT = {
    text: error
    for texts, error in re.findall(r"(?m)^\| (`.*?`) \| `(\w+)` \|", _PAGE.read_text("utf-8"))
    for text in re.findall("`(.*?)`", texts)
}
"""The name of the error class for each part of a message that the table lists."""


@contextmanager
def documented() -> Iterator[None]:
    """Assert that an error in the block matches the table, and only rows with its class."""
    try:
        yield
    except DistjobError as error:
        listed = {name for text, name in ERROR_BY_TEXT.items() if text in str(error)}
        assert listed == {type(error).__name__}, f"{_PAGE.name} has {listed} for {error!r}"  # noqa: PT017
        raise
