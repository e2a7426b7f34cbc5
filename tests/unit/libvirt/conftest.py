"""Fixtures for the libvirt module and a domain of its test driver."""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from support.libvirt import LibvirtEnv
from support.libvirt_install import Program, open_program
from support.servers import require_libvirt


@pytest.fixture
def libvirt() -> Any:
    return require_libvirt()


@pytest.fixture
def calls(libvirt: Any) -> Any:
    return import_module("distjob.libvirt.calls")


@pytest.fixture
def env(libvirt: Any, tmp_path: Path) -> Iterator[LibvirtEnv]:
    env = LibvirtEnv(libvirt, tmp_path)
    with env.jobs:
        yield env


@pytest.fixture(params=["threads", "asyncio", "install"])
def program(request: pytest.FixtureRequest, env: LibvirtEnv) -> Iterator[Program]:
    with open_program(request.param, env.server, env.conn) as program:
        yield program
