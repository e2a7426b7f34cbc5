"""The rules under "Connections" in docs/reference/failures.md, on every store and in both APIs."""

from __future__ import annotations

import asyncio
import socket
import ssl
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import partial

import pytest
import trustme

import distjob.aio
from distjob import BackendUnavailable, ConfigError, DistjobError
from distjob._util import clock, deadline
from distjob.backend._net import names
from distjob.config import load, open_backend, open_backend_async, shards_of
from distjob.store import ABSENT, Committed
from distjob.testing.contract import try_until
from distjob.testing.sync_adapter import BlockingWrapper, LoopThread, OnLoop
from distjob.testing.tcp_proxy import Proxy
from support.fixtures.tls import issue_certificate
from support.names import NAME, FakeResolver, silent_address
from support.network import Network
from support.servers import free_port
from support.wait import until

TTL = 30.0
SINGLE = ("redis", "etcd", "zookeeper")
SPELLINGS = {
    "final-dot.test.": "final-dot.test",
    "UPPER.Test": "upper.test",
    "bücher.test": "xn--bcher-kva.test",
    "xn--bcher-kva.test": "xn--bcher-kva.test",
    "under_score.test": "under_score.test",
}
"""Host names in the settings, and the same names in DNS and in certificates."""
broken_dns = pytest.mark.parametrize("how", ["hangs", "fails"])


@pytest.fixture(params=[*SINGLE, "redis-sentinel", "redis-cluster"])
def kind(request):
    return request.param


@pytest.fixture(params=["blocking", "asyncio"])
def api(request):
    return request.param


@pytest.fixture
def network(kind, request):
    """The network to the store. The settings list its first three servers."""
    if kind in SINGLE:
        nodes = [request.getfixturevalue(f"{kind}_server")]
    else:
        group = request.getfixturevalue(kind.replace("-", "_"))
        nodes = [*group.watchers, *group.redises] if kind == "redis-sentinel" else group.nodes
    servers = [(node.host, node.port) for node in nodes]
    with closing(Network(servers)) as network, pytest.MonkeyPatch.context() as patch:
        patch.setattr(socket, "getaddrinfo", network.getaddrinfo)
        patch.setattr(names, "_lookups", {})  # as in a new process
        yield network


@pytest.fixture
def settings(kind, network, fresh_namespace):
    default_hosts = [f"{name}:1" for name in network.names][:3]

    def settings(hosts=default_hosts, ttl=TTL, tls=False, **keys):
        store = kind.partition("-")[0]
        sections = {
            "redis": {"url": f"redis{'s' * tls}://{hosts[0]}"},
            "redis-sentinel": {"sentinel": {"hosts": hosts}, "tls": tls},
            "redis-cluster": {"cluster": {"hosts": hosts}, "tls": tls},
            "etcd": {"endpoints": ["https://" * tls + host for host in hosts]},
            "zookeeper": {"hosts": ",".join(hosts), "tls": tls},
        }
        section = sections.get(kind, sections[store]) | keys
        return load(
            {
                store: section,
                "namespace": fresh_namespace,
                "session": {"ttl": ttl},
                "disposable": True,
            }
        )

    return settings


@pytest.fixture
def connect(api, settings):
    async def connect_async(loaded):
        return await distjob.aio.connect(loaded)

    def connect(**keys):
        if api == "blocking":
            return stack.enter_context(distjob.connect(settings(**keys)))
        thread = stack.enter_context(closing(LoopThread()))
        jobs = BlockingWrapper(thread, thread.run(connect_async(settings(**keys))))
        return stack.enter_context(closing(jobs))

    with ExitStack() as stack:
        yield connect


@pytest.fixture
def store(api, settings):
    """A connection without a client, which would retry and renew in the background."""
    on_loop = partial(open_backend_async, settings())
    with closing(OnLoop(on_loop) if api == "asyncio" else open_backend(settings())) as store:
        yield store


