"""Authenticate users with bearer tokens from a file.

The file is read on every request, so adding or removing a token takes effect immediately.
"""

from __future__ import annotations

import hmac
import logging
import re
import stat
from pathlib import Path

from distjob._util.redact import parsing_secrets
from distjob.errors import ConfigError

log = logging.getLogger("distjob.serve")

MIN_TOKEN_LENGTH = 20
"""The minimum length of a token in characters. ``openssl rand -hex 20`` produces 40."""
_NAME = re.compile(r"[\w.@+-]{1,64}")


class TokenFile:
    """A file with one ``NAME TOKEN`` line per user. ``#`` starts a comment."""

    def __init__(self, file: Path) -> None:
        """Check the file. Raises ConfigError if it is unreadable, invalid or has no users."""
        self._file = file
        if file.exists() and file.stat().st_mode & stat.S_IROTH:
            log.warning("%s: every user on this host can read these tokens; run chmod 640", file)
        if not self._read():
            raise ConfigError(f"{file}: contains no tokens; add one NAME TOKEN line per user")

    def user_for(self, token: str) -> str | None:
        """Return the user to whom ``token`` belongs, or None.

        Raises ConfigError if the file has become unreadable or invalid.
        """
        user = None
        # No early exit, so that the response time does not depend on which token matches.
        for name, known in self._read():
            if hmac.compare_digest(known.encode(), token.encode()):
                user = name
        return user

    @parsing_secrets()
    def _read(self) -> list[tuple[str, str]]:
        try:
            lines = self._file.read_text(encoding="utf-8-sig").splitlines()
        except (OSError, UnicodeDecodeError) as error:
            reason = error.strerror if isinstance(error, OSError) else error
            raise ConfigError(f"{self._file}: cannot read the token file: {reason}") from None
        entries: list[tuple[str, str]] = []
        for number, line in enumerate(lines, 1):
            fields = line.partition("#")[0].split()
            if not fields:
                continue
            if len(fields) != 2 or not _NAME.fullmatch(fields[0]):
                raise ConfigError(f"{self._file}:{number}: the line must be NAME TOKEN")
            if len(fields[1]) < MIN_TOKEN_LENGTH:
                raise ConfigError(
                    f"{self._file}:{number}: the token of {fields[0]} is shorter than"
                    f" {MIN_TOKEN_LENGTH} characters; generate one with `openssl rand -hex 20`"
                )
            entries.append((fields[0], fields[1]))
        if len({token for _, token in entries}) < len(entries):
            raise ConfigError(f"{self._file}: two users have the same token")
        return entries
