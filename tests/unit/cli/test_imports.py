"""Tests of lazy imports, which keep the startup time short."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

import distjob
from support.cli import process, python
from support.servers import require_libvirt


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


@pytest.mark.second_tier
def test_blocking_libvirt_program_does_not_import_asyncio() -> None:
    require_libvirt()
    result = python(
        "import sys, distjob.libvirt._install.installed; print('asyncio' in sys.modules)"
    )
    assert result.stdout == "False\n", result.stderr


@pytest.mark.second_tier
def test_hook_on_redis_does_not_import_opentelemetry(tmp_path) -> None:
    pytest.importorskip("opentelemetry.metrics")
    (config := tmp_path / "distjob.yaml").write_text(f"redis: {{url: 'unix://{tmp_path}/none'}}")
    environment = os.environ | {"DISTJOB_CONFIG": str(config), "PYTHONVERBOSE": "1"}
    environment |= {"DISTJOB_HOOK_STATE": str(tmp_path), "DISTJOB_HOOK_PATIENCE": "1"}
    call = "libvirt", "hook", "call", tmp_path / "qemu", os.getppid(), os.getpid(), "vm", "release"
    xml = "<domain><uuid>00000000-0000-0000-0000-000000000001</uuid></domain>"
    result = process(*map(str, call), input=xml, env=environment, capture_output=True)
    assert "import 'redis'" in result.stderr
    assert "import 'opentelemetry" not in result.stderr