def run_jobs(jobs, count=1, at_once=True):
    """Begin and end one job on each of ``count`` VMs."""
    barrier = threading.Barrier(count if at_once else 1)

    def run(index):
        barrier.wait()
        jobs.try_begin(f"vm-{index}", "modify").end()

    with ThreadPoolExecutor(barrier.parties) as pool:
        list(pool.map(run, range(count)))


# -- Open connections -----------------------------------------------------------------------------


@pytest.mark.parametrize("obstacle", ["dns", "refusal"])
def test_no_call_fails_while_an_open_connection_can_serve_it(connect, network, obstacle):
    jobs = connect()
    run_jobs(jobs, 40, at_once=False)
    network.delay = 0.002  # so that the calls overlap
    if obstacle == "dns":
        network.break_dns("hangs")
    else:
        for relay in network.relays:
            relay.refuse()
    run_jobs(jobs, 40)


@pytest.mark.third_tier
def test_burst_on_a_distant_store_fails_no_call_and_opens_few_connections(
    connect, network, settings, monkeypatch
):
    # The defaults with a round trip of 70 ms, but three times as slow, for a busy machine.
    monkeypatch.setattr("distjob.protocol.begin.GRACE", 3.0)
    jobs = connect(timeout=6.0)
    run_jobs(jobs, 40, at_once=False)
    network.delay = 0.105
    run_jobs(jobs, 600)
    assert max(relay.accepted for relay in network.relays) <= 20 * shards_of(settings())


@pytest.mark.parametrize("api", ["blocking"])  # a deadline does not reach another thread's loop
def test_request_with_little_time_left_fails_no_other(store, network, pool):
    def hurried_read():
        deadline.wait_until(clock.monotonic() + 0.1)
        store.read("hurried")

    session = store.open_session(TTL, "me")
    list(pool.map(store.read, "abcd"))
    network.delay = 0.15
    hurried = pool.submit(hurried_read)
    assert isinstance(store.commit("vm", ABSENT, b"value", session, ()), Committed)
    assert isinstance(hurried.exception(), distjob.BackendUnavailable)


@pytest.mark.parametrize("kind", ["redis-sentinel", "etcd-cluster", "zookeeper-cluster"])
def test_loss_of_one_server_closes_no_connection_to_another(store, network):
    session = store.open_session(TTL, "me")
    for lost in network.relays[:3]:
        healthy = {relay: set(relay.clients) for relay in network.relays if relay is not lost}
        lost.refuse()
        lost.cut()
        for _ in range(2):
            assert try_until(lambda: store.keep_alive(session))
            try_until(lambda: (store.receive(session, 0.1), store.read("vm")))
        assert all(clients <= relay.clients for relay, clients in healthy.items())
        lost.listen()


# -- Names ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("seconds", [2.2, pytest.param(5.0, marks=pytest.mark.third_tier)])
@pytest.mark.third_tier
def test_new_process_connects_after_one_round_of_slow_lookups(connect, network, seconds):
    def look_up(_):
        network.closed.wait(seconds)
        network.break_dns("hangs")  # a client that waits for a second round fails

    network.on_lookup = look_up
    run_jobs(connect())


@broken_dns
def test_session_survives_a_reconnect_without_dns(store, network, how):
    session = store.open_session(TTL, "me")
    network.break_dns(how)
    network.cut()
    assert try_until(lambda: store.keep_alive(session))
    assert try_until(lambda: store.read("vm")).value is None


def test_moved_name_is_followed_although_each_lookup_is_late(store, network):
    session = store.open_session(TTL, "me")
    network.on_lookup = lambda _: network.closed.wait(0.4)
    for relay in network.relays:
        relay.listen()
    network.cut()
    assert try_until(lambda: store.keep_alive(session))


