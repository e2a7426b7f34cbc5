"""Fixtures for the tests of stored data."""

from __future__ import annotations

import pytest


@pytest.fixture
def short_intervals(monkeypatch):
    """Let workers and readers of outcomes poll often, and let no job wait for its next attempt."""
    for name, value in {
        "worker.loop.SCAN_INTERVAL": 0.05,
        "worker.loop.MAX_SCAN_INTERVAL": 0.05,
        "worker.protocol.MAX_INTERVAL": 0.12,  # a thread notices a stop in waits > 0.1 s
        "worker.rules.MAX_BACKOFF": 0.0,
        "history.protocol.WRITE_DELAY": 0.01,
        "history.protocol.WRITES_PER_SECOND": 1000,
    }.items():
        monkeypatch.setattr(f"distjob.{name}", value)
