"""Checks of the production setup that are specific to ZooKeeper."""

import socket
import ssl
from contextlib import contextmanager, suppress
from functools import partial

import pytest
from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.security import OPEN_ACL_UNSAFE

from distjob.backend._net.tls_setup import wrap_socket
from support.wait import until

CLIENT_PORT, QUORUM_PORT, ELECTION_PORT = 2281, 2888, 3888
NAMESPACE = "/distjob/prod"


@contextmanager
def tls_connection(site, server, port, user):
    """Connect with the certificate of ``user``, or with none."""
    context = ssl.create_default_context(cafile=site.secrets / "ca.pem")
    if port != CLIENT_PORT:  # a peer sends nothing, and TLS 1.3 refuses only after the handshake
        context.maximum_version = ssl.TLSVersion.TLSv1_2
    if user:
        context.load_cert_chain(site.secrets / f"{user}.pem", site.secrets / f"{user}.key")
    with (
        socket.create_connection((site.addresses[server], port), timeout=60) as plain,
        wrap_socket(context, plain, server_hostname=site.addresses[server]) as connection,
    ):
        yield connection


@contextmanager
def client_of(site, user, password=None):
    """Yield a kazoo client with the certificate of ``user``, and a password of distjob."""
    client = KazooClient(
        [f"{address}:{CLIENT_PORT}" for address in site.addresses],
        timeout=60,
        use_ssl=True,
        ca=str(site.secrets / "ca.pem"),
        certfile=str(site.secrets / f"{user}.pem"),
        keyfile=str(site.secrets / f"{user}.key"),
    )
    client.start(120)
    try:
        if password:
            client.add_auth("digest", f"distjob:{password}")
        yield client
    finally:
        client.stop()
        client.close()


def password_of(site):
    return (site.controller / "secrets/distjob.password").read_text().strip()


def status(site, server, user):
    """Return the response to ``srvr``, which is empty if the server is down or refuses."""
    with suppress(OSError), tls_connection(site, server, CLIENT_PORT, user) as connection:
        connection.sendall(b"srvr")
        return b"".join(iter(partial(connection.recv, 4096), b""))
    return b""


def leader(site):
    def leads(server):
        return b"Mode: leader" in status(site, server, "root")

    found = []
    until(lambda: found.extend(filter(leads, range(3))) or found, 120)
    return found[0]


def listening(site, server):
    """Return the addresses and ports on which the server's process listens."""
    script = "ls -l /proc/1/fd; cat /proc/1/net/tcp*"
    text = site.on_server(
        server, f"docker compose exec -T -u 1000:1000 zookeeper sh -ec '{script}'"
    ).stdout
    rows = [line.split() for line in text.splitlines()]
    found = [row[1] for row in rows if row[3:4] == ["0A"] and f"socket:[{row[9]}]" in text]
    return {
        (socket.inet_ntoa(bytes.fromhex(one[-13:-5])[::-1]), int(one[-4:], 16)) for one in found
    }


def assert_cannot_change(client, path):
    for change in (
        partial(client.set, path, b"x"),
        partial(client.create, f"{path.rstrip('/')}/other"),
        partial(client.set_acls, path, OPEN_ACL_UNSAFE),
    ):
        with pytest.raises(NoAuthError):
            change()


def assert_refuses_strangers(site):
    server, ports = leader(site), (CLIENT_PORT, QUORUM_PORT, ELECTION_PORT)
    assert listening(site, server) == {(site.addresses[server], port) for port in ports}
    assert not status(site, server, None)
    for port in (QUORUM_PORT, ELECTION_PORT):
        with tls_connection(site, server, port, "server"):
            pass
        for user in (None, "distjob"):
            with (
                pytest.raises((ssl.SSLError, ConnectionError)),
                tls_connection(site, server, port, user),
            ):
                pass

    with client_of(site, "distjob", password_of(site)) as user, client_of(site, "server") as other:
        for path in ("/", "/distjob", "/zookeeper", "/zookeeper/quota", "/zookeeper/config"):
            assert_cannot_change(user, path)
        with pytest.raises(NoAuthError):
            user.get_children("/distjob")
        for path in (NAMESPACE, *(f"{NAMESPACE}/{name}" for name in user.get_children(NAMESPACE))):
            assert_cannot_change(other, path)
            with pytest.raises(NoAuthError):
                other.get(path)
