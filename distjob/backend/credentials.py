"""Credentials that come from files, and that may be replaced while a client runs.

A setting such as ``password_file`` is loaded as a `FileText`. A backend calls `current` each time
it logs in, so that a reconnect uses the new content of the file.
"""

from __future__ import annotations

import logging
import re
from contextlib import suppress
from pathlib import Path
from stat import S_ISREG

from distjob._util.redact import Secret

log = logging.getLogger("distjob")
MAX_BYTES = 1 << 16


class FileText(Secret):
    """The text that a file had when the settings were loaded.

    Attributes:
        path: The absolute path of the file. Each read resolves symbolic links again.
        latest: The text from the last successful read.
    """

    path: Path
    latest: str

    @classmethod
    def of(cls, text: str, path: Path) -> FileText:
        """Return ``text``, marked as the content of the file ``path``."""
        result = cls(text)
        result.path, result.latest = path.absolute(), text
        return result


def current(value: str) -> str:
    """Return the present value of a credential, reading its file again if it came from one.

    A file can be missing or empty for a moment while it is replaced. The function then logs a
    warning and returns the last value that it has read. It is thread-safe and does not raise.

    Args:
        value: The setting, exactly as the settings object holds it.

    Returns:
        A plain ``str``.
    """
    if not isinstance(value, FileText):
        return value
    with suppress(OSError):  # `read_text` reports it.
        if not S_ISREG(value.path.stat().st_mode):
            return value.latest  # A pipe can be read only once, and opening it again may block.
    try:
        text = trimmed(read_text(value.path))
        if value.latest and not text:
            raise ValueError("is empty")
    except ValueError as error:
        log.warning("%s %s; using its previous content", value.path, error)
        return value.latest
    value.latest = text
    return text


def read_text(path: Path) -> str:
    """Return the content of a small UTF-8 file.

    Raises:
        ValueError: The file is not usable. The message completes a sentence about the file.
    """
    try:
        with path.open("rb") as file:
            data = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise ValueError(f"cannot be read: {error.strerror}") from None
    except ValueError:
        raise ValueError("is not a valid path") from None
    if len(data) > MAX_BYTES:
        raise ValueError(f"is larger than {MAX_BYTES} bytes")
    try:
        return data.decode()
    except UnicodeDecodeError:
        raise ValueError("is not UTF-8") from None


def trimmed(text: str) -> str:
    """Remove what editors add to a value: a byte order mark, the line end and blank lines after it.

    Spaces on the value's own line are kept, because a password may contain them.
    """
    text = text.removeprefix("\ufeff")
    line_end = re.compile(r"[\r\n]").search(text, len(text.rstrip()))
    return text[: line_end.start()] if line_end else text
