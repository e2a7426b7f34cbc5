"""Fixtures for the SQLite backend: a database path and a factory for stores."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from distjob.config import opening
from distjob.store import Store
from distjob_sqlite import SqliteSettings
from support.closing import closing_all

Connect = Callable[..., Store]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "jobs.db"


@pytest.fixture
def connect(path: Path) -> Iterator[Connect]:
    """Yield a function that opens a store. All stores are closed after the test."""

    def connect(busy_timeout: float = 5.0, ttl: float = 10.0, path: Path = path) -> Store:
        settings = SqliteSettings(path=str(path), busy_timeout=busy_timeout)
        return opening.connect("sqlite", settings, "default", ttl)

    yield from closing_all(connect)
