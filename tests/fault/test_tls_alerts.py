"""All backends agree on which TLS alerts a retry cannot fix, and close a reset connection."""

from __future__ import annotations

import select
import socket
import ssl
import struct
from socketserver import BaseRequestHandler, ThreadingTCPServer
from threading import Thread

import pytest

from distjob import BackendUnavailable, ConfigError, DistjobError, connect
from distjob.testing.contract.faults.servers import fake_server

pytestmark = pytest.mark.third_tier


def settings_for(backend: str, address: str, *, tls: bool) -> dict[str, object]:
    suffix = "s" if tls else ""
    section = {
        "redis": {"url": f"redis{suffix}://{address}"},
        "etcd": {"endpoints": [f"http{suffix}://{address}"]},
        "zookeeper": {"hosts": address, "tls": tls},
    }[backend]
    return {backend: {**section, "timeout": 5.0}, "disposable": True}


@pytest.mark.parametrize("backend", ["redis", "etcd", "zookeeper"])
@pytest.mark.parametrize(
    ("alert", "kind", "text"),
    [
        (10, BackendUnavailable, "UNEXPECTED_MESSAGE.*check the log"),
        (70, ConfigError, "PROTOCOL_VERSION.*TLS versions"),
        (112, BackendUnavailable, "UNRECOGNIZED_NAME.*has a route"),
    ],
)
def test_alert_is_permanent_only_if_it_names_a_wrong_setting(
    backend: str, alert: int, kind: type[DistjobError], text: str
) -> None:
    reply = b"\x15\x03\x03\x00\x02\x02" + bytes([alert])
    with fake_server(reply) as address, pytest.raises(kind, match=text):
        connect(settings_for(backend, address, tls=True))


class Resetting(BaseRequestHandler):
    """Resets a connection at its first byte."""

    def handle(self) -> None:
        self.request.recv(1)
        self.request.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.request.close()


@pytest.mark.parametrize("backend", ["redis", "etcd", "zookeeper"])
@pytest.mark.parametrize("tls", [True, False], ids=["tls", "probe for tls"])
def test_connection_that_is_reset_before_the_handshake_is_closed(
    backend: str, tls: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Docker's proxy resets connections while the server in a container starts."""
    wrap_socket, created = ssl.SSLContext.wrap_socket, []

    class RecordedSocket(ssl.SSLSocket):
        def __new__(cls, **options):
            created.append(secure := super().__new__(cls, **options))
            return secure

    def wrap_after_reset(context, sock, **options):
        sock.send(b"x")
        assert select.select([sock], [], [], 60.0)[0]
        return wrap_socket(context, sock, **options)

    monkeypatch.setattr(ssl.SSLContext, "sslsocket_class", RecordedSocket)
    monkeypatch.setattr(ssl.SSLContext, "wrap_socket", wrap_after_reset)
    with ThreadingTCPServer(("127.0.0.1", 0), Resetting) as server:
        Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            with pytest.raises(BackendUnavailable):
                connect(settings_for(backend, f"127.0.0.1:{server.server_address[1]}", tls=tls))
        finally:
            server.shutdown()
    assert {secure.fileno() for secure in created} == {-1}
