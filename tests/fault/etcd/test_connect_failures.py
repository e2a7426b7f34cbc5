"""Every way in which connecting to etcd can fail, with its error class and its advice.

`ConfigError` is only for what the operator must change, and `BackendUnavailable` only for a fault
that may be temporary. Each error must also match the table in the docs.
"""

from __future__ import annotations

import contextlib
import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
import trustme

from distjob.errors import BackendUnavailable, ConfigError
from distjob_etcd import EtcdSettings
from support.backends.etcd import store_on_channel
from support.connect_errors import documented
from support.servers import EtcdNode
from support.servers.machine import free_port
from support.servers.proxies import haproxy, nginx

Check = Callable[..., None]
Spawn = Callable[..., EtcdNode]
SECRET = "s3cret-p@ss"


@pytest.fixture
def fails(open_store: Any, request: pytest.FixtureRequest) -> Check:
    """Return a function that connects, and asserts the error's class and parts of its message."""

    api = request.node.callspec.params["open_store"]

    def fails(
        kind: type[Exception], words: str, *endpoints: str, grpcio: bool = False, **keys: Any
    ) -> None:
        section = EtcdSettings(endpoints=endpoints, **{"timeout": 20.0, **keys})
        # The table is for one endpoint.
        check = documented if len(endpoints) == 1 else contextlib.nullcontext

        def connect() -> None:
            if grpcio:
                with store_on_channel(api, endpoints[0], "ns", timeout=section.timeout):
                    return
            open_store(section, "ns", 60.0).close()

        with pytest.raises(kind, match=words) as caught, check():
            connect()
        # `unanswered` would mean that a write may have been applied.
        assert not getattr(caught.value, "unanswered", False)
        assert SECRET not in str(caught.value)

    return fails


