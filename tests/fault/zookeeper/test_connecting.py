"""Connecting to ZooKeeper: authentication, ACLs, TLS, and misconfigured servers.

The fixture `open_zookeeper` opens a store, and `admin` is a plain kazoo client.
"""

from __future__ import annotations

import socket
import struct
import threading
from collections.abc import Callable
from pathlib import Path
from socketserver import BaseRequestHandler, TCPServer
from typing import TYPE_CHECKING, Any

import pytest
from kazoo.security import make_acl

from distjob._util import clock
from distjob.errors import BackendUnavailable, ConfigError, DistjobError
from distjob.store import ABSENT, Committed
from distjob.testing.contract import committed, receive_woken, try_until
from distjob_zookeeper.layout import Layout
from support.backends.zookeeper import TTL, Open, nodes
from support.connect_errors import documented
from support.servers import SUPERUSER, ZookeeperNode, wait_for

if TYPE_CHECKING:
    from kazoo.client import KazooClient

    from distjob.backend.wrappers import Blocking

SECRET = "s3cret:with@all/of#it"
Spawn = Callable[..., ZookeeperNode]


def exercise(store: Blocking) -> None:
    """Check that the store works: open a session, commit, receive a wake-up, renew and clean up."""
    session = store.open_session(TTL, "me")
    version = committed(store, "vm", b"x", session, session)
    receive_woken(store, session, version)
    assert store.keep_alive(session)
    assert store.remaining([session])[session] > 0
    committed(store, "vm", None, session)
    store.close_session(session)


def assert_rejected(error_type: type[DistjobError], match: str, call: Callable[[], object]) -> None:
    """Assert that ``call`` raises within 5 seconds, and leaks neither the password nor a thread."""
    before, started = threading.active_count(), clock.monotonic()
    with pytest.raises(error_type, match=match) as caught:
        call()
    assert clock.monotonic() - started < 5
    assert SECRET not in f"{caught.value} {caught.value!r} {caught.value.__cause__!r}"
    wait_for(lambda: threading.active_count() <= before, "all threads ended", 2.0)


# -- authentication and ACLs ----------------------------------------------------------------------


def test_digest_authentication_rejects_other_users(
    hosts: str,
    open_zookeeper: Open,
    admin: KazooClient,
    fresh_namespace: str,
    caplog: pytest.LogCaptureFixture,
) -> None:
    hosts_with_chroot = f"{hosts}/{fresh_namespace}/of/ours"
    # Level 1 captures every log record, also those below DEBUG.
    with caplog.at_level(1):
        exercise(open_zookeeper(hosts_with_chroot, user="distjob", password=SECRET))
        exercise(open_zookeeper(hosts_with_chroot, user="distjob", password=SECRET))
    assert SECRET not in caplog.text
    assert_rejected(
        ConfigError,
        "user",
        lambda: open_zookeeper(hosts_with_chroot, user="distjob", password="other"),
    )
    assert_rejected(ConfigError, "user", lambda: open_zookeeper(hosts_with_chroot))
    layout = Layout(fresh_namespace, f"/{fresh_namespace}/of/ours")
    admin.add_auth("digest", ":".join(SUPERUSER))
    folders = (layout.vms, layout.sessions, layout.heartbeats, layout.wakes, layout.ranges)
    for path in (layout.root, layout.format, *folders):
        acls = admin.get_acls(path)[0]
        # 31 is the bit mask of all five permissions.
        assert [(acl.id.scheme, acl.perms) for acl in acls] == [("digest", 31)]
    # The five folders, and the format and identity nodes.
    assert nodes(admin, layout.root) == 7


def test_read_only_permission_is_rejected_at_connect(
    hosts: str, open_zookeeper: Open, admin: KazooClient, layout: Layout
) -> None:
    """Each parent node is checked at connect, not later while a job is held."""
    open_zookeeper(hosts)
    for path in (layout.vms, layout.sessions, layout.heartbeats, layout.wakes):
        admin.set_acls(path, [make_acl("world", "anyone", read=True, admin=True)])
        assert_rejected(ConfigError, "permission denied", lambda: open_zookeeper(hosts))
        admin.set_acls(path, [make_acl("world", "anyone", all=True)])
    open_zookeeper(hosts)


