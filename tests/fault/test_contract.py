"""Run the fault contract on the stores that have no server: SQLite and memory.

The tests are inherited from `FaultContract`. A harness opens the store with the parameters in `At`.
Tests that need an ability listed in its ``cannot`` are skipped.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from distjob.store import AsyncStore, Store
from distjob.testing.contract import FaultContract
from distjob.testing.contract.faults import At, Harness
from distjob.testing.memory import AsyncMemoryStore, MemoryServer, MemoryStore


class SqliteHarness(Harness):
    cannot = {  # noqa: RUF012
        "network": "a file has no network",
        "restart": "a file has no server",
        "freeze": "a file has no server",
        "secured": "a file has no network",
        "small": "a full disk affects the whole process; see unit/backends/sqlite/test_file.py",
        "ends": "SQLite sends no Ended events; clients compute the expiry time",
    }

    def __init__(self, path: Path) -> None:
        self._path = path

    def section(self, at: At) -> tuple[str, Mapping[str, Any]]:
        return "sqlite", {"path": str(self._path), "busy_timeout": at.timeout}

    def reformat(self, namespace: str) -> None:
        """Mark the whole file, and so all its namespaces, as having a future format."""
        del namespace
        with closing(sqlite3.connect(self._path)) as database, database:
            database.execute("UPDATE meta SET schema = 99")


class TestSqliteFaults(FaultContract):
    @pytest.fixture
    def harness(self, tmp_path: Path) -> Harness:
        return SqliteHarness(tmp_path / "jobs.db")


class MemoryHarness(Harness):
    cannot = {  # noqa: RUF012
        "network": "the memory store has no network",
        "restart": "the memory store has no server process",
        "freeze": "the memory store has no server process",
        "reformat": "the memory store has no format version",
        "namespaces": "each MemoryServer holds one namespace",
        "secured": "the memory store has no network",
        "small": "the memory store has no size limit",
        "fork": "a forked child gets a separate copy of the memory store",
    }

    def __init__(self) -> None:
        self._server = MemoryServer()

    def opened(self, at: At) -> Store:
        del at
        return MemoryStore(self._server)

    async def opened_async(self, at: At) -> AsyncStore:
        del at
        return AsyncMemoryStore(self._server)


class TestMemoryFaults(FaultContract):
    @pytest.fixture
    def harness(self) -> Harness:
        return MemoryHarness()
