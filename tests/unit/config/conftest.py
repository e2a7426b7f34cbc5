"""Fixtures for the settings tests: fake backends and a temporary settings file."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from distjob.backend import Backend
from distjob.config import backends
from support.config import (
    SECRET,
    Point,
    Section,
    Strict,
    open_recording_connection,
    open_without_library,
)


@pytest.fixture(autouse=True)
def more_backends(monkeypatch: pytest.MonkeyPatch) -> None:
    """Register fake backends next to the real ones, and set two environment variables."""
    real = backends.entry_points()
    fakes = [
        Point("test", Backend(settings=Section, source=open_recording_connection)),
        Point("bare", Backend(settings=Strict, source=open_without_library, extra="bare")),
        Point("broken", ImportError("no module named x")),
        Point("wrong", object()),
    ]
    monkeypatch.setattr(backends, "entry_points", lambda: [*real, *fakes])
    monkeypatch.setenv("SECRET", SECRET)
    monkeypatch.setenv("NUMBER", "12")


@pytest.fixture
def write(tmp_path: Path) -> Callable[[str | bytes], Path]:
    """Return a function that writes a settings file and returns its path."""

    def write(content: str | bytes) -> Path:
        path = tmp_path / "distjob.yaml"
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        return path

    return write
