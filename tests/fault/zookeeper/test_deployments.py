"""ZooKeeper as it is deployed: failed connects, rotated files, DNS names and shared servers.

``connect(**section)`` opens a store from settings, once with each API. `secure` is a server that
has a TLS port and requires a SASL login.
"""

from __future__ import annotations

import logging
import shutil
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
import trustme
import yaml
from kazoo.client import KazooClient
from kazoo.security import make_acl, make_digest_acl

from distjob._util import clock
from distjob.backend.wrappers import Blocking
from distjob.config import load, open_backend, open_backend_async
from distjob.config._own_client import with_client
from distjob.errors import BackendUnavailable, ConfigError
from distjob.store import Store
from distjob.testing.contract import committed, try_until
from distjob.testing.sync_adapter import OnLoop
from distjob.testing.tcp_proxy import Proxy
from distjob_zookeeper import backend
from distjob_zookeeper.layout import Layout
from support.backends.zookeeper import Open
from support.connect_errors import documented
from support.outages import ROUNDING, reported_seconds
from support.servers import SUPERUSER, ZookeeperCluster, ZookeeperNode, free_port, wait_for
from support.servers.debian import DEPLOYMENTS
from support.servers.zookeeper_fixtures import spawning

Connect = Callable[..., Store]
Names = dict[str, list[tuple[str, int]]]
TTL = 30.0
PASSWORD = "sasl-s3cret"
SASL = {"user": "distjob", "password": PASSWORD, "auth": "sasl"}
SHORT = 2.0
"""The ``timeout`` of tests that must wait until it has passed."""
SASL_STEP = b"\x00\x00\x00\x66\x00\x00"
"""The operation code of a SASL request, and the start of its token's length."""


@pytest.fixture(params=["blocking", "asyncio"])
def connect(request: pytest.FixtureRequest, fresh_namespace: str) -> Iterator[Connect]:
    with ExitStack() as stack:

        def connect(namespace: str = fresh_namespace, client: Any = None, **section: Any) -> Store:
            section = {"timeout": 15.0, **section}
            settings = load(
                {
                    "namespace": namespace,
                    "session": {"ttl": TTL},
                    "zookeeper": section,
                    "disposable": True,
                }
            )
            if client is not None:
                settings = with_client(settings, client, asyncio=request.param == "asyncio")
            with nullcontext() if "," in section["hosts"] else documented():  # it is for one host
                if request.param == "asyncio":
                    on_loop = OnLoop(partial(open_backend_async, settings))
                    return stack.enter_context(closing(on_loop))
                return stack.enter_context(closing(open_backend(settings)))

        yield connect


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory, certificates: Path) -> Iterator[ZookeeperNode]:
    jaas = tmp_path_factory.mktemp("jaas") / "jaas.conf"
    jaas.write_text(
        "Server { org.apache.zookeeper.server.auth.DigestLoginModule required "
        f'user_distjob="{PASSWORD}"; }};\n'
    )
    with spawning(tmp_path_factory) as spawn:
        yield spawn(
            {
                "authProvider.sasl": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider",
                "ssl.keyStore.location": "{dir}/server.pem",
                "ssl.trustStore.location": "{dir}/ca.crt",
                "ssl.trustStore.type": "PEM",
            },
            files=[jaas, certificates / "server.pem", certificates / "ca.crt"],
            jvm="-Djava.security.auth.login.config={dir}/jaas.conf -Dzookeeper.fips-mode=false "
            "-Dzookeeper.sessionRequireClientSASLAuth=true",
            tls=True,
        )


@pytest.fixture
def tls(certificates: Path, tmp_path: Path) -> dict[str, Any]:
    """Return TLS settings that `secure` accepts, with files that the test may change."""
    names = {"ca_file": "ca.crt", "cert_file": "client.crt", "key_file": "client.key"}
    files = {key: str(shutil.copy(certificates / name, tmp_path)) for key, name in names.items()}
    return {"tls": True, **files}


