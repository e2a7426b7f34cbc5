"""A memory store for the hook and the agent."""

from __future__ import annotations

import pytest

from distjob import Client
from distjob.testing.memory import MemoryServer, MemoryStore
from support.sessions import LONG_TTL


@pytest.fixture
def connect():
    """Provide a function that returns a new client of the test's store."""
    server, clients = MemoryServer(), []

    def connect(*_settings):
        clients.append(client := Client(MemoryStore(server), ttl=LONG_TTL))
        return client

    yield connect
    for client in clients:
        client.close()


@pytest.fixture
def jobs(connect):
    return connect()
