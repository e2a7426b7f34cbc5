"""The error class and the advice for each way in which connecting to one server can fail.

`ConfigError` is for what an operator must change, and `BackendUnavailable` for a temporary fault.
test_connect.py has the failures of sentinels and clusters, and test_access.py each ACL permission.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import socketserver
import ssl
import threading
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import redis
import trustme

import distjob
import distjob.aio
from distjob.errors import BackendUnavailable, ConfigError, DistjobError
from distjob.testing.tcp_proxy import Proxy
from distjob_redis.client.diagnosis import diagnose
from distjob_redis.url import parse_url
from support.backends.redis import SECRET, assert_password_hidden, run_command
from support.backends.redis_tls import OwnServer
from support.connect_errors import documented
from support.servers import RedisServer, free_port, wait_for
from support.servers.redis_one import RedisSocket

Expect = Callable[..., None]
pytestmark = pytest.mark.third_tier


@pytest.fixture
def expect(api: str) -> Expect:
    """A function that connects with a ``redis`` section, and checks the error's class and text."""

    async def connect_async(settings: dict[str, Any]) -> None:
        async with distjob.aio.connect(settings):
            pass

    def expect(kind: type[DistjobError], advice: str, **section: Any) -> None:
        settings = {"redis": {"timeout": 10, **section}, "session": {"ttl": 30}, "disposable": True}
        with pytest.raises(kind, match=advice) as caught, documented():  # noqa: PT012
            if api == "asyncio":
                asyncio.run(connect_async(settings))
            else:
                distjob.connect(settings).close()
        assert_password_hidden(caught.value)

    return expect


@contextlib.contextmanager
def listener(reply: bytes, tls: ssl.SSLContext | None = None) -> Iterator[str]:
    """Yield the address of a server that reads once, sends ``reply`` and closes the connection."""

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with (
                contextlib.suppress(OSError),
                tls.wrap_socket(self.request, server_side=True) if tls else self.request as sock,
            ):
                sock.recv(65536)
                sock.sendall(reply)
                sock.shutdown(socket.SHUT_WR)
                while tls and sock.recv(65536):  # unread data would reset the connection
                    pass

    with socketserver.TCPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()
            thread.join()


@pytest.mark.parametrize("scheme", ["redis", "rediss"])
def test_closed_port_is_an_outage(expect: Expect, scheme: str) -> None:
    expect(BackendUnavailable, "server is running", url=f"{scheme}://127.0.0.1:{free_port()}")


