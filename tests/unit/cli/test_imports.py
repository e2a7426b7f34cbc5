"""Tests of lazy imports, which keep the startup time short."""

from __future__ import annotations

import subprocess
import sys

import pytest

import distjob
from support.cli import process


@pytest.mark.second_tier
@pytest.mark.parametrize(
    ("args", "unneeded"),
    [
        (("-c", "import distjob"), {"msgspec", "yaml", "importlib.metadata", "asyncio", "logging"}),
        (("-c", "import distjob.fencing"), {"yaml", "importlib.metadata", "asyncio"}),
        (("-c", "from distjob import connect"), {"yaml", "importlib.metadata", "asyncio"}),
        (("-m", "distjob", "--help"), {"msgspec", "yaml", "rich", "importlib.metadata", "asyncio"}),
    ],
)
def test_unneeded_modules_are_not_imported(args: tuple[str, ...], unneeded: set[str]) -> None:
    result = subprocess.run(
        [sys.executable, "-X", "importtime", *args], capture_output=True, text=True, check=True
    )
    imported = {line.rpartition("|")[2].strip() for line in result.stderr.splitlines()}
    assert imported & unneeded == set()


def test_every_public_name_resolves_lazily() -> None:
    script = "import distjob\nfor name in distjob.__all__: assert getattr(distjob, name), name\n"
    script += "assert set(distjob.__all__) <= set(dir(distjob)); distjob.nothing"
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False
    )
    assert "module 'distjob' has no attribute 'nothing'" in result.stderr


def test_version_option_matches_the_package_version() -> None:
    assert process("--version", capture_output=True).stdout == (
        f"distjob, version {distjob.__version__}\n"
    )
