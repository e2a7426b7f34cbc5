"""kazoo's waits for its socket, against a TLS server whose replies the test writes."""

import resource
import socket
import ssl
import struct
from contextlib import ExitStack

import pytest
import trustme

from distjob_zookeeper import ZookeeperSettings
from distjob_zookeeper.client.factory import client_factory
from support.wait import until

SESSION_TIMEOUT = 1000
"""Seconds. So kazoo sends no ping during a test."""
WAIT_TIMEOUT = 20.0


def framed(body):
    return struct.pack("!i", len(body)) + body


def read_request(server):
    """Read one request, and return its number."""
    (size,) = struct.unpack("!i", server.read(4))
    return int.from_bytes(server.read(size)[:4])


def success(number):
    """Return the reply to a ``delete``."""
    return framed(struct.pack("!iqi", number, 1, 0))


@pytest.fixture
def connected(tmp_path):
    """A kazoo client that has logged in, and the server's end of its connection."""
    ca, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    ca.issue_cert("127.0.0.1").configure_cert(context)
    ca.cert_pem.write_to_path(ca_file := str(tmp_path / "ca.pem"))
    with ExitStack() as closing:
        listener = closing.enter_context(socket.create_server(("127.0.0.1", 0)))
        hosts = f"127.0.0.1:{listener.getsockname()[1]}"
        settings = ZookeeperSettings(hosts=hosts, tls=True, ca_file=ca_file, timeout=WAIT_TIMEOUT)
        client = client_factory(settings, SESSION_TIMEOUT)[0]()
        client.start_async()
        closing.callback(client.close)
        closing.callback(client.stop)
        closing.callback(client.handler.abort)
        server = closing.enter_context(context.wrap_socket(listener.accept()[0], server_side=True))
        server.settimeout(WAIT_TIMEOUT)
        read_request(server)
        password = framed(bytes(16))
        server.sendall(framed(struct.pack("!iiq", 0, SESSION_TIMEOUT * 1000, 1) + password + b"\0"))
        until(lambda: client.handler.transport and client.handler.transport.logged_in)
        yield client, server


def test_second_reply_in_one_tls_record_is_read(connected):
    client, server = connected
    results = [client.delete_async(path) for path in ("/a", "/b")]
    server.sendall(b"".join(success(read_request(server)) for _ in results))
    assert [result.get(timeout=WAIT_TIMEOUT) for result in results] == [True, True]


def test_connection_works_while_no_file_can_be_opened(connected):
    client, server = connected
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    try:
        result = client.delete_async("/a")
        server.sendall(success(read_request(server)))
        is_deleted = result.get(timeout=WAIT_TIMEOUT)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert is_deleted
