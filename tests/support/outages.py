"""Interrupt a real store, and read the times and the log lines that a client reports about it."""

from __future__ import annotations

import logging
import re
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path

from distjob.config import load, open_backend, open_backend_async
from support.fixtures.stores import AsyncOpener, Opener, settings_of

VARIANTS = [
    f"{kind}{api}" for kind in ("sqlite", "redis", "etcd", "zookeeper") for api in ("", "+asyncio")
]
ROUNDING = 0.06
"""Seconds by which a reported time may exceed the measured one: half of a digit, and a timer."""
_ELAPSED = re.compile(r"(?:locked for|(?:reply|answer|connection) within|timed out after) (\S+) s")
_OUTAGE_LINES = {
    "start": "^(the session could not be renewed|a session could not be opened)",
    "reminder": "^the store is still unavailable",
    "end": "^the store is available again",
}


class RealStore:
    """One of `VARIANTS`, with the request timeout ``timeout``."""

    def __init__(self, variant: str, request, timeout: float) -> None:
        self.kind, _, on_asyncio = variant.partition("+")
        self._request = request
        self._folder: Path = request.getfixturevalue("quick_folder")
        namespace = request.getfixturevalue("fresh_namespace")
        settings = settings_of(self.kind, request, self._folder, namespace)
        settings[self.kind]["busy_timeout" if self.kind == "sqlite" else "timeout"] = timeout
        self.open: Opener = Opener(partial(open_backend, load(settings)))
        if on_asyncio:
            self.open = AsyncOpener(partial(open_backend_async, load(settings)))

    @contextmanager
    def outage(self, *, restart: bool = False) -> Iterator[None]:
        """Freeze the server during the block, or kill it with ``restart``. Lock an SQLite file."""
        if self.kind == "sqlite":
            with closing(sqlite3.connect(self._folder / "jobs.db", timeout=30)) as other:
                other.execute("BEGIN IMMEDIATE")
                yield
            return
        node = self._request.getfixturevalue(f"{self.kind}_server")
        begin, end = (node.kill, node.start) if restart else (node.pause, node.resume)
        begin()
        try:
            yield
        finally:
            end()


def reported_seconds(error: BaseException) -> float | None:
    """Return the time for which a request has waited according to ``error``, if it names one."""
    match = _ELAPSED.search(str(error))
    assert not (match and match[1].startswith("-")), error
    return float(match[1]) if match else None


def outage_lines(records: Iterable[logging.LogRecord]) -> list[str]:
    """Return "start", "reminder" or "end" for each line about an outage, at INFO or above."""
    return [
        name
        for record in list(records)
        for name, pattern in _OUTAGE_LINES.items()
        if record.levelno >= logging.INFO and re.search(pattern, record.getMessage())
    ]
