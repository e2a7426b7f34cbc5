"""libvirt, if it is here, and a domain of its test driver."""

from __future__ import annotations

from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from support.libvirt import Scene
from support.servers import libvirt_here


@pytest.fixture
def libvirt() -> Any:
    return libvirt_here()


@pytest.fixture
def calls(libvirt: Any) -> Any:
    return import_module("distjob.libvirt.calls")


@pytest.fixture
def scene(libvirt: Any, tmp_path: Path) -> Iterator[Scene]:
    scene = Scene(libvirt, tmp_path)
    with scene.jobs:
        yield scene