def test_sasl_accepts_only_the_right_password_and_survives_a_restart(
    spawn_zookeeper: Spawn, open_zookeeper: Open, tmp_path: Path
) -> None:
    password = "sasl-s3cret"
    jaas = tmp_path / "jaas.conf"
    jaas.write_text(
        "Server { org.apache.zookeeper.server.auth.DigestLoginModule required "
        f'user_distjob="{password}"; }};\n',
        encoding="utf-8",
    )
    node = spawn_zookeeper(
        {"authProvider.sasl": "org.apache.zookeeper.server.auth.SASLAuthenticationProvider"},
        files=[jaas],
        jvm="-Djava.security.auth.login.config={dir}/jaas.conf -Dzookeeper.fips-mode=false",
    )
    store = open_zookeeper(node.hosts, user="distjob", password=password, auth="sasl")
    exercise(store)
    wrong = {"user": "distjob", "password": SECRET, "auth": "sasl"}
    assert_rejected(ConfigError, "refused.*fips-mode", lambda: open_zookeeper(node.hosts, **wrong))
    assert_rejected(ConfigError, "user", lambda: open_zookeeper(node.hosts))
    node.kill()
    node.start()
    assert try_until(lambda: store.open_session(TTL, "again"))


def test_connection_closed_during_the_login_mentions_the_password(open_zookeeper: Open) -> None:
    """ZooKeeper 3.5 closes the connection instead of rejecting a wrong SASL password."""

    class CloseAfterHandshake(BaseRequestHandler):
        def handle(self) -> None:
            self.request.recv(4096)
            reply = struct.pack("!iiqi16sb", 0, 30_000, 1, 16, b"", 0)
            self.request.sendall(struct.pack("!i", len(reply)) + reply)
            self.request.recv(4096)

    with TCPServer(("127.0.0.1", 0), CloseAfterHandshake) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        hosts = f"127.0.0.1:{server.server_address[1]}"
        try:
            with pytest.raises(BackendUnavailable, match="also does this after a wrong SASL"):
                open_zookeeper(hosts, user="distjob", password=SECRET, auth="sasl", timeout=2.0)
        finally:
            server.shutdown()


# -- TLS -----------------------------------------------------------------------------------------


@pytest.mark.third_tier
def test_tls_verifies_the_server_and_works_with_settings_or_a_client(
    spawn_zookeeper: Spawn, open_zookeeper: Open, certificates: Path
) -> None:
    node = spawn_zookeeper(
        {
            "ssl.keyStore.location": "{dir}/server.pem",
            "ssl.trustStore.location": "{dir}/ca.crt",
            # ZooKeeper infers this type only for files that end in .pem
            "ssl.trustStore.type": "PEM",
        },
        files=[certificates / "server.pem", certificates / "ca.crt"],
        tls=True,
    )
    hosts = f"127.0.0.1:{node.tls_port}"
    files: dict[str, Any] = {
        "tls": True,
        "ca_file": str(certificates / "ca.crt"),
        "cert_file": str(certificates / "client.crt"),
        "key_file": str(certificates / "client.key"),
    }
    store = open_zookeeper(hosts, **files)
    exercise(store)
    session = store.open_session(TTL, "me")
    for number in range(100):  # responses that share a TLS record must not stay in the buffer
        assert isinstance(store.commit(f"vm-{number}", ABSENT, b"x" * 100, session, ()), Committed)
    assert len(list(store.scan())) == 100
    assert_rejected(ConfigError, "ca_file", lambda: open_zookeeper(hosts, tls=True))
    hosts_by_name = (
        f"localhost:{node.tls_port}"  # the certificate is valid, but for another host name
    )
    assert_rejected(
        ConfigError, "Hostname mismatch", lambda: open_zookeeper(hosts_by_name, **files)
    )
    # The user's client can use kazoo's own TLS options instead.
    kazoo_options = {
        "use_ssl": True,
        "ca": files["ca_file"],
        "certfile": files["cert_file"],
        "keyfile": files["key_file"],
    }
    exercise(open_zookeeper(hosts, client=kazoo_options))