def test_unknown_host_name_is_an_outage(expect: Expect, monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = socket.getaddrinfo

    def without_dns(host: str, port: int, *_args: Any, **_named: Any) -> Any:
        return resolve(host, port, flags=socket.AI_NUMERICHOST)

    monkeypatch.setattr(socket, "getaddrinfo", without_dns)
    expect(BackendUnavailable, "host name and the DNS server", url="redis://redis.invalid")


def test_invalid_host_name_is_a_configuration_error(expect: Expect) -> None:
    expect(ConfigError, "host name", url="redis://redis..invalid")


def test_missing_socket_is_an_outage(expect: Expect, redis_socket: RedisSocket) -> None:
    expect(BackendUnavailable, "server is running", url=f"{redis_socket.url}2")


def test_socket_without_permission_is_a_configuration_error(
    expect: Expect, redis_socket: RedisSocket
) -> None:
    # Import all modules first, because another user may be unable to read them.
    expect(BackendUnavailable, "server is running", url=f"{redis_socket.url}2")
    with contextlib.ExitStack() as undo:
        undo.callback(redis_socket.path.chmod, redis_socket.path.stat().st_mode)
        redis_socket.path.chmod(0)
        if os.geteuid() == 0:
            undo.callback(os.seteuid, 0)
            os.seteuid(65534)  # nobody, because root ignores file permissions
        expect(ConfigError, "unixsocketperm", url=redis_socket.url)


@pytest.mark.parametrize("scheme", ["redis", "rediss"])
def test_proxy_without_a_server_is_an_outage(expect: Expect, scheme: str) -> None:
    with Proxy(("127.0.0.1", free_port())) as proxy:
        expect(BackendUnavailable, "any proxy", url=f"{scheme}://{proxy.address}")


def test_cut_handshake_is_an_outage(expect: Expect) -> None:
    with listener(b"") as address:
        expect(BackendUnavailable, "any proxy", url=f"rediss://{address}")


def test_frozen_tls_server_is_an_outage(expect: Expect, own: OwnServer) -> None:
    section = own.start_with_tls()
    own.server.pause()
    expect(BackendUnavailable, "any firewall", **section, timeout=0.2)


@pytest.mark.parametrize(
    ("scheme", "advice"), [("redis", "does not speak the Redis"), ("rediss", "does not use TLS")]
)
def test_other_protocol_is_a_configuration_error(expect: Expect, scheme: str, advice: str) -> None:
    with listener(b"HTTP/1.1 400 Bad Request\r\n\r\n") as address:
        expect(ConfigError, advice, url=f"{scheme}://{address}")


def test_http_503_from_a_proxy_is_an_outage(expect: Expect, tmp_path: Path) -> None:
    reply, advice = b"HTTP/1.1 503 Service Unavailable\r\n\r\n", "HTTP 503.*behind the proxy"
    with listener(reply) as address:
        expect(BackendUnavailable, advice, url=f"redis://{address}")
    ca, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("127.0.0.1").configure_cert(context)
    ca.cert_pem.write_to_path(ca_file := str(tmp_path / "ca.crt"))
    with listener(reply, context) as address:
        expect(BackendUnavailable, advice, url=f"rediss://{address}", ca_file=ca_file)


@pytest.mark.parametrize("scheme", ["redis", "rediss"])
def test_http_503_is_found_if_the_client_has_seen_only_the_close(scheme):
    """The proxy's close can make a write fail before the client has read the reply."""
    ca, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("127.0.0.1").configure_cert(context)
    reply = b"HTTP/1.1 503 Service Unavailable\r\n\r\n"
    with listener(reply, context if scheme == "rediss" else None) as address:
        url = parse_url(f"{scheme}://{address}")
        closed = redis.ConnectionError("Connection closed by the server before write")
        assert "a proxy answers HTTP 503" in str(diagnose(closed, (url.host, url.port), url, 10))


def test_protected_mode_is_a_configuration_error(expect: Expect) -> None:
    """The reply is faked, because a real server sends it only to clients on other hosts."""
    reply = b"-DENIED Redis is running in protected mode because protected mode is enabled.\r\n"
    with listener(reply) as address:
        expect(ConfigError, "set a password on the server", url=f"redis://{address}")


def test_tls_to_a_plain_port_is_a_configuration_error(
    expect: Expect, redis_server: RedisServer
) -> None:
    expect(ConfigError, "does not use TLS", url=f"rediss://{redis_server.address}", timeout=2)


@pytest.mark.parametrize("protocol", ["TLSv1.2", "TLSv1.3"])
def test_plain_text_to_a_tls_port_is_a_configuration_error(
    expect: Expect, own: OwnServer, protocol: str
) -> None:
    url = own.start_with_tls()["url"]
    own.configure("tls-protocols", protocol)
    expect(ConfigError, "uses TLS.*rediss://", url=url.replace("rediss", "redis"))


@pytest.mark.parametrize("key", ["ca_file", "cert_file", "key_file"])
@pytest.mark.parametrize("content", [None, "text"], ids=["missing", "invalid"])
def test_unusable_tls_file_is_named_even_if_the_server_is_down(
    expect: Expect, certificates: Path, tmp_path: Path, key: str, content: str | None
) -> None:
    files = {"ca_file": "ca.crt", "cert_file": "client.crt", "key_file": "client.key"}
    section = {name: str(certificates / file) for name, file in files.items()}
    section[key] = str(tmp_path / "file.pem")
    if content:
        Path(section[key]).write_text(content, encoding="utf-8")
    expect(ConfigError, rf"redis\.{key}", url=f"rediss://127.0.0.1:{free_port()}", **section)


def test_untrusted_server_is_a_configuration_error(expect: Expect, own: OwnServer) -> None:
    expect(ConfigError, r"not trusted.*: set redis\.ca_file", url=own.start_with_tls()["url"])


def test_certificate_for_another_name_is_a_configuration_error(
    expect: Expect, own: OwnServer
) -> None:
    expect(ConfigError, "name from the certificate", **own.start_with_tls("other.example"))


def test_expired_certificate_is_a_configuration_error(expect: Expect, own: OwnServer) -> None:
    section = own.start_with_tls(not_after=datetime(2001, 1, 1, tzinfo=UTC))
    expect(ConfigError, "renew the certificate", **section)


def test_certificate_that_is_not_yet_valid_is_an_outage(expect: Expect, own: OwnServer) -> None:
    section = own.start_with_tls(not_before=datetime(2999, 1, 1, tzinfo=UTC))
    expect(BackendUnavailable, "correct this host's clock", **section)


@pytest.mark.parametrize("protocol", ["TLSv1.2", "TLSv1.3"])
@pytest.mark.parametrize("certificate", ["none", "untrusted"])
def test_rejected_client_certificate_is_a_configuration_error(
    expect: Expect, own: OwnServer, protocol: str, certificate: str
) -> None:
    section = own.start_with_tls() | {"cert_file": "", "key_file": ""}
    own.configure("tls-protocols", protocol)
    if certificate == "untrusted":
        section["cert_file"] = str(own.folder / "other.pem")
        other = trustme.CA().issue_cert("client.example")
        other.private_key_and_cert_chain_pem.write_to_path(section["cert_file"])
    expect(ConfigError, r"(client certificate|handshake failed).*redis\.cert_file", **section)


@pytest.mark.parametrize(
    ("required", "given"),
    [("right", ""), ("right", SECRET), ("", SECRET)],
    ids=["missing", "wrong", "unexpected"],
)
def test_password_mismatch_is_a_configuration_error(
    expect: Expect, own: OwnServer, required: str, given: str
) -> None:
    url = own.start()
    if required:
        own.configure("requirepass", required)
    expect(ConfigError, r"authentication failed.*redis\.password", url=url, password=given)


@pytest.mark.parametrize("rule", ["-evalsha", "resetkeys", "resetchannels"])
def test_missing_permission_is_a_configuration_error(
    expect: Expect, own: OwnServer, rule: str
) -> None:
    url = own.start()
    run_command(own.server, "ACL", "SETUSER", "default", rule)
    expect(ConfigError, r"lacks a permission.*users\.acl", url=url)


@pytest.mark.parametrize("command", ["INFO", "EVAL", "TIME", "SUBSCRIBE", "AUTH"])
def test_renamed_command_is_a_configuration_error(
    expect: Expect, own: OwnServer, command: str
) -> None:
    url = own.start("--rename-command", command, "renamed")
    password = SECRET if command == "AUTH" else ""
    expect(ConfigError, f"(?i){command}.*rename-command", url=url, password=password)


def test_replica_is_a_configuration_error(expect: Expect, own: OwnServer) -> None:
    url = own.start("--replicaof", "127.0.0.1", str(free_port()))
    expect(ConfigError, "point redis.url at the primary", url=url)


def test_cluster_node_with_a_database_is_a_configuration_error(
    expect: Expect, own: OwnServer
) -> None:
    url = own.start("--cluster-enabled", "yes")
    expect(ConfigError, r"redis\.cluster\.hosts", url=url.removesuffix("0") + "1")


def test_server_at_its_client_limit_is_an_outage(expect: Expect, own: OwnServer) -> None:
    url = own.start()
    with redis.Redis.from_url(url, protocol=2) as admin:
        admin.config_set("maxclients", 1)
        expect(BackendUnavailable, "clients reached: raise the server's maxclients", url=url)


def test_server_that_is_loading_is_an_outage(expect: Expect, own: OwnServer) -> None:
    # It loads ten keys per second, and serves clients after each of them.
    slow = ("--key-load-delay", "100000", "--loading-process-events-interval-bytes", "1024")
    url = own.start(*slow)
    with redis.Redis.from_url(url, protocol=2) as admin:
        admin.mset({str(number): os.urandom(2048) for number in range(2000)})
        admin.save()
    own.server.kill()
    own.server.machine.start()
    wait_for(lambda: own.server.ask("PING").startswith("-LOADING"), "the server to load")
    expect(BackendUnavailable, "loading its data", url=url)


def test_server_that_is_busy_with_a_script_is_an_outage(expect: Expect, own: OwnServer) -> None:
    url = own.start("--lua-time-limit", "1")
    with own.server.connect() as other:
        other.sendall(b'EVAL "while true do end" 0\r\n')
        wait_for(lambda: own.server.ask("PING").startswith("-BUSY"), "the script to run")
        expect(BackendUnavailable, "SCRIPT KILL", url=url)
