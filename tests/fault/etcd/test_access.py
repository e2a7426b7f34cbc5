"""Authentication of the etcd store: users, expiring auth tokens, and mutual TLS.

`commit_waking` commits b"woken" to "vm" and wakes the session. `received` waits for an event, and
fails on a timeout.
"""

from __future__ import annotations

import contextlib
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path

import grpc
import pytest

from distjob.backend.wrappers import Blocking
from distjob.errors import BackendUnavailable, ConfigError
from distjob.store import Store, Woken
from distjob.testing.contract import try_until
from distjob.testing.sync_adapter import OnLoop
from distjob_etcd import EtcdSettings, backend
from distjob_etcd.client import cluster
from distjob_etcd.settings import _WithClient
from support.backends.etcd import (
    check_ranges_and_stages,
    commit_waking,
    connection_of,
    open_async_etcd,
    open_etcd,
    received,
)
from support.servers import EtcdNode
from support.servers.plan import skip_missing

TTL = 10.0
SECRET = "s3cret-p@ss"
USER = {"user": "distjob", "password": SECRET}
Spawn = Callable[..., EtcdNode]
Connected = Callable[..., AbstractContextManager[Store]]


@pytest.fixture(params=["spawn_etcd", "spawn_newer_etcd"])
def auth_server(request: pytest.FixtureRequest) -> EtcdNode:
    """Return a server that requires a password, with auth tokens that expire after a second."""
    spawn: Spawn = request.getfixturevalue(request.param)
    return enable_auth(spawn("--auth-token-ttl=1"))


def enable_auth(node: EtcdNode, prefix: str = "distjob/") -> EtcdNode:
    """Create the users root, distjob (with the documented role) and reader, and enable auth."""
    for args in (
        ("user", "add", "root:root"),
        ("user", "grant-role", "root", "root"),
        ("role", "add", "distjob"),
        ("role", "grant-permission", "distjob", "readwrite", prefix, "--prefix=true"),
        ("role", "add", "reader"),
        ("role", "grant-permission", "reader", "read", "distjob/", "--prefix=true"),
        ("user", "add", f"distjob:{SECRET}"),
        ("user", "grant-role", "distjob", "distjob"),
        ("user", "add", f"reader:{SECRET}"),
        ("user", "grant-role", "reader", "reader"),
    ):
        # Depending on its version, etcd may already have created the root role.
        with contextlib.suppress(RuntimeError):
            node.cli("role", "add", "root") if args[-1] == "root" else None
        node.cli(*args)
    node.cli("auth", "enable")
    return node


def as_root(node: EtcdNode, *args: str) -> str:
    return node.cli("--user", "root:root", *args)


@pytest.fixture(params=["blocking", "asyncio"])
def connected(request: pytest.FixtureRequest) -> Connected:
    """Return a context manager that opens a blocking store, or an asyncio store on its own loop."""

    @contextlib.contextmanager
    def connected(node: EtcdNode, namespace: str = "ns", **settings: object) -> Iterator[Store]:
        prefix = "https://" if node.scheme == "https" else ""
        section = EtcdSettings(
            **{"endpoints": (f"{prefix}{node.address}",), "timeout": 5.0, **settings}  # type: ignore[arg-type]
        )
        store: Store
        if request.param == "asyncio":
            store = OnLoop(partial(open_async_etcd, section, namespace, TTL))
        else:
            store = open_etcd(section, namespace, TTL)
        with contextlib.closing(store):
            yield store

    return connected


def exercise(store: Store) -> None:
    """Run a session through the store's basic operations and check the results."""
    session = store.open_session(TTL, "me")
    assert store.keep_alive(session)
    version = commit_waking(store, session)
    assert list(store.receive(session, 5.0)) == [Woken("vm", version, b"woken")]
    assert [vm for vm, _ in store.scan()] == ["vm"]
    assert store.remaining([session])[session] > 0
    store.commit("vm", version, None, session, ())
    store.close_session(session)
    assert store.remaining([session]) == {session: 0.0}
    store.interrupt()


def assert_password_hidden(error: BaseException, settings: EtcdSettings | None = None) -> None:
    """Assert that the password is in neither the error, its causes, nor the settings' repr."""
    texts = [repr(settings)] if settings else []
    cause: BaseException | None = error
    while cause is not None:
        texts += [str(cause), repr(cause)]
        cause = cause.__cause__
    assert not [text for text in texts if SECRET in text]


# -- users and tokens ---------------------------------------------------------------------------


# Credentials that must be rejected, each with a part of the expected error message.
REFUSED = (
    ({"user": "distjob", "password": f"{SECRET}x"}, "etcd.password"),
    ({"user": "nobody", "password": SECRET}, "etcd.password"),
    ({}, "etcd.user"),
    ({"user": "reader", "password": SECRET}, "readwrite on the prefix distjob/ns/ "),
)


def test_documented_user_is_accepted_and_bad_credentials_are_rejected(
    auth_server: EtcdNode, connected: Connected
) -> None:
    with connected(auth_server, **USER) as store:
        exercise(store)
        if isinstance(store, Blocking):
            assert backend.examine is not None
            messages = {finding.what for finding in backend.examine(store)}
            assert "authentication is on" in messages
    for user, message in REFUSED:
        with pytest.raises(ConfigError, match=message) as caught, connected(auth_server, **user):
            pass
        assert_password_hidden(caught.value, EtcdSettings(**user))


@pytest.mark.third_tier
def test_role_with_only_its_namespace_can_use_ranges_and_stages(
    spawn_etcd: Spawn, connected: Connected
) -> None:
    node = spawn_etcd("--bcrypt-cost=4")
    node.cli("put", "distjob/ns/format", "3 1")
    enable_auth(node, prefix="distjob/ns/")
    with connected(node, **USER) as store:
        check_ranges_and_stages(store)


