"""Two clients of one memory store."""

from __future__ import annotations

import pytest

from distjob import Client
from distjob.testing.memory import MemoryStore
from support.old_layout import WithoutRanges
from support.sessions import LONG_TTL


@pytest.fixture
def has_ranges():
    """Parametrize this fixture to give `client` a store without ranges."""
    return True


@pytest.fixture
def client(server, has_ranges):
    store = MemoryStore(server)
    with Client(store if has_ranges else WithoutRanges(store), ttl=LONG_TTL) as client:
        yield client


@pytest.fixture
def other(server):
    with Client(MemoryStore(server), ttl=LONG_TTL) as client:
        yield client