@broken_dns
@pytest.mark.parametrize("kind", [*SINGLE, "redis-sentinel"])  # cluster nodes announce addresses
def test_error_names_dns_until_a_moved_name_can_be_resolved(store, network, how):
    def names_dns():
        with pytest.raises(BackendUnavailable) as caught:
            store.keep_alive(session)
        return "DNS" in str(caught.value)

    session = store.open_session(TTL, "me")
    network.break_dns(how)
    for relay in network.relays:
        relay.listen()
    network.cut()
    until(names_dns)
    network.on_lookup = lambda _: None  # the earlier lookups still hang
    assert try_until(lambda: store.keep_alive(session))


@broken_dns
def test_connect_names_dns_as_the_cause(connect, network, how, monkeypatch):
    monkeypatch.setattr(names, "FIRST_LOOKUP_TIMEOUT", 0.3)
    network.break_dns(how)
    with pytest.raises(BackendUnavailable, match="DNS"):
        connect(timeout=0.2)


def test_invalid_name_is_a_wrong_setting(connect):
    with pytest.raises(ConfigError, match="host name"):
        connect(hosts=["two..dots.test:1"])


@pytest.mark.third_tier
@pytest.mark.parametrize("kind", SINGLE)
def test_holder_and_calls_do_not_wait_for_a_lookup_that_hangs(connect, network):
    jobs, told = connect(ttl=4.0, timeout=1.0), threading.Event()
    lease = jobs.begin("vm", "modify")
    lease.on_lost(told.set)
    network.break_dns("hangs")
    network.relays[0].refuse()
    network.cut()
    with pytest.raises(DistjobError):
        jobs.try_begin("other", "modify")
    assert told.wait(TTL)
    with suppress(DistjobError):  # the store may still have the lost session
        jobs.close()


@pytest.mark.parametrize(
    "kind", ["redis-sentinel", "redis-cluster", "etcd-cluster", "zookeeper-cluster"]
)
def test_name_that_hangs_does_not_keep_the_client_from_the_other_servers(connect, network):
    network.on_lookup = lambda name: name == "node0.test" and network.closed.wait()
    run_jobs(connect())


def test_asyncio_client_connects_while_the_default_executor_is_full(settings):
    async def main():
        loop, done = asyncio.get_running_loop(), threading.Event()
        loop.set_default_executor(ThreadPoolExecutor(1))
        busy = loop.run_in_executor(None, done.wait)
        try:
            async with distjob.aio.connect(settings()) as jobs, jobs.begin("vm", "modify"):
                assert not busy.done()
        finally:
            done.set()
            await busy

    asyncio.run(main())


@pytest.mark.third_tier
@pytest.mark.parametrize("kind", SINGLE)
def test_each_address_is_tried(connect, network, kind):
    """The working address follows two that drop packets, one that refuses and one that closes."""
    with silent_address() as first, silent_address() as second, ExitStack() as stack:
        broken, resolver = stack.enter_context(Proxy(("127.0.0.1", free_port()))), FakeResolver()
        dead = [first, second, ("127.0.0.1", free_port()), ("127.0.0.1", broken.port)]
        resolver.addresses = [*dead, network.relays[0].address]
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(socket, "getaddrinfo", resolver)
        # kazoo tries one address after the other, each for the whole timeout.
        jobs = connect(hosts=[f"{NAME}:1"], timeout=0.5 if kind == "zookeeper" else 3.0)
        jobs.begin("vm", "modify").end()


@pytest.mark.third_tier
@pytest.mark.parametrize("kind", ["etcd"])  # one attempt has time for only two silent addresses
def test_next_attempt_begins_with_the_addresses_that_were_not_tried(connect, network, monkeypatch):
    resolver, relay = FakeResolver(), network.relays[0]
    resolver.addresses = [relay.address]
    monkeypatch.setattr(socket, "getaddrinfo", resolver)
    jobs = connect(hosts=[f"{NAME}:1"], timeout=1.0)
    with ExitStack() as stack:
        silent = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(2)]
        resolver.addresses = [*(server.getsockname() for server in silent), relay.address]
        relay.cut()
        try_until(lambda: jobs.status("vm"))


