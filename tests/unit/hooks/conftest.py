"""Clients that tell what happens to them."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from support.listeners import House


@pytest.fixture
def house() -> Iterator[House]:
    house = House()
    yield house
    for client in house.clients:
        client.close()
