"""Two clients of one memory store."""

from __future__ import annotations

import pytest

from distjob import Client
from distjob.testing.memory import MemoryStore
from support.sessions import LONG_TTL


@pytest.fixture
def client(server):
    with Client(MemoryStore(server), ttl=LONG_TTL) as client:
        yield client


@pytest.fixture
def other(server):
    with Client(MemoryStore(server), ttl=LONG_TTL) as client:
        yield client
