"""Passwords, ACL permissions and TLS.

The fixture `acl_login` creates the documented ACL user and gives "user:password@" for a URL.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from distjob import Client, Job
from distjob.errors import ConfigError, DistjobError, LeaseLost
from distjob.store import Store, Versioned, Woken
from distjob.testing.tcp_proxy import Proxy
from support.backends.redis import TTL, Connect, assert_password_hidden, commit_and_wake
from support.servers import RedisServer

if TYPE_CHECKING:
    import redis


def test_documented_acl_user_can_run_every_operation(
    connect: Connect, redis_server: RedisServer, acl_login: str
) -> None:
    run_all_operations(connect(f"redis://{acl_login}127.0.0.1:{redis_server.port}/0"))


@pytest.mark.parametrize("password", ["k3J/x9+Qz=", "top#secret?", "ab%41cd", "pä ss@:"])
@pytest.mark.parametrize(("in_url", "user"), [("distjob@", ""), ("", "distjob")])
@pytest.mark.usefixtures("acl_login")
def test_password_beside_the_url_is_used_as_written(
    connect: Connect,
    redis_server: RedisServer,
    admin: redis.Redis,
    password: str,
    in_url: str,
    user: str,
) -> None:
    acl: Callable[..., object] = admin.execute_command
    acl("ACL", "SETUSER", "distjob", "resetpass", f">{password}")
    connect(f"redis://{in_url}{redis_server.address}/0", user=user, password=password)
    assert "distjob" in {client["user"] for client in admin.client_list()}


def test_tuning_options_in_the_url_have_no_effect(
    connect: Connect, redis_server: RedisServer
) -> None:
    options = "max_connections=1&decode_responses=true&socket_timeout=0.000001&protocol=3"
    run_all_operations(connect(f"{redis_server.url}?{options}"))


# The commands whose permission the store tests at connect.
COMMANDS = (
    "info",
    "get",
    "set",
    "del",
    "pexpire",
    "pttl",
    "time",
    "scan",
    "evalsha",
    "eval",
    "publish",
    "subscribe",
    "ping",
    "zadd",
    "zrange",
    "zrem",
)


@pytest.mark.parametrize("missing", COMMANDS)
def test_a_missing_permission_is_found_at_connect(
    connect: Connect, redis_server: RedisServer, admin: redis.Redis, acl_login: str, missing: str
) -> None:
    if missing.startswith("z"):
        connect()  # the namespace exists, so the test of all commands must find the missing one
    acl: Callable[..., object] = admin.execute_command
    acl("ACL", "SETUSER", "distjob", f"-{missing}")
    with pytest.raises(ConfigError, match=r"users\.acl") as caught:
        connect(f"redis://{acl_login}{redis_server.address}/0")
    assert re.search(rf"\b{missing}\b", str(caught.value), re.IGNORECASE), caught.value
    assert_password_hidden(caught.value)


def test_lease_loss_names_the_revoked_permission(
    connect: Connect, redis_server: RedisServer, admin: redis.Redis, acl_login: str
) -> None:
    ttl = 2.0
    store = connect(f"redis://{acl_login}{redis_server.address}/0", ttl=ttl, timeout=0.5)
    with Client(store, ttl=ttl) as jobs:
        lease, lost = jobs.begin("vm", Job.MODIFY), threading.Event()
        lease.on_lost(lost.set)
        acl: Callable[..., object] = admin.execute_command
        acl("ACL", "SETUSER", "distjob", "-pexpire")
        assert lost.wait(10 * ttl)
        with pytest.raises(LeaseLost, match=r"(?i)not be renewed in time.*pexpire"):
            lease.check()
        acl("ACL", "SETUSER", "distjob", "+pexpire")


@pytest.mark.parametrize("missing", ["resetchannels", "resetkeys"])
def test_missing_key_or_channel_permission_is_found_at_connect(
    connect: Connect, redis_server: RedisServer, admin: redis.Redis, acl_login: str, missing: str
) -> None:
    acl: Callable[..., object] = admin.execute_command
    acl("ACL", "SETUSER", "distjob", missing)
    with pytest.raises(ConfigError, match=r"users\.acl"):
        connect(f"redis://{acl_login}{redis_server.address}/0")


def test_acl_file_grants_only_the_commands_in_use(acl_login: str, admin: redis.Redis) -> None:
    """SELECT and HELLO are not tested at connect: redis-py sends them when it logs in.

    WAIT, APPEND and SETRANGE are optional: they only save time.
    """
    acl_user: Any = admin.execute_command("ACL", "GETUSER", "distjob")
    # The reply is a flat list of alternating names and values.
    commands = dict(zip(*[iter(acl_user)] * 2, strict=True))[b"commands"].decode().split()
    granted = {word[1:] for word in commands if word.startswith("+")}
    assert granted == {*COMMANDS, "select", "hello", "wait", "append", "setrange"}


def test_command_test_at_connect_leaves_no_keys(
    connect: Connect, admin: redis.Redis, fresh_namespace: str
) -> None:
    connect()
    prefix = f"distjob:{{{fresh_namespace}}}:"
    left = {key.decode() for key in admin.scan_iter(f"{prefix}*", count=1000)}
    assert left == {prefix + key for key in ("epoch", "format", "identity", "version")}


def test_connecting_takes_few_round_trips(connect: Connect, proxy: Proxy) -> None:
    """All commands that are tested at connect share one round trip."""
    connect()  # The first client of a server also has to load the scripts.
    connect(f"redis://{proxy.address}/0")
    # redis-py pipelines its two CLIENT SETINFO commands, which the proxy reads in one piece or two.
    assert len([start for start in proxy.request_starts if b"SETINFO" not in start]) <= 7


def test_mutual_tls_works_and_verifies_the_server(
    connect: Connect,
    redis_server: RedisServer,
    configure_server: Callable[..., None],
    acl_login: str,
    certificates: Path,
) -> None:
    if not redis_server.tls:
        pytest.skip(f"redis of {redis_server.kind} was built without TLS")
    configure_server(
        tls_cert_file=redis_server.copy_in(certificates / "server.crt"),
        tls_key_file=redis_server.copy_in(certificates / "server.key"),
        tls_ca_cert_file=redis_server.copy_in(certificates / "ca.crt"),
        tls_port=redis_server.inner_tls_port,
    )
    url = f"rediss://{acl_login}127.0.0.1:{redis_server.tls_port}/0"
    files = {
        "ca_file": str(certificates / "ca.crt"),
        "cert_file": str(certificates / "client.crt"),
        "key_file": str(certificates / "client.key"),
    }
    run_all_operations(connect(url, **files))
    in_url = "ssl_ca_certs={ca_file}&ssl_certfile={cert_file}&ssl_keyfile={key_file}".format(
        **files
    )
    # 772 is the value of `ssl.TLSVersion.TLSv1_3`.
    connect(f"{url}?{in_url}&ssl_cert_reqs=CERT_REQUIRED&ssl_min_version=772")
    with pytest.raises(ConfigError, match="'ssl_min_version' has an invalid value"):
        connect(f"{url}?{in_url}&ssl_min_version=1.3")
    with pytest.raises(ConfigError, match=r"redis\.ca_file") as caught:
        connect(url)  # the system's CAs did not sign the server's certificate
    assert_password_hidden(caught.value)
    by_name = f"rediss://{acl_login}localhost:{redis_server.tls_port}/0"
    with pytest.raises(DistjobError, match=r"(?i)hostname|certificate"):
        connect(by_name, **files)  # signed, but for another name


def run_all_operations(store: Store) -> None:
    """Run every store operation once."""
    session = store.open_session(TTL, "me")
    assert store.keep_alive(session)
    version = commit_and_wake(store, session)
    assert list(store.receive(session, 5.0)) == [Woken("vm", version, b"woken")]
    assert [vm for vm, _ in store.scan()] == ["vm"]
    appended = store.append("vm", b"line", session)
    assert isinstance(appended, Versioned)
    # An appended line starts with the version that it was appended to.
    assert appended.value == b"woken\n%d line" % version
    store.commit("vm", appended.version, None, session, ())
    store.close_session(session)
    assert store.remaining([session]) == {session: 0.0}
    store.interrupt()