def test_password_without_tls_logs_a_warning_except_on_loopback(
    auth_server: EtcdNode,
    connected: Connected,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """For the second connection, the test makes loopback count as a remote address."""
    with connected(auth_server, **USER):
        assert "without TLS" not in caplog.text
    monkeypatch.setattr(cluster, "stays_here", lambda _: False)
    with connected(auth_server, **USER):
        assert "is reached without TLS: the password can be read" in caplog.text
    assert SECRET not in caplog.text


@pytest.mark.third_tier
def test_expired_auth_tokens_are_renewed(auth_server: EtcdNode, connected: Connected) -> None:
    """Tokens expire by time and on a restart. Both requests and the watch must renew them."""
    with connected(auth_server, **USER) as store:
        session = store.open_session(TTL, "me")
        before = connection_of(store).cluster._token
        assert before
        # Let the auth token expire.
        threading.Event().wait(2.5)
        version = commit_waking(store, session)
        assert connection_of(store).cluster._token != before
        assert list(store.receive(session, 5.0)) == [Woken("vm", version, b"woken")]
        threading.Event().wait(2.5)
        other_session = store.open_session(
            TTL, "you"
        )  # the watch stream's token has expired by now
        version = commit_waking(store, other_session)
        assert received(store, other_session, Woken("vm", version, b"woken"))
        auth_server.kill()
        auth_server.start()
        last = try_until(lambda: commit_waking(store, other_session))
        assert received(store, other_session, Woken("vm", last, b"woken"))


@pytest.mark.third_tier
def test_revoked_permission_fails_requests_until_it_is_granted_again(
    auth_server: EtcdNode, connected: Connected
) -> None:
    with connected(auth_server, **USER) as store:
        session = store.open_session(60.0, "me")
        as_root(auth_server, "role", "revoke-permission", "distjob", "distjob/", "--prefix=true")
        with pytest.raises(
            BackendUnavailable, match="readwrite on the prefix distjob/ns/ "
        ) as caught:
            store.read("vm")
        # `unanswered` would mean that the outcome of the request is unknown.
        assert not caught.value.unanswered
        as_root(
            auth_server,
            *("role", "grant-permission", "distjob", "readwrite", "distjob/", "--prefix=true"),
        )
        assert store.keep_alive(session)
        exercise(store)


def test_store_keeps_working_when_auth_is_enabled_after_connect(
    spawn_etcd: Spawn, connected: Connected
) -> None:
    node = spawn_etcd()
    with connected(node, **USER) as store:
        session = store.open_session(60.0, "me")  # a long TTL, because enabling auth is slow
        enable_auth(node)
        version = commit_waking(store, session)
        assert received(store, session, Woken("vm", version, b"woken"))
        exercise(store)


_SUPPLIED_CLIENT_SCRIPT = """
import sys
import pyetcd
from distjob.config import Settings, open_backend
from distjob_etcd.settings import _WithClient
host, _, port = sys.argv[1].rpartition(":")
client = pyetcd.client(host=host, port=int(port), user="distjob", password=sys.argv[2])
section = _WithClient(client=client)
store = open_backend(Settings(backend="etcd", namespace="ns", disposable=True, section=section))
session = store.open_session(10.0, "me")
reply = store.commit("vm", 0, b"x", session, (session,))
assert [event.version for event in store.receive(session, 5.0)] == [reply.version]
store.close()
assert client.metadata
"""


@pytest.mark.third_tier
def test_auth_token_of_a_supplied_client_is_used(auth_server: EtcdNode) -> None:
    if subprocess.run(
        [sys.executable, "-c", "import pyetcd"], capture_output=True, check=False
    ).returncode:
        skip_missing("there is no pyetcd (etcd-sdk-python)")
    command = [sys.executable, "-c", _SUPPLIED_CLIENT_SCRIPT, auth_server.address, SECRET]
    subprocess.run(command, timeout=30, check=True)


# -- TLS ----------------------------------------------------------------------------------------


@pytest.fixture
def tls_server(spawn_etcd: Spawn, certificates: Path) -> EtcdNode:
    """Return a server that requires a client certificate signed by its CA."""
    return spawn_etcd(
        "--cert-file={dir}/server.crt",
        "--key-file={dir}/server.key",
        "--trusted-ca-file={dir}/ca.crt",
        "--client-cert-auth",
        scheme="https",
        files=[certificates / name for name in ("server.crt", "server.key", "ca.crt")],
    )


def test_tls_verifies_ca_and_server_name_and_accepts_a_supplied_channel(
    tls_server: EtcdNode, certificates: Path, connected: Connected
) -> None:
    ca = {"ca_file": str(certificates / "ca.crt")}
    client_cert = {
        "cert_file": str(certificates / "client.crt"),
        "key_file": str(certificates / "client.key"),
    }
    with connected(tls_server, server_name="127.0.0.1", **ca, **client_cert) as store:
        exercise(store)
    with pytest.raises(ConfigError, match=r"etcd\.ca_file"), connected(tls_server, **client_cert):
        pass  # the certificate is not signed by one of the system's CAs
    with (
        pytest.raises(ConfigError, match=r"etcd\.server_name"),
        connected(tls_server, server_name="elsewhere.example", **ca, **client_cert),
    ):
        pass
    credentials = grpc.ssl_channel_credentials(
        *((certificates / name).read_bytes() for name in ("ca.crt", "client.key", "client.crt"))
    )
    with grpc.secure_channel(tls_server.address, credentials) as channel:
        store = open_etcd(_WithClient(client=channel), "ns", TTL)
        exercise(store)
        store.close()