@pytest.fixture
def names(monkeypatch: pytest.MonkeyPatch) -> Names:
    """Return the addresses of host names, which the test fills. An empty list is a DNS failure."""
    table: Names = {}
    getaddrinfo = socket.getaddrinfo

    def resolve(host: str, port: int, *args: Any, **kwargs: Any) -> list[Any]:
        if not (addresses := table.get(host, [(host, port)])):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [info for address in addresses for info in getaddrinfo(*address, *args, **kwargs)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return table


def write_foreign_certificate(tls: dict[str, Any]) -> None:
    """Replace the client's certificate with one from a CA that the server does not know."""
    issued = trustme.CA().issue_cert("client.example")
    issued.cert_chain_pems[0].write_to_path(tls["cert_file"])
    issued.private_key_pem.write_to_path(tls["key_file"])


def wait_for_read_error(store: Store, text: str = "") -> None:
    """Read until that fails with ``text`` in the message."""

    def fails() -> bool:
        try:
            store.read("vm")
        except BackendUnavailable as error:
            return text in str(error)
        return False

    wait_for(fails, f"a read failed with {text!r}")


def assert_survives(store: Store, session: str) -> None:
    assert try_until(lambda: store.keep_alive(session)) is True


# -- wrong settings -------------------------------------------------------------------------------


@pytest.mark.third_tier
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"ca_file": ""}, "certificate is not trusted.*set zookeeper.ca_file"),
        ({"hosts": "other.test"}, "not valid for 'other.test'.*use a name from"),
        ({"cert_file": "", "key_file": ""}, "client certificate.*set zookeeper.cert_file"),
        ({"hosts": "plain.test"}, "does not use TLS: use the servers' secureClientPort"),
        (
            {"tls": False, "ca_file": "", "cert_file": "", "key_file": ""},
            "uses TLS: set zookeeper.tls to true",
        ),
        ({"password": "wrong"}, "user or password was refused: check zookeeper.user"),
        (
            {"user": "unknown", "password": "wrong"},
            "user or password was refused: check zookeeper.user",
        ),
        ({"auth": "digest"}, "requires a login: set .*zookeeper.auth"),
        ({"auth": "digest", "user": "", "password": ""}, "requires a login: set zookeeper.user"),
    ],
    ids=lambda value: ",".join(value) if isinstance(value, dict) else "",
)
def test_wrong_tls_or_login_setting_is_a_config_error(
    connect: Connect,
    secure: ZookeeperNode,
    tls: dict[str, Any],
    names: Names,
    change: dict[str, Any],
    message: str,
) -> None:
    names["other.test"] = [(secure.host, secure.tls_port)]
    names["plain.test"] = [(secure.host, secure.port)]
    section = {"hosts": f"{secure.host}:{secure.tls_port}", **tls, **SASL, **change}
    with pytest.raises(ConfigError, match=message) as caught:
        connect(**{key: value for key, value in section.items() if value != ""})
    assert PASSWORD not in str(caught.value)


@pytest.mark.third_tier
def test_missing_client_certificate_is_named_while_logging_is_disabled(
    connect: Connect, secure: ZookeeperNode, tls: dict[str, Any], request: pytest.FixtureRequest
) -> None:
    """kazoo reports the failure only to its logger."""
    request.addfinalizer(partial(logging.disable, logging.NOTSET))
    logging.disable()
    with pytest.raises(ConfigError, match=r"client certificate.*set zookeeper\.cert_file"):
        connect(hosts=f"{secure.host}:{secure.tls_port}", tls=True, ca_file=tls["ca_file"])


@pytest.mark.third_tier
def test_client_certificate_from_another_ca_is_a_config_error(
    connect: Connect, secure: ZookeeperNode, tls: dict[str, Any]
) -> None:
    write_foreign_certificate(tls)
    with pytest.raises(ConfigError, match=r"client certificate.*the server's CA has signed"):
        connect(hosts=f"{secure.host}:{secure.tls_port}", **tls, **SASL)


@pytest.mark.parametrize("key", ["ca_file", "cert_file", "key_file"])
def test_missing_or_invalid_tls_file_is_a_config_error(
    connect: Connect, hosts: str, tls: dict[str, Any], key: str
) -> None:
    Path(tls[key]).write_text("no PEM")
    with pytest.raises(ConfigError, match=f"zookeeper.{key}.*PEM"):
        connect(hosts=hosts, **tls)
    Path(tls[key]).unlink()
    with pytest.raises(ConfigError, match=f"zookeeper.{key}: .* cannot be read"):
        connect(hosts=hosts, **tls)