@contextlib.contextmanager
def serving(handle: Callable[[socket.socket], object]) -> Iterator[str]:
    """Call ``handle`` with each connection to the yielded address, and then close it."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with contextlib.suppress(OSError):
                handle(self.request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()


def test_network_failures_may_pass(fails: Check, monkeypatch: pytest.MonkeyPatch) -> None:
    refused = f"127.0.0.1:{free_port()}"
    fails(BackendUnavailable, "refused.*etcd is running", refused)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        words = "timed out.*firewall"
        fails(BackendUnavailable, words, address, timeout=0.3)
        fails(BackendUnavailable, words, f"https://{address}", timeout=0.3)
    for handle in (lambda _: None, lambda connection: connection.recv(1)):
        with serving(handle) as address:
            words = "was closed.*behind the proxy"
            fails(BackendUnavailable, words, address)
            fails(BackendUnavailable, words, f"https://{address}")
    # With this flag the resolver rejects every name without asking a DNS server.
    numeric = partial(socket.getaddrinfo, flags=socket.AI_NUMERICHOST)
    monkeypatch.setattr(socket, "getaddrinfo", numeric)
    fails(BackendUnavailable, "resolved.*DNS", "etcd.test:2379")
    fails(ConfigError, "not a valid host name", "etcd..test:2379")


def test_server_of_another_protocol_is_a_wrong_setting(fails: Check, etcd_server: EtcdNode) -> None:
    https = f"https://{etcd_server.address}"
    fails(ConfigError, "does not use TLS: remove https", https)

    def answer_http(connection: socket.socket) -> None:
        connection.sendall(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        while connection.recv(4096):
            pass

    with serving(answer_http) as address:
        fails(ConfigError, "HTTP/1.1 400.*client port", address)
        fails(ConfigError, "does not use TLS", f"https://{address}")


@pytest.mark.parametrize("status", [502, 503, 504])
def test_http_error_of_a_proxy_without_a_server_is_an_outage(fails: Check, status: int) -> None:
    def answer_http(connection: socket.socket) -> None:
        connection.sendall(b"HTTP/1.0 %d No Server\r\n\r\n" % status)
        while connection.recv(4096):
            pass

    with serving(answer_http) as address:
        words = f"HTTP {status}.*behind the proxy"
        fails(BackendUnavailable, words, address)


def test_wrong_setting_may_pass_while_another_member_is_down(
    fails: Check, etcd_server: EtcdNode, certificates: Path
) -> None:
    """The members are tried in random order, which must not change the error."""
    endpoints = f"https://{etcd_server.address}", f"https://127.0.0.1:{free_port()}"
    ca_file = str(certificates / "ca.crt")
    for _ in range(8):
        fails(BackendUnavailable, "not use TLS", *endpoints, ca_file=ca_file)


def test_unusable_tls_files_are_wrong_settings(
    fails: Check, certificates: Path, tmp_path: Path
) -> None:
    address = f"https://127.0.0.1:{free_port()}"
    (text := tmp_path / "text").write_text("no PEM")
    cert, key = str(certificates / "client.crt"), str(certificates / "client.key")
    missing, other_key = str(tmp_path / "missing"), str(certificates / "server.key")
    for words, keys in (
        ("ca_file.*No such file", {"ca_file": missing}),
        ("ca_file.*cannot be read", {"ca_file": str(tmp_path)}),
        ("ca_file.*no PEM", {"ca_file": str(text)}),
        ("cert_file.*No such", {"cert_file": missing, "key_file": key}),
        ("key_file.*No such", {"cert_file": cert, "key_file": missing}),
        (
            "key_file.*MISMATCH",
            {"cert_file": cert, "key_file": other_key},
        ),
    ):
        fails(ConfigError, words, address, **keys)


def issue(ca: trustme.CA, stem: Path, name: str, **validity: datetime) -> dict[str, str]:
    """Write a certificate for ``name`` to ``stem``.crt and .key, and return the client settings."""
    issued = ca.issue_cert(name, common_name=stem.name, **validity)  # type: ignore[arg-type]
    issued.cert_chain_pems[0].write_to_path(cert := stem.with_suffix(".crt"))
    issued.private_key_pem.write_to_path(key := stem.with_suffix(".key"))
    return {"cert_file": str(cert), "key_file": str(key)}


EXPIRED = {"not_after": datetime(2001, 1, 1, tzinfo=UTC)}
FUTURE = {"not_before": datetime(2999, 1, 1, tzinfo=UTC)}


@pytest.mark.parametrize("spawner", ["spawn_etcd", "spawn_newer_etcd"])
def test_tls_failures_name_the_side_that_is_wrong(
    fails: Check, spawner: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca.crt")
    issue(ca, tmp_path / "server", "127.0.0.1")
    node = request.getfixturevalue(spawner)(
        *("--cert-file={dir}/server.crt", "--key-file={dir}/server.key"),
        *("--trusted-ca-file={dir}/ca.crt", "--client-cert-auth"),
        scheme="https",
        files=[tmp_path / name for name in ("server.crt", "server.key", "ca.crt")],
    )
    https, trust = f"https://{node.address}", {"ca_file": str(tmp_path / "ca.crt")}
    good = issue(ca, tmp_path / "good", "client.test")
    fails(ConfigError, "uses TLS: use https", node.address)
    fails(ConfigError, "issuer.*etcd.ca_file", https, **good)
    wrong_name = {"server_name": "other.test", **trust, **good}
    fails(ConfigError, "mismatch.*server_name", https, **wrong_name)
    for identity in (
        {},
        issue(trustme.CA(), tmp_path / "foreign", "client.test"),
        issue(ca, tmp_path / "old", "c.test", **EXPIRED),
    ):
        fails(ConfigError, "client certificate.*etcd.cert_file", https, **trust, **identity)


def test_tls_failures_of_a_proxy_are_classified(fails: Check, tmp_path: Path) -> None:
    ca = trustme.CA()
    ca.cert_pem.write_to_path(tmp_path / "ca.crt")
    for kind, words, validity in (
        (ConfigError, "expired.*renew", EXPIRED),
        (BackendUnavailable, "not yet valid.*clock", FUTURE),
        (BackendUnavailable, "closed.*behind the proxy", {}),
        (ConfigError, "HANDSHAKE_FAILURE.*cipher", None),
    ):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*issue(ca, tmp_path / "s", "127.0.0.1", **validity or {}).values())
        if validity is None:
            context.maximum_version = ssl.TLSVersion.TLSv1_2
            context.set_ciphers("ECDHE-RSA-AES128-GCM-SHA256")  # the certificate has no RSA key

        def shake_hands(connection: socket.socket, context: ssl.SSLContext = context) -> None:
            context.wrap_socket(connection, server_side=True).close()

        with serving(shake_hands) as address:
            fails(kind, words, f"https://{address}", ca_file=str(tmp_path / "ca.crt"))


both_transports = pytest.mark.parametrize("keys", [{}, {"grpcio": True}], ids=["own", "grpcio"])


@both_transports
def test_proxy_that_denies_the_client_is_a_wrong_setting(
    fails: Check, etcd_server: EtcdNode, keys: dict[str, Any]
) -> None:
    for start, lines, words in (
        (nginx, "deny all;", "HTTP 403: allow this client"),
        (nginx, "auth_basic etcd; auth_basic_user_file /dev/null;", "HTTP 401.*HTTP login"),
        (haproxy, "http-request deny", "HTTP 403: allow this client"),
    ):
        with start(etcd_server.address, lines) as front:
            fails(ConfigError, words, front.address, **keys)


@both_transports
def test_proxy_without_a_backend_or_a_route_is_an_outage(
    fails: Check, keys: dict[str, Any]
) -> None:
    for start, lines, words in (
        (nginx, "", "HTTP 502"),
        (haproxy, "retries 0", "HTTP 503"),
        (nginx, "return 404;", "HTTP 404"),  # as Traefik does without a route
        (nginx, "return 405;", "HTTP 405"),  # a default route to a web application
        (nginx, "default_type application/grpc; add_header grpc-status 12; return 200;", ""),
    ):
        with start(f"127.0.0.1:{free_port()}", lines) as front:
            fails(BackendUnavailable, f"{words}.*gRPC route", front.address, **keys)


def test_refusal_may_pass_while_the_backend_of_another_proxy_is_down(fails: Check) -> None:
    nowhere = f"127.0.0.1:{free_port()}"
    with nginx(nowhere, "deny all;") as denying, nginx(nowhere) as waiting:
        for _ in range(8):  # the order of the endpoints is random
            fails(BackendUnavailable, "HTTP (403|502)", denying.address, waiting.address)


def test_other_grpc_service_is_a_wrong_setting(fails: Check) -> None:
    with ThreadPoolExecutor(1) as pool:
        server = grpc.server(pool)
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        try:
            fails(ConfigError, "Method not found.*client port", f"127.0.0.1:{port}")
        finally:
            server.stop(None).wait()


def test_tls_refusals_of_a_proxy_are_wrong_settings(
    fails: Check, etcd_server: EtcdNode, certificates: Path, tmp_path: Path
) -> None:
    ca, pem = certificates / "ca.crt", certificates / "server.pem"
    tls = f"ssl_certificate {pem}; ssl_certificate_key {pem};"
    verify = f"{tls} ssl_verify_client on; ssl_client_certificate {ca};"
    foreign = issue(trustme.CA(), tmp_path / "foreign", "client.test")
    certificate = "client certificate.*etcd.cert_file"
    for start, lines, listen, words, keys in (
        (nginx, tls, "ssl", "not offer HTTP/2.*turn on HTTP/2", {}),
        (nginx, verify, "ssl http2", f"HTTP 400.*{certificate}", {}),
        (nginx, verify, "ssl http2", f"HTTP 400.*{certificate}", foreign),
        (haproxy, "", f"ssl crt {pem} alpn h2 ca-file {ca} verify required", certificate, {}),
    ):
        with start(etcd_server.address, lines, listen) as front:
            fails(ConfigError, words, f"https://{front.address}", ca_file=str(ca), **keys)


def test_tls_proxy_without_a_route_for_the_name_is_an_outage(
    fails: Check, etcd_server: EtcdNode, tmp_path: Path
) -> None:
    issued = trustme.CA().issue_cert("default.test", common_name="TRAEFIK DEFAULT CERT")
    issued.private_key_and_cert_chain_pem.write_to_path(pem := tmp_path / "default.pem")
    for lines, words in (
        (f"ssl_certificate {pem}; ssl_certificate_key {pem};", "default certificate.*route"),
        ("ssl_reject_handshake on;", "not know this name.*route"),
    ):
        with nginx(etcd_server.address, lines, "ssl http2") as front:
            fails(
                BackendUnavailable,
                words,
                f"https://{front.address}",
                server_name="etcd.test",
            )


def test_refused_login_and_missing_rights_are_wrong_settings(
    fails: Check, spawn_etcd: Spawn
) -> None:
    node = spawn_etcd("--bcrypt-cost=4")
    for command in (
        *("user add root:root", "role add root", "user grant-role root root"),
        *(f"user add plain:{SECRET}", "auth enable"),
    ):
        node.cli(*command.split())
    for words, keys in (
        ("etcd.user", {}),
        ("etcd.password", {"user": "plain", "password": f"{SECRET}x"}),
        ("etcd.user", {"user": "nobody", "password": SECRET}),
        ("readwrite on the prefix distjob/ns/", {"user": "plain", "password": SECRET}),
    ):
        fails(ConfigError, words, node.address, **keys)
