"""Lost connections and replies, and the reported outcome of a write."""

from __future__ import annotations

import socket
from typing import Any
from unittest.mock import patch

import redis
import redis.asyncio
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.retry import Retry

from distjob.store import ABSENT, Committed, Store
from distjob.testing.contract.faults.base import failed
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import RedisSettings
from distjob_redis.faults import FaultKind, to_fault
from support.backends.own_client import section_with_client
from support.backends.redis import TTL, Connect


def test_commit_succeeds_after_an_idle_connection_was_cut(
    proxied_store: Store, proxy: Proxy
) -> None:
    session = proxied_store.open_session(TTL, "me")
    proxy.cut()
    assert isinstance(proxied_store.commit("vm", ABSENT, b"one", session, ()), Committed)


def test_command_is_not_resent_by_a_client_with_retries(
    connect: Connect, proxy: Proxy, api: str
) -> None:
    """A user's client may enable retries, but distjob bypasses the redis-py methods that retry."""
    module, retry = (redis.asyncio, AsyncRetry) if api == "asyncio" else (redis, Retry)
    client = module.Redis(retry=retry(NoBackoff(), 3))

    def with_client(**keys: Any) -> RedisSettings:
        return section_with_client("redis", RedisSettings(**keys), client, api=api)

    store = connect(f"redis://{proxy.address}/0", kind=with_client)
    session = store.open_session(TTL, "me")
    proxy.drop_next_reply(to=b"EVALSHA")
    # The call raises `BackendUnavailable` with an unknown outcome.
    assert failed(lambda: store.commit("vm", ABSENT, b"one", session, ())).unanswered
    assert store.read("vm").value == b"one"


def test_host_name_is_not_mistaken_for_an_error_reply() -> None:
    # The host name contains "OOM" and "MISCONF", which are also Redis error codes.
    lost = redis.ConnectionError("Error while reading from ROOM-MISCONF:6379")
    fault = to_fault(lost, "here", is_write=True)
    # `why` is the kind of fault, and `applied` says whether the write was applied.
    assert (fault.why, fault.applied) == (FaultKind.LOST, "unknown")


def test_commit_is_in_doubt_after_an_error_reply_from_a_proxy(
    proxied_store: Store, proxy: Proxy
) -> None:
    """A proxy that speaks the Redis protocol reports a lost server with an error reply."""
    session = proxied_store.open_session(TTL, "me")

    def answer_with_an_error(server: socket.socket) -> None:
        proxy._peers[server].sendall(b"-upstream failure\r\n")

    proxy.drop_next_reply(to=b"EVALSHA")
    with patch.object(proxy, "_cut", answer_with_an_error):
        error = failed(lambda: proxied_store.commit("vm", ABSENT, b"one", session, ()))
    proxy.cut()
    assert ("upstream failure" in str(error), error.unanswered) == (True, True)
    assert proxied_store.read("vm").value == b"one"
