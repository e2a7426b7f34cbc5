"""How many lookups a resolver starts, and when it reuses an answer."""

from __future__ import annotations

import socket

import pytest

from distjob.backend import _names
from support.names import NAME, FakeResolver
from support.wait import until


@pytest.fixture
def dns(monkeypatch):
    dns = FakeResolver()
    dns.addresses = [("127.0.0.1", 1)]
    monkeypatch.setattr(socket, "getaddrinfo", dns)
    yield dns
    dns.answering.set()


def test_prompt_answer_is_not_reused(dns, monkeypatch):
    monkeypatch.setattr(_names, "SLOW", 60)
    resolver = _names.Resolver(NAME, 1)
    resolver.resolve(60)
    dns.addresses = [("127.0.0.2", 1)]
    assert resolver.resolve(60) == [(socket.AF_INET, ("127.0.0.2", 1))]


def test_answer_that_came_too_late_serves_the_retry(dns):
    resolver = _names.Resolver(NAME, 1)
    dns.answering.clear()
    with pytest.raises(socket.gaierror, match="timed out"):
        resolver.resolve(0.01)
    dns.answering.set()
    until(lambda: not resolver._running)
    dns.answering.clear()
    assert resolver.resolve(0) == [(socket.AF_INET, ("127.0.0.1", 1))]


def test_lookups_that_hang_take_a_bounded_number_of_threads(dns, monkeypatch):
    monkeypatch.setattr(_names, "SLOW", -1)
    resolver = _names.Resolver(NAME, 1)
    dns.answering.clear()
    for _ in range(20):
        with pytest.raises(socket.gaierror):
            resolver.resolve(0)
    dns.answering.set()
    until(lambda: not resolver._running)
    assert dns.lookups == _names.MAX_LOOKUPS