@pytest.mark.parametrize("tls_in_settings", [True, False])
def test_own_client_supplies_sasl_and_the_tls_files(
    connect: Connect, secure: ZookeeperNode, tls: dict[str, Any], tls_in_settings: bool
) -> None:
    sasl = {"mechanism": "DIGEST-MD5", "username": "distjob", "password": PASSWORD}
    files = {"ca": tls["ca_file"], "certfile": tls["cert_file"], "keyfile": tls["key_file"]}
    client = KazooClient(sasl_options=sasl, use_ssl=True, **files)
    store = connect(hosts=f"{secure.host}:{secure.tls_port}", tls=tls_in_settings, client=client)
    committed(store, "vm", b"x", store.open_session(TTL, "me"))


def test_sasl_on_a_server_without_it_is_a_config_error(connect: Connect, hosts: str) -> None:
    with pytest.raises(ConfigError, match="not configured for SASL: give it a JAAS"):
        connect(hosts=hosts, **SASL)


@contextmanager
def http_server(status: str) -> Iterator[str]:
    """Yield the address of a server that answers everything with the HTTP ``status``."""

    class Handler(BaseHTTPRequestHandler):
        def handle(self) -> None:
            self.request.recv(4096)
            self.wfile.write(f"HTTP/1.1 {status}\r\n\r\n".encode())

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def test_port_of_a_web_server_is_a_config_error(connect: Connect) -> None:
    """A likely mistake, because ZooKeeper's admin server speaks HTTP."""
    message = r"not ZooKeeper: it answers 'HTTP.*clientPort"
    with http_server("400 Bad Request") as address, pytest.raises(ConfigError, match=message):
        connect(hosts=address)


@pytest.mark.third_tier
def test_http_503_from_a_proxy_is_an_outage(connect: Connect) -> None:
    with (
        http_server("503 Service Unavailable") as address,
        pytest.raises(BackendUnavailable, match=r"HTTP 503.*behind the proxy"),
    ):
        connect(hosts=address, timeout=SHORT)


# -- outages --------------------------------------------------------------------------------------


@pytest.mark.third_tier
def test_name_that_java_refuses_in_the_handshake_is_still_verified(
    connect: Connect, secure: ZookeeperNode, tls: dict[str, Any], names: Names
) -> None:
    names["zoo_1.test"] = names["zoo_2.test"] = [(secure.host, secure.tls_port)]
    section = {**tls, "user": "distjob", "password": PASSWORD, "auth": "sasl"}
    assert connect(hosts="ZOO_1.test", **section).read("vm").value is None
    with pytest.raises(ConfigError, match=r"not valid for 'zoo_2\.test'.*use a name from"):
        connect(hosts="zoo_2.test", **section)
    trustme.CA().cert_pem.write_to_path(tls["ca_file"])
    with pytest.raises(ConfigError, match="to the CA that signed it"):
        connect(hosts="zoo_1.test", **section)


def test_unknown_name_and_refused_connection_are_outages(connect: Connect, names: Names) -> None:
    names["zk.test"] = []
    message = r"cannot connect \(Connection refused\); zk.test:2181: the name cannot be resolved"
    with pytest.raises(BackendUnavailable, match=f"{message}.*check zookeeper.hosts"):
        connect(hosts=f"zk.test,127.0.0.1:{free_port()}", timeout=SHORT / 2)


@pytest.mark.third_tier
def test_tls_handshake_that_a_proxy_cuts_is_an_outage(
    connect: Connect, tls: dict[str, Any]
) -> None:
    with (
        Proxy(("127.0.0.1", free_port())) as proxy,
        pytest.raises(BackendUnavailable, match="a proxy whose servers are down"),
    ):
        connect(hosts=proxy.address, timeout=SHORT, **tls)


