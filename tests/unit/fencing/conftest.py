"""Fixtures that give each test a guard with its own file."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from distjob import fencing
from support.guards import Guard


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "guard.db"


@pytest.fixture
def guard(path: Path) -> Iterator[fencing.Guard]:
    with Guard(path, wait=5) as guard:
        yield guard
