"""Stores that are given by name: a resolver that hangs, a full executor, and dead addresses."""

from __future__ import annotations

import asyncio
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import pytest

import distjob.aio
from distjob import BackendUnavailable, Client, DistjobError
from distjob.config import load, open_backend, open_backend_async
from distjob.testing.contract import try_until
from distjob.testing.contract.faults.proxy import Proxy
from distjob.testing.sync_adapter import ProxyClient
from support.names import NAME, FakeResolver, silent_address
from support.servers import free_port
from support.wait import until

TIMEOUT = 30.0
KINDS = ("redis", "etcd", "zookeeper")


@pytest.fixture(params=KINDS)
def kind(request):
    return request.param


@pytest.fixture(params=["blocking", "asyncio"])
def api(request):
    return request.param


@pytest.fixture
def proxy(kind, request):
    server = request.getfixturevalue(f"{kind}_server")
    with Proxy((server.host, server.port)) as proxy:
        yield proxy


@pytest.fixture
def resolver(proxy, monkeypatch):
    resolver = FakeResolver()
    resolver.addresses = [("127.0.0.1", proxy.port)]
    monkeypatch.setattr(socket, "getaddrinfo", resolver)
    yield resolver
    resolver.answering.set()


@pytest.fixture
def settings(kind, proxy, fresh_namespace):
    def settings(ttl=20.0, timeout=2.0, hosts=(f"{NAME}:{proxy.port}",)):
        section = {
            "redis": {"url": f"redis://{hosts[0]}"},
            "etcd": {"endpoints": list(hosts)},
            "zookeeper": {"hosts": ",".join(hosts)},
        }[kind] | {"timeout": timeout}
        return load({kind: section, "namespace": fresh_namespace, "session": {"ttl": ttl}})

    return settings


@pytest.fixture
def connect(api, settings, resolver):
    def connect(**options):
        loaded = settings(**options)
        if api == "asyncio":
            jobs = ProxyClient(partial(open_backend_async, loaded), ttl=loaded.session.ttl)
        else:
            jobs = Client(open_backend(loaded), ttl=loaded.session.ttl)
        return stack.enter_context(jobs)

    with ExitStack() as stack:
        yield connect


@pytest.fixture
def within(resolver):
    """A function that makes a call, and fails if that waits for the resolver."""
    with ThreadPoolExecutor() as pool:
        yield lambda call, *args: pool.submit(call, *args).result(TIMEOUT)
        resolver.answering.set()


def test_holder_and_calls_do_not_wait_for_a_lookup_that_hangs(connect, resolver, proxy, within):
    jobs, told = connect(ttl=4.0, timeout=1.0), threading.Event()
    lease = jobs.begin("vm", "modify")
    lease.on_lost(told.set)
    resolver.answering.clear()
    proxy.cut()
    with pytest.raises(DistjobError):
        within(jobs.try_begin, "other", "modify")
    assert told.wait(TIMEOUT)
    with suppress(DistjobError):  # the store may still have the lost session
        within(jobs.close)


def test_client_recovers_although_an_earlier_lookup_still_hangs(connect, resolver, proxy, within):
    jobs, hanging = connect(timeout=1.0), resolver.answering
    hanging.clear()
    lookups = resolver.lookups
    try:
        proxy.cut()
        until(lambda: resolver.lookups > lookups)
        resolver.answering = threading.Event()
        resolver.answering.set()
        assert within(try_until, lambda: jobs.status("vm")).idle
    finally:
        hanging.set()


@pytest.mark.parametrize("api", ["blocking"])
def test_connect_says_that_the_lookup_has_timed_out(connect, resolver, within):
    resolver.answering.clear()
    with pytest.raises(BackendUnavailable, match=r"lookup timed out|resolving the name"):
        within(partial(connect, timeout=0.5))


@pytest.mark.parametrize("kind", ["etcd", "zookeeper"])
def test_name_that_hangs_does_not_keep_the_client_from_the_other_servers(
    connect, resolver, proxy, within
):
    resolver.answering.clear()
    jobs = within(partial(connect, hosts=(f"{NAME}:{proxy.port}", proxy.address)))
    within(lambda: jobs.begin("vm", "modify").end())


def test_asyncio_client_connects_while_the_default_executor_is_full(settings, resolver):
    async def main():
        loop, done = asyncio.get_running_loop(), threading.Event()
        loop.set_default_executor(ThreadPoolExecutor(1))
        busy = loop.run_in_executor(None, done.wait)
        try:
            async with distjob.aio.connect(settings()) as jobs, jobs.begin("vm", "modify"):
                assert resolver.lookups
        finally:
            done.set()
            await busy

    asyncio.run(main())


def test_each_address_is_tried(connect, resolver, kind):
    """The working address follows two that drop packets, one that refuses and one that closes."""
    with silent_address() as first, silent_address() as second, ExitStack() as stack:
        broken = stack.enter_context(Proxy(("127.0.0.1", free_port())))
        dead = [first, second, ("127.0.0.1", free_port()), ("127.0.0.1", broken.port)]
        resolver.addresses[:0] = dead
        # kazoo tries one address after the other, each for the whole timeout.
        connect(timeout=0.5 if kind == "zookeeper" else 3.0).begin("vm", "modify").end()