@pytest.mark.third_tier
def test_silent_server_is_an_outage(connect: Connect, proxy: Proxy) -> None:
    proxy.stall()
    started_at = clock.monotonic()
    with pytest.raises(
        BackendUnavailable, match=r"no connection .* s: check zookeeper\."
    ) as caught:
        connect(hosts=proxy.address, timeout=1.0)
    assert 1.0 <= reported_seconds(caught.value) <= clock.monotonic() - started_at + ROUNDING


@pytest.mark.third_tier
def test_untrusted_certificate_is_an_outage_while_another_server_may_return(
    connect: Connect, secure: ZookeeperNode
) -> None:
    hosts = f"{secure.host}:{secure.tls_port},127.0.0.1:{free_port()}"
    with pytest.raises(BackendUnavailable):
        connect(hosts=hosts, tls=True, timeout=SHORT / 2)


# -- reconnecting ---------------------------------------------------------------------------------


@pytest.mark.third_tier
def test_session_survives_a_silent_connection_to_an_address_that_has_moved(
    connect: Connect, zookeeper_server: ZookeeperNode, proxy: Proxy, names: Names
) -> None:
    """kazoo alone would notice the silence only after the TTL."""
    names["zk.test"] = [("127.0.0.1", proxy.port)]
    store = connect(hosts="zk.test", timeout=2 * SHORT)
    session = store.open_session(TTL, "me")
    proxy.stall()
    names["zk.test"] = [(zookeeper_server.host, zookeeper_server.port)]
    assert_survives(store, session)


@pytest.mark.third_tier
def test_tls_files_are_read_again_for_each_connection(
    connect: Connect,
    secure: ZookeeperNode,
    tls: dict[str, Any],
    certificates: Path,
    caplog: pytest.LogCaptureFixture,
) -> None:
    with Proxy((secure.host, secure.tls_port)) as proxy:
        store = connect(hosts=proxy.address, **tls, **SASL)
        session = store.open_session(TTL, "me")
        trustme.CA().cert_pem.write_to_path(tls["ca_file"])
        proxy.cut()
        wait_for_read_error(store, "CERTIFICATE_VERIFY_FAILED")
        shutil.copy(certificates / "ca.crt", tls["ca_file"])
        assert_survives(store, session)

        caplog.clear()
        Path(tls["key_file"]).unlink()  # as in the middle of a rotation
        proxy.cut()
        assert_survives(store, session)
        assert "using the previous certificates" in caplog.text
        store.close()


@pytest.mark.third_tier
def test_session_survives_a_refused_login_until_the_password_file_is_replaced(
    connect: Connect, secure: ZookeeperNode, tmp_path: Path
) -> None:
    file = tmp_path / "password"
    file.write_text(PASSWORD)
    with Proxy((secure.host, secure.port)) as proxy:
        store = connect(hosts=proxy.address, user="distjob", password_file=str(file), auth="sasl")
        session = store.open_session(TTL, "me")
        file.write_text("not known to the server")
        proxy.cut()
        wait_for_read_error(store, "password was refused")
        file.write_text(PASSWORD)
        assert_survives(store, session)
        store.close()


@pytest.mark.third_tier
def test_interrupted_sasl_login_fails_neither_the_connect_nor_the_session(
    connect: Connect, secure: ZookeeperNode
) -> None:
    with Proxy((secure.host, secure.port)) as proxy:
        proxy.drop_next_request(holding=SASL_STEP)
        store = connect(hosts=proxy.address, **SASL)
        assert proxy.dropped.is_set()
        session = store.open_session(TTL, "me")
        proxy.dropped.clear()
        proxy.drop_next_request(holding=SASL_STEP)
        proxy.cut()
        wait_for(proxy.dropped.is_set, "the second login was interrupted")
        assert_survives(store, session)
        store.close()


def test_new_digest_password_is_presented_together_with_the_old_one(
    connect: Connect, proxy: Proxy, admin: KazooClient, fresh_namespace: str, tmp_path: Path
) -> None:
    """The session's nodes belong to the old password, and the folder of records to the new one."""
    file = tmp_path / "password"
    file.write_text("old")
    layout = Layout(fresh_namespace, chroot := f"/{fresh_namespace}")
    store = connect(hosts=proxy.address + chroot, user="distjob", password_file=str(file))
    session = store.open_session(TTL, "me")
    admin.add_auth("digest", ":".join(SUPERUSER))
    admin.set_acls(layout.vms, [make_digest_acl("distjob", "new", all=True)])
    file.write_text("new")
    proxy.cut()
    assert_survives(store, session)
    committed(store, "vm", b"x", session)


