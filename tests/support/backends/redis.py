"""Helpers that open Redis stores and inspect their internals and servers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from hashlib import sha256
from typing import Any, cast

import redis
import redis.asyncio
from redis.credentials import StreamingCredentialProvider

from distjob.backend.wrappers import Blocking
from distjob.config import opening
from distjob.store import AsyncStore, Committed, Store
from distjob.testing.sync_adapter import OnLoop
from distjob_redis import RedisSettings
from distjob_redis.layout import Layout
from distjob_redis.store_connection import RedisStoreConnection
from support.backends.own_client import section_with_client
from support.servers import DEPLOY, RedisServer, wait_for

TTL = 10.0
SECRET = "s3cret-p@ss"
URL_SECRET = "s3cret-p%40ss"
APIS = ("threads", "asyncio")
Connect = Callable[..., Store]


def open_blocking_store(section: RedisSettings, namespace: str, ttl: float = TTL) -> Blocking:
    """Open a blocking store."""
    return cast("Blocking", opening.connect("redis", section, namespace, ttl))


async def open_async_store(section: RedisSettings, namespace: str, ttl: float = TTL) -> AsyncStore:
    """Open an asyncio store on the running event loop."""
    return await opening.connect_async("redis", section, namespace, ttl)


def open_store(api: str, section: RedisSettings, namespace: str, ttl: float = TTL) -> Store:
    """Open a store with the given API. An asyncio store is wrapped and gets its own loop."""
    if api == "asyncio":
        return OnLoop(partial(open_async_store, section, namespace, ttl))
    return open_blocking_store(section, namespace, ttl)


def with_arguments(api: str, **arguments: Any) -> Callable[..., RedisSettings]:
    """Return a replacement for `RedisSettings` that adds a user's client with ``arguments``."""
    client = partial(redis.asyncio.Redis if api == "asyncio" else redis.Redis, **arguments)
    return lambda **keys: section_with_client("redis", RedisSettings(**keys), client, api=api)


def open_shard(
    api: str, section: RedisSettings, namespace: str, shard: int, ttl: float = TTL
) -> Store:
    """Open one shard of a cluster, like `open_store`."""
    if api == "asyncio":
        return OnLoop(partial(opening.connect_async, "redis", section, namespace, ttl, shard))
    return opening.connect("redis", section, namespace, ttl, shard)


def connection_of(store: Any) -> RedisStoreConnection:
    """Return the `RedisStoreConnection` behind a blocking or asyncio store."""
    inner = getattr(store, "operations", None) or getattr(store, "store", store)
    store_connection = inner.connection
    assert isinstance(store_connection, RedisStoreConnection)
    return store_connection


def create_unmigrated(client: Any, namespace: str, shards: int | None = None) -> None:
    """Create a namespace that older releases can use. ``shards`` is for a cluster."""
    options = "" if shards is None else f" shards={shards} wake=PUBLISH"
    client.set(Layout(namespace).format, f"2{options}")


def commit_and_wake(store: Store, session: str, value: bytes = b"woken") -> int:
    """Write ``value`` to "vm", wake ``session``, and return the new version."""
    reply = store.commit("vm", store.read("vm").version, value, session, (session,))
    assert isinstance(reply, Committed)
    return reply.version


@contextmanager
def raw_client(node: RedisServer) -> Iterator[redis.Redis]:
    """Yield a plain redis-py client for ``node``."""
    with redis.Redis(host=node.host, port=node.port, protocol=2) as client:
        yield client


def shipped_rules(file: str = "users.acl") -> list[str]:
    """Return the rules of the user distjob in an ACL file of deploy/redis, without a password."""
    rules = (DEPLOY / file).read_text(encoding="utf-8").partition("user distjob ")[2]
    return [rule for rule in rules.split() if not rule.startswith("#")]


def shipped_acl(file: str = "users.acl", *, admin: str, distjob: str) -> str:
    """Return the text of an ACL file of deploy/redis, with these passwords filled in."""
    text = (DEPLOY / file).read_text(encoding="utf-8")
    for name, password in (("ADMIN", admin), ("DISTJOB", distjob)):
        text = text.replace(f"{name}_PASSWORD_SHA256", sha256(password.encode()).hexdigest())
    return text


def run_command(node: RedisServer, *command: object) -> None:
    """Run one command on ``node``, however long it takes. Raises for an error reply."""
    with redis.Redis(host=node.host, port=node.port, protocol=2, socket_timeout=None) as client:
        client.execute_command(*map(str, command))


def wait_for_replication(node: RedisServer) -> None:
    """Wait until the replica of ``node`` has caught up, so that a fail-over loses nothing."""

    def caught_up() -> bool:
        with raw_client(node) as client:
            info: Any = client.info("replication")
        return bool(info["slave0"]["offset"] == info["master_repl_offset"])

    wait_for(caught_up, "the replica to catch up")


def assert_password_hidden(error: BaseException, settings: RedisSettings | None = None) -> None:
    """Assert that the password is not in the error, its causes or the repr of the settings."""
    texts = [repr(settings)] if settings else []
    cause: BaseException | None = error
    while cause is not None:
        texts += [str(cause), repr(cause)]
        cause = cause.__cause__
    for secret in (SECRET, URL_SECRET):
        assert not [text for text in texts if secret in text]


class StreamingProvider(StreamingCredentialProvider):
    """A provider that can announce a new token, like that of a cloud."""

    send_token: Any

    def get_credentials(self) -> tuple[str, str]:
        return "default", "any password is accepted"

    async def get_credentials_async(self) -> tuple[str, str]:
        return self.get_credentials()

    def on_next(self, callback: Any) -> None:
        self.send_token = callback

    def on_error(self, callback: Any) -> None:
        """Do nothing: this provider never fails."""

    def is_streaming(self) -> bool:
        return True
