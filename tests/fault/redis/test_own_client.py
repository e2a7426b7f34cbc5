"""Stores with the arguments of the user's redis-py client, for example cloud credentials."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING

from redis.auth.token import SimpleToken
from redis.credentials import CredentialProvider

from distjob.store import ABSENT, Missed, Woken
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from support.backends.redis import (
    SECRET,
    TTL,
    Connect,
    StreamingProvider,
    assert_password_hidden,
    commit_and_wake,
    open_store,
    with_arguments,
)
from support.servers import RedisServer

if TYPE_CHECKING:
    import redis


class TokenProvider(CredentialProvider):
    """A provider that is queried for each connection, like a cloud's token service."""

    def __init__(self) -> None:
        self.error: Exception | None = None
        self.calls = 0

    def get_credentials(self) -> tuple[str, str]:
        self.calls += 1
        if self.error is not None:
            raise self.error
        return "distjob", SECRET


def test_credential_provider_is_used_and_its_error_is_reported(
    connect: Connect, acl_login: str, proxy: Proxy, admin: redis.Redis, api: str
) -> None:
    assert acl_login
    provider = TokenProvider()
    store = connect(
        f"redis://{proxy.address}/0", kind=with_arguments(api, credential_provider=provider)
    )
    session = store.open_session(TTL, "me")
    users = {client["user"] for client in admin.client_list() if client["name"] != "x"}
    assert "distjob" in users
    calls = provider.calls
    assert calls >= 2  # the command connection and the subscription
    provider.error = RuntimeError("token service: 503")
    proxy.cut()
    # `failed` asserts `BackendUnavailable` and returns the error.
    error = failed(lambda: store.read("vm"))
    assert "RuntimeError: token service: 503" in str(error)
    assert_password_hidden(error)
    failed(lambda: store.receive(session, 5.0))
    provider.error = None
    commit_and_wake(store, session)
    # `Missed` tells the client that wake-ups may have been lost.
    assert Missed() in store.receive(session, 5.0)
    assert provider.calls > calls


def test_health_checks_of_the_client_are_not_run(connect: Connect, proxy: Proxy, api: str) -> None:
    """After a failed check, redis-py would reconnect without checking the namespace's id."""
    kind = with_arguments(api, health_check_interval=1e-9)
    store = connect(f"redis://{proxy.address}/0", ttl=300.0, kind=kind)
    assert store.read("vm").version == ABSENT
    assert not [start for start in proxy.request_starts if b"PING" in start]


def test_new_token_is_sent_on_the_open_blocking_connections(
    redis_server: RedisServer, fresh_namespace: str, acl_login: str, admin: redis.Redis
) -> None:
    """test_tasks_cut_off.py has the test for the other API."""
    assert acl_login
    provider = StreamingProvider()
    kind = with_arguments("threads", credential_provider=provider)
    section = kind(url=redis_server.url, timeout=TTL)
    with closing(open_store("threads", section, fresh_namespace)) as store:
        assert "distjob" not in {client["user"] for client in admin.client_list()}
        # -1 means that the token never expires. Its claim `oid` is the user name.
        provider.send_token(SimpleToken(SECRET, -1, 0, {"oid": "distjob"}))
        assert store.read("vm").version == ABSENT
        assert "distjob" in {client["user"] for client in admin.client_list()}


def test_size_limit_of_the_pool_does_not_apply(connect: Connect, api: str) -> None:
    store = connect(kind=with_arguments(api, max_connections=1))
    commit_and_wake(store, store.open_session(TTL, "me"))


def test_decode_responses_does_not_affect_binary_values(connect: Connect, api: str) -> None:
    store = connect(kind=with_arguments(api, decode_responses=True))
    session = store.open_session(TTL, "me")
    version = commit_and_wake(store, session, b"\xff")
    assert list(store.receive(session, 5.0)) == [Woken("vm", version, b"\xff")]
    assert store.read("vm").value == b"\xff"