def test_replaced_digest_password_gets_no_rights_on_new_nodes_unless_it_was_the_first(
    connect: Connect, proxy: Proxy, admin: KazooClient, fresh_namespace: str, tmp_path: Path
) -> None:
    file = tmp_path / "password"
    file.write_text("first")
    layout = Layout(fresh_namespace, chroot := f"/{fresh_namespace}")
    store = connect(hosts=proxy.address + chroot, user="distjob", password_file=str(file))
    session = store.open_session(TTL, "me")
    admin.add_auth("digest", ":".join(SUPERUSER))
    for password in ("sec", "second"):
        file.write_text(password)
        proxy.cut()
        assert_survives(store, session)
        committed(store, password, b"x", session)
        expected = {make_digest_acl("distjob", word).id for word in ("first", password)}
        assert {acl.id for acl in admin.get_acls(layout.vm(password))[0]} == expected


# -- servers that several users share -------------------------------------------------------------


def test_each_namespace_can_have_its_own_user(
    connect: Connect, hosts: str, fresh_namespace: str
) -> None:
    hosts = f"{hosts}/{fresh_namespace}/vms"
    for name in ("staging", "prod"):
        store = connect(name, hosts=hosts, user=name, password="secret")
        committed(store, "vm", b"x", store.open_session(TTL, "me"))
    connect("open", hosts=hosts)
    with pytest.raises(ConfigError, match=r"permission denied.*use the same user and password"):
        connect("prod", hosts=hosts, user="staging", password="secret")


def test_shared_nodes_admit_only_the_users_of_their_parent(
    connect: Connect, hosts: str, admin: KazooClient, fresh_namespace: str
) -> None:
    top = f"/{fresh_namespace}"
    admin.create(top, acl=[make_digest_acl(name, "secret", all=True) for name in ("a", "b")])
    for name in ("a", "b"):
        connect(name, hosts=hosts + top, user=name, password="secret")
    admin.add_auth("digest", ":".join(SUPERUSER))
    assert {acl.id.scheme for acl in admin.get_acls(f"{top}/distjob")[0]} == {"digest"}


