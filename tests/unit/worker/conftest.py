"""A memory store with a history, and workers that scan often and retry at once."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

import distjob
from distjob.protocol import async_job
from distjob.worker import loop, protocol
from support.sessions import LONG_TTL
from support.workers import APIS, Worker


@pytest.fixture
def settings(fresh_namespace):
    return {"backend": "memory", "memory": {"name": fresh_namespace}, "history": True}


@pytest.fixture
def jobs(settings):
    with distjob.connect(settings | {"controller": "api"}) as client:
        yield client


@pytest.fixture
def other(settings):
    """Provide a second client."""
    with distjob.connect(settings | {"session": {"ttl": LONG_TTL}}) as client:
        yield client


@pytest.fixture(params=APIS)
def start(request, settings, monkeypatch):
    """Provide ``start(handlers, **options)``, which starts a worker."""
    monkeypatch.setattr(loop, "SCAN_INTERVAL", 0.01)
    monkeypatch.setattr(loop, "MAX_SCAN_INTERVAL", 0.01)
    monkeypatch.setattr(loop, "backoff", lambda _: 0.0)
    monkeypatch.setattr(protocol, "MAX_INTERVAL", 0.12)  # a thread notices a stop in waits > 0.1 s
    monkeypatch.setattr(async_job, "PROGRESS_INTERVAL", 0.0)
    with ExitStack() as workers:

        def start(handlers, changes=None, **options):
            own = settings | (changes or {})
            return workers.enter_context(Worker(request.param, own, handlers, **options))

        yield start
