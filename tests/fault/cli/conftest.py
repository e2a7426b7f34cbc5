"""Fixtures for the tests of `distjob run`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from support.run_command import RunHarness


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[RunHarness]:
    harness = RunHarness(tmp_path)
    yield harness
    harness.close()