@pytest.mark.third_tier
@pytest.mark.parametrize("kind", ["redis"])
def test_new_connection_avoids_an_address_that_has_failed(connect, network, monkeypatch):
    resolver, relay = FakeResolver(), network.relays[0]
    monkeypatch.setattr(socket, "getaddrinfo", resolver)
    with Proxy(relay.address) as first:
        resolver.addresses = [("127.0.0.1", first.port), relay.address]
        first.drop_next_request()
        jobs = connect(hosts=[f"{NAME}:1"])
        first.cut()
        relay.cut()
        requests = first.requests
        try_until(lambda: jobs.status("vm"))
        assert first.requests == requests


# -- TLS ------------------------------------------------------------------------------------------


@pytest.fixture
def serve_tls(network, tmp_path):
    """A function that gives the relays a certificate from a CA, and returns the TLS settings."""

    def serve_tls(ca, ip="127.0.0.1"):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.set_alpn_protocols(["h2"])
        addresses = {ip, *(relay.target[0] for relay in network.relays)}
        issue_certificate(ca, *network.names, *addresses).configure_cert(context)
        for relay in network.relays:
            relay.listen(context, ip)
        ca.cert_pem.write_to_path(tmp_path / "ca.pem")
        return {"tls": True, "ca_file": str(tmp_path / "ca.pem")}

    return serve_tls


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_every_spelling_of_a_name_works(connect, network, serve_tls, tls):
    network.names |= dict.fromkeys(SPELLINGS.values(), network.relays[0])
    keys = serve_tls(trustme.CA()) if tls else {}
    for name in SPELLINGS:
        run_jobs(connect(hosts=[f"{name}:1"], **keys))


@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_every_spelling_of_an_ipv6_address_works(connect, network, serve_tls, tls):
    relay = network.relays[0]
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        ip, spellings = "127.0.0.1", ("::ffff:127.0.0.1", "0:0:0:0:0:FFFF:7F00:1")
    else:
        ip, spellings = "::1", ("::1", "0:0:0:0:0:0:0:1", "::1%1")
    relay.listen(ip=ip)
    network.names[spellings[0]] = relay  # for the certificate
    keys = serve_tls(trustme.CA(), ip) if tls else {}
    del network.names[spellings[0]]
    for spelling in spellings:
        run_jobs(connect(hosts=[f"[{spelling}]:{relay.address[1]}"], **keys))


def test_certificate_for_another_name_is_refused(connect, network, serve_tls):
    keys = serve_tls(trustme.CA())
    network.names["other.test"] = network.relays[0]
    with pytest.raises(ConfigError, match="use a name from the certificate"):
        connect(hosts=["other.test.:1"], **keys)


def test_ca_file_replaces_the_cas_of_the_system(connect, serve_tls, certificates, monkeypatch):
    monkeypatch.delenv("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH", raising=False)
    monkeypatch.setenv("SSL_CERT_FILE", serve_tls(trustme.CA())["ca_file"])
    run_jobs(connect(tls=True))
    with pytest.raises(ConfigError, match="to the CA that signed it"):
        connect(tls=True, ca_file=str(certificates / "ca.crt"))


def test_ca_file_may_name_an_intermediate_ca(connect, serve_tls):
    run_jobs(connect(**serve_tls(trustme.CA().create_child_ca())))


def test_ca_without_key_usage_is_accepted(connect, serve_tls, monkeypatch):
    def as_in_python_3_13(*args, create=ssl.create_default_context, **keys):
        context = create(*args, **keys)
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context

    monkeypatch.setattr(ssl, "create_default_context", as_in_python_3_13)
    command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=ca"
    pem = subprocess.run([*command.split(), "-keyout", "-"], capture_output=True, check=True).stdout
    run_jobs(connect(**serve_tls(trustme.CA.from_pem(pem, pem))))
