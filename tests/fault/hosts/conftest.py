"""Fixtures for tests on stock Debian hosts; see tests/support/stock."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from support.servers.plan import skip_missing_libvirt
from support.stock.container import Container
from support.stock.network import Network

TIMEOUT = 1800
"""Seconds for a test, which may have to install Debian first."""


def pytest_itemcollected(item: pytest.Item) -> None:
    item.add_marker(pytest.mark.timeout(TIMEOUT))


@pytest.fixture(scope="session")
def host_tools() -> None:
    """Skip the test if this machine cannot run stock hosts."""
    tools = "mmdebstrap", "ip", "mke2fs", "qemu-system-x86_64"
    if os.geteuid() or not all(map(shutil.which, tools)):
        skip_missing_libvirt(f"stock hosts need root, and {', '.join(tools)}")


@pytest.fixture
def network(host_tools: None, tmp_path: Path) -> Iterator[Network]:
    """Provide a private network with an empty Redis."""
    with ExitStack() as cleanup:
        yield Network(tmp_path, cleanup)


@pytest.fixture
def boot(network: Network) -> Iterator[Callable[..., Container]]:
    """Provide a function that boots a `Container`. A test that fails shows the hosts' journals."""
    hosts = []

    def boot(
        name: str = "host-a", *, clone_of: Container | None = None, before_boot: str = ""
    ) -> Container:
        hosts.append(Container(network, name, clone_of, before_boot=before_boot))
        return hosts[-1]

    yield boot
    print(*(host.journal() for host in hosts if host.is_on), sep="\n\n")
