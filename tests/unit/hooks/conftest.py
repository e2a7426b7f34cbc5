"""The ``clients`` fixture, which creates clients that record their events."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from support.listeners import Clients


@pytest.fixture
def clients() -> Iterator[Clients]:
    clients = Clients()
    yield clients
    for client in clients.created:
        client.close()
