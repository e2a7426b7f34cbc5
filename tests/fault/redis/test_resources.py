"""Permits in a resource when the network loses the commit that takes or releases one."""

from __future__ import annotations

import pytest

from distjob import Client
from distjob.testing.tcp_proxy import Proxy
from distjob_redis import RedisSettings
from support.backends.redis import open_blocking_store

TTL = 600.0
PERMITS = b'"places"'
"""These bytes identify a request that commits a resource with a holder."""


@pytest.mark.parametrize("fault", ["drop_next_request", "drop_next_reply"])
def test_a_permit_is_taken_and_released_once_although_a_message_is_lost(
    redis_server, fresh_namespace, fault
) -> None:
    with Proxy((redis_server.host, redis_server.port)) as proxy:
        url = redis_server.url.replace(f"{redis_server.host}:{redis_server.port}", proxy.address)
        store = open_blocking_store(RedisSettings(url=url, timeout=60.0), fresh_namespace, TTL)
        with Client(store, ttl=TTL) as jobs, jobs.acquire("pool", limit=3) as other:

            def tokens() -> list[int]:
                assert proxy.dropped.is_set()
                proxy.dropped.clear()
                return [permit.token for permit in jobs.resource("pool").holders]

            getattr(proxy, fault)(PERMITS)
            lease = jobs.acquire("pool", limit=3)
            assert tokens() == [other.token, lease.token]
            getattr(proxy, fault)(PERMITS)
            lease.end()
            assert tokens() == [other.token]
