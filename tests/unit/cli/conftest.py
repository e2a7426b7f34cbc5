"""Fixtures for the command's tests: a settings file for an SQLite store, and a client of it."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from distjob.sync.client import Client, connect


@pytest.fixture
def config(tmp_path: Path) -> Path:
    path = tmp_path / "distjob.yaml"
    path.write_text(f"sqlite:\n  path: {tmp_path / 'jobs.db'}\njob:\n  wait: 5\n")
    return path


@pytest.fixture
def client(config: Path) -> Iterator[Client]:
    with connect(config) as connected:
        yield connected
