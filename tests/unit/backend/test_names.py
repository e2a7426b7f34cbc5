"""How many lookups a resolver starts, when it reuses an answer, and the order of its addresses."""

from __future__ import annotations

import os
import socket
import threading

import pytest

from distjob.backend._net import names
from support.names import NAME, FakeResolver
from support.wait import until

HOST = NAME, 1
OLD, NEW = ([(socket.AF_INET, (ip, 1))] for ip in ("127.0.0.1", "127.0.0.2"))


@pytest.fixture
def dns(monkeypatch):
    dns = FakeResolver()
    dns.addresses = [("127.0.0.1", 1)]
    monkeypatch.setattr(socket, "getaddrinfo", dns)
    names._lookups.clear()
    yield dns
    dns.answering.set()


def resolve(resolver, timeout=60.0):
    return names.addresses_of(resolver.resolve([HOST], timeout)[0])


def wait_for_lookups():
    until(lambda: not names._lookups_of(HOST).running)


def test_prompt_answer_is_not_reused(dns, monkeypatch):
    monkeypatch.setattr(names, "SLOW", 60)
    resolver = names.ClientResolver()
    resolve(resolver)
    dns.addresses = [("127.0.0.2", 1)]
    assert resolve(resolver) == NEW


def test_suspect_addresses_come_last_and_the_latest_one_at_the_end(dns):
    resolver = names.ClientResolver()
    first, second, third = dns.addresses = [(f"127.0.0.{number}", 1) for number in (1, 2, 3)]
    for address in (first, second, first):
        resolver.try_last(address)
    assert [*map(names.as_host, resolve(resolver))] == [third, second, first]
    assert [*map(names.as_host, resolve(names.ClientResolver()))] == [first, second, third]


def test_answer_that_came_too_late_serves_the_retry(dns):
    resolver = names.ClientResolver()
    dns.answering.clear()
    with pytest.raises(socket.gaierror, match="timed out"):
        resolve(resolver, 0.01)
    dns.answering.set()
    wait_for_lookups()
    dns.answering.clear()
    assert resolve(resolver, 0) == OLD


def test_only_a_client_that_knew_the_addresses_falls_back_and_it_warns_once(
    dns, monkeypatch, caplog
):
    monkeypatch.setattr(names, "SLOW", 60)
    resolver = names.ClientResolver()
    resolve(resolver)
    dns.addresses = []
    assert resolve(resolver) == resolve(resolver) == OLD
    assert caplog.text.count("last known addresses") == 1
    with pytest.raises(socket.gaierror):
        resolve(names.ClientResolver())


def test_overtaken_lookup_does_not_restore_the_old_addresses(dns, monkeypatch):
    monkeypatch.setattr(names, "SLOW", 0)
    resolver, late = names.ClientResolver(), dns.answering
    late.clear()
    names.prefetch(HOST)
    until(lambda: dns.lookups)
    dns.answering, dns.addresses = threading.Event(), [("127.0.0.2", 1)]
    dns.answering.set()
    assert resolve(resolver) == NEW
    dns.answering.clear()
    dns.addresses = [("127.0.0.1", 1)]
    late.set()
    wait_for_lookups()
    assert resolve(resolver, 0) == NEW


def test_lookups_that_hang_take_a_bounded_number_of_threads(dns, monkeypatch):
    monkeypatch.setattr(names, "SLOW", -1)
    dns.answering.clear()
    for _ in range(20):
        with pytest.raises(socket.gaierror):
            resolve(names.ClientResolver(), 0)
    dns.answering.set()
    wait_for_lookups()
    assert dns.lookups == names.MAX_LOOKUPS


@pytest.mark.forks
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_child_does_not_wait_for_the_lookups_of_its_parent(dns):
    dns.answering.clear()
    names.prefetch(HOST)
    if not (pid := os.fork()):
        os._exit(len(names._lookups_of(HOST).running))
    assert os.waitpid(pid, 0)[1] == 0


def test_link_local_address_keeps_its_zone():
    assert names.as_host((socket.AF_INET6, ("fe80::1", 2181, 0, 3))) == ("fe80::1%3", 2181)
