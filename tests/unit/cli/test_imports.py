"""A command imports only what it needs."""

from __future__ import annotations

import subprocess
import sys

import pytest

import distjob
from support.cli import process


@pytest.mark.parametrize(
    ("words", "unneeded"),
    [
        (("-c", "import distjob"), {"msgspec", "yaml", "importlib.metadata", "asyncio", "logging"}),
        (("-c", "import distjob.fencing"), {"yaml", "importlib.metadata", "asyncio"}),
        (("-c", "from distjob import connect"), {"yaml", "importlib.metadata", "asyncio"}),
        (("-m", "distjob", "--help"), {"msgspec", "yaml", "rich", "importlib.metadata", "asyncio"}),
    ],
)
def test_what_is_not_needed_is_not_imported(words: tuple[str, ...], unneeded: set[str]) -> None:
    done = subprocess.run(
        [sys.executable, "-X", "importtime", *words], capture_output=True, text=True, check=True
    )
    found = {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}
    assert found & unneeded == set()


def test_every_public_name_is_found_when_it_is_asked_for() -> None:
    script = "import distjob\nfor name in distjob.__all__: assert getattr(distjob, name), name\n"
    script += "assert set(distjob.__all__) <= set(dir(distjob)); distjob.nothing"
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False
    )
    assert "module 'distjob' has no attribute 'nothing'" in done.stderr


def test_the_version_is_that_of_the_distribution() -> None:
    assert process("--version", capture_output=True).stdout == (
        f"distjob, version {distjob.__version__}\n"
    )
