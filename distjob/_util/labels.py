"""Validation of the short texts that describe a job or a controller, such as ``api``."""

from __future__ import annotations

import re

from distjob._util.text import line_break_hint, plain_text
from distjob.errors import BadRequest

MAX_LABEL = 255
NOT_IN_LABEL = r"\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069"
"""A regex class: control characters, line breaks, and controls that reorder the following text."""
_NOT_A_LABEL = re.compile(rf"[{NOT_IN_LABEL}\ud800-\udfff]")


def is_label(text: str) -> bool:
    """Return whether ``text`` has at most 255 characters, and no control character or line break.

    `str.isprintable` would be too strict: it rejects no-break spaces, the joiners that Persian and
    emoji need, and characters that are newer than the interpreter.
    """
    return len(text) <= MAX_LABEL and (text.isprintable() or not _NOT_A_LABEL.search(text))


def check_label(name: str, label: object) -> str:
    """Return ``label`` if it is text that `is_label` accepts.

    Raises:
        BadRequest: The label is not valid. The message calls it ``name``.
    """
    if isinstance(label, str) and is_label(label):
        return plain_text(label)
    raise BadRequest(
        f"{name} must be a str of at most {MAX_LABEL} printable characters,"
        f" got {label!r:.80}{line_break_hint(label)}"
    )