def test_missing_or_invalid_ca_file_is_rejected(open_zookeeper: Open, tmp_path: Path) -> None:
    hosts = "127.0.0.1:1"
    assert_rejected(
        ConfigError, "/ca.pem", lambda: open_zookeeper(hosts, tls=True, ca_file="/ca.pem")
    )
    (tmp_path / "ca.pem").write_text("no certificate", encoding="utf-8")
    wrong = str(tmp_path / "ca.pem")
    assert_rejected(ConfigError, "ca.pem", lambda: open_zookeeper(hosts, tls=True, ca_file=wrong))


# -- misconfigured and unresponsive servers -------------------------------------------------------


def test_unresponsive_server_is_skipped_at_connect(hosts: str, open_zookeeper: Open) -> None:
    """The server accepts but sends nothing. kazoo alone would wait half its session timeout."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        silent_address = f"127.0.0.1:{listener.getsockname()[1]}"
        started = clock.monotonic()
        store = open_zookeeper(
            f"{silent_address},{hosts}", client={"randomize_hosts": False}, timeout=1.0
        )
        exercise(store)
        assert clock.monotonic() - started < 8


def test_servers_that_are_not_one_ensemble_are_rejected(
    zookeeper_server: ZookeeperNode, spawn_zookeeper: Spawn, open_zookeeper: Open
) -> None:
    """kazoo picks any server, so two controllers could get the same job from different servers."""
    hosts = f"{zookeeper_server.address},{spawn_zookeeper().address}"
    assert_rejected(ConfigError, "not one ensemble.*join them", lambda: open_zookeeper(hosts))


def test_server_with_too_short_a_session_timeout_is_rejected(
    hosts: str, open_zookeeper: Open
) -> None:
    """The ZooKeeper session must outlive the distjob session; this server allows at most 60 s."""
    connect = documented()(lambda: open_zookeeper(hosts, ttl=42.0))
    assert_rejected(ConfigError, "60 s at most.*maxSessionTimeout", connect)
    exercise(open_zookeeper(hosts, ttl=41.0))


def test_long_minimum_session_timeout_does_not_delay_expiry(
    spawn_zookeeper: Spawn, open_zookeeper: Open
) -> None:
    """An expired session is ended by another client, not by ZooKeeper's timeout."""
    node = spawn_zookeeper({"minSessionTimeout": "30000"})
    store, other = open_zookeeper(node.hosts, 1.0), open_zookeeper(node.hosts, 1.0)
    session = store.open_session(1.0, "me")
    assert 0 < other.remaining([session])[session] <= 1.0
    started = clock.monotonic()
    wait_for(lambda: other.remaining([session])[session] == 0.0, "the session ended", 10.0)
    # `grace` is the extra time that the store may need to end an expired session.
    assert clock.monotonic() - started < 1.0 + other.guarantees.grace


def test_unknown_layout_is_refused_and_not_changed(
    hosts: str, open_zookeeper: Open, admin: KazooClient, layout: Layout
) -> None:
    """Clients with different layouts would not see each other's jobs."""
    for path in (layout.root, layout.vms, layout.sessions, f"{layout.root}/epoch"):
        admin.ensure_path(path)
    admin.create(layout.format, b"2")
    admin.create(layout.vm("vm"), b"=record")
    assert_rejected(
        ConfigError, "format 2, .*format 4.*run the same version", lambda: open_zookeeper(hosts)
    )
    assert admin.get(layout.vm("vm"))[0] == b"=record"