def test_masked_users_of_the_parent_are_reported_and_not_copied(
    connect: Connect,
    hosts: str,
    admin: KazooClient,
    fresh_namespace: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The server hides the password hashes in an ACL from a user without ADMIN."""
    top, shared = f"/{fresh_namespace}", f"/{fresh_namespace}/distjob"
    acl = [make_digest_acl(name, "secret", read=True, create=True) for name in ("a", "b")]
    admin.create(top, acl=acl)
    connect("a", hosts=hosts + top, user="a", password="secret")
    admin.add_auth("digest", ":".join(SUPERUSER))
    assert [entry.id for entry in admin.get_acls(shared)[0]] == [acl[0].id]
    assert f"{shared} does not inherit the permissions of b," in caplog.text
    with pytest.raises(ConfigError, match=f"grant this user CREATE on {shared} "):
        connect("b", hosts=hosts + top, user="b", password="secret")
    admin.set_acls(shared, acl)
    connect("b", hosts=hosts + top, user="b", password="secret")


def test_missing_permission_to_create_the_namespace_names_the_node(
    connect: Connect, hosts: str, admin: KazooClient, fresh_namespace: str
) -> None:
    top = f"/{fresh_namespace}"
    admin.create(top, acl=[make_acl("world", "anyone", read=True)])
    with pytest.raises(ConfigError, match=f"create {top}/distjob: grant this user CREATE on {top}"):
        connect(hosts=hosts + top, user="distjob", password="secret")


def test_nodes_above_an_existing_chroot_are_not_read(
    proxy: Proxy, connect: Connect, admin: KazooClient, fresh_namespace: str
) -> None:
    """From 3.8.4 on, `exists` needs READ. The proxy detects such a request on older servers too."""
    top = f"/{fresh_namespace}"
    owner, tenant = (make_digest_acl(name, "secret", all=True) for name in ("owner", "tenant"))
    admin.add_auth("digest", "owner:secret")
    admin.create(top, acl=[owner])
    admin.create(f"{top}/tenant", acl=[owner, tenant])
    # Match exactly the path ``top``, which is sent with its length as a prefix.
    proxy.drop_next_request(holding=len(top).to_bytes(4) + top.encode())
    store = connect(hosts=f"{proxy.address}{top}/tenant", user="tenant", password="secret")
    committed(store, "vm", b"x", store.open_session(TTL, "me"))
    assert not proxy.dropped.is_set()


# -- several servers behind one name --------------------------------------------------------------


@pytest.mark.third_tier
def test_guarantees_follow_the_server_and_not_the_number_of_hosts(
    connect: Connect, zookeeper_cluster: ZookeeperCluster, hosts: str, proxy: Proxy
) -> None:
    ensemble = connect(hosts=zookeeper_cluster.nodes[0].hosts).guarantees
    assert (ensemble.failover, ensemble.versions_survive_loss) == ("quorum", False)
    single = connect(hosts=f"{hosts},{proxy.address}").guarantees
    assert (single.failover, single.versions_survive_loss) == ("none", True)


@pytest.mark.third_tier
def test_doctor_checks_every_server_behind_a_name(
    zookeeper_cluster: ZookeeperCluster, open_zookeeper: Open, names: Names
) -> None:
    names["zk.test"] = [(node.host, node.port) for node in zookeeper_cluster.nodes]
    store: Blocking = open_zookeeper("zk.test", timeout=10.0)
    assert backend.examine is not None
    messages = [finding.what for finding in backend.examine(store)]
    assert sum(text.endswith((", leader", ", follower")) for text in messages) == 3
    assert not [text for text in messages if "only one server" in text]


@pytest.mark.third_tier
def test_silent_address_of_a_name_is_skipped_at_connect(
    zookeeper_server: ZookeeperNode, open_zookeeper: Open, proxy: Proxy, names: Names
) -> None:
    proxy.stall()
    names["zk.test"] = [("127.0.0.1", proxy.port), (zookeeper_server.host, zookeeper_server.port)]
    store = open_zookeeper("zk.test", client={"randomize_hosts": False})
    assert try_until(lambda: store.read("vm")).value is None


@pytest.mark.third_tier
def test_separate_servers_behind_one_name_are_rejected_also_on_asyncio(
    zookeeper_server: ZookeeperNode, spawn_zookeeper: Any, names: Names, fresh_namespace: str
) -> None:
    """Two controllers could get the same job from different servers."""
    names["zk.test"] = [(node.host, node.port) for node in (zookeeper_server, spawn_zookeeper())]
    section = {"hosts": "zk.test", "timeout": 10.0}
    for open_store in (open_backend, lambda given: OnLoop(partial(open_backend_async, given))):
        with pytest.raises(ConfigError, match=r"not one ensemble: zk\.test.*join them"):
            open_store(
                load({"namespace": fresh_namespace, "zookeeper": section, "disposable": True})
            )


# -- the compose files ----------------------------------------------------------------------------


@pytest.mark.third_tier
def test_server_with_the_settings_of_the_compose_files_purges_old_snapshots(
    spawn_zookeeper: Any,
) -> None:
    """The purge runs at each start, and then hourly."""
    (extra,) = {
        service["environment"]["ZOO_CFG_EXTRA"]
        for file in (DEPLOYMENTS / "zookeeper").glob("*compose.yaml")
        for service in yaml.safe_load(file.read_text())["services"].values()
    }
    node = spawn_zookeeper(
        # A snapshot after almost every write.
        {"snapCount": "2", **dict(item.split("=") for item in extra.split() if "=" in item)}
    )

    def snapshots() -> int:
        return int(node.exec("ls", f"{node._folders[0]}/version-2").count("snapshot."))

    client = KazooClient(node.hosts)
    client.start(60)
    try:
        wait_for(lambda: bool(client.set("/", b"")) and snapshots() > 6, "seven snapshots")
    finally:
        client.stop()
        client.close()
    node.stop()
    node.start()
    wait_for(lambda: snapshots() <= 4, "three old snapshots and at most one new one")
