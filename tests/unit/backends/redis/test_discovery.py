"""The discovery of the primary reports the cause of two failures in a row, and then recovers."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from distjob.backend.connection import StoreError
from distjob.backend.runtime import run_sync
from distjob.backend.tasks import Tasks
from distjob.backend.threads import Threads
from distjob_redis.client.cluster import ClusterRouter
from distjob_redis.client.sentinel import SentinelRouter
from distjob_redis.faults import FaultKind
from distjob_redis.settings import ClusterSettings, SentinelSettings

SLOTS = [[0, 16383, [b"a", 1, b"id"]]]


def node(*replies):
    """Return a server whose commands raise or return the next of ``replies``."""
    answer = AsyncMock(side_effect=replies)
    return Mock(timeout=60.0, execute=answer, exchange=answer)


def cluster(runtime, **nodes):
    factory = SimpleNamespace(runtime=runtime, data=lambda address: nodes[address[0]])
    for name, each in nodes.items():
        each.name, each.address = name, (name, 1)
    return ClusterRouter(factory, ClusterSettings(hosts=tuple(f"{n}:1" for n in nodes)), b"{p}")


@pytest.mark.parametrize("order", [1, -1])
def test_wrong_password_is_reported_although_another_node_is_down(order):
    first, second = [StoreError("down"), StoreError("password", permanent=True)][::order]
    router = cluster(Threads(), a=(a := node(first, SLOTS)), b=node(second))
    with pytest.raises(StoreError, match="password"):
        run_sync(router.server())
    assert run_sync(router.server()) is a


def test_failed_discovery_after_a_lost_connection_is_repeated():
    a = node(SLOTS, StoreError("reset", why=FaultKind.LOST), StoreError("down"), SLOTS, [b"PONG"])
    router = cluster(Threads(), a=a)
    for text in "reset", "down":
        with pytest.raises(StoreError, match=text):
            run_sync(router.exchange([("PING",)]))
    assert run_sync(router.exchange([("PING",)])) == [b"PONG"]


def test_callers_that_share_a_discovery_get_its_result_and_no_earlier_error():
    replies = [StoreError("first"), StoreError("second"), SLOTS]

    async def execute(*_):
        await asyncio.sleep(0)  # the other caller begins to wait
        if isinstance(reply := replies.pop(0), StoreError):
            raise reply
        return reply

    async def main():
        router = cluster(Tasks(), a=a)
        return [
            await asyncio.gather(router.server(), router.server(), return_exceptions=True)
            for _ in range(3)
        ]

    a = Mock(execute=execute)
    first, second, third = asyncio.run(main())
    assert [str(error) for error in first + second] == ["first", "first", "second", "second"]
    assert third == [a, a]


@pytest.mark.parametrize("is_permanent", [False, True])
def test_two_of_three_sentinels_fail_permanently_only_if_both_errors_are(is_permanent):
    factory = Mock(runtime=Threads(), sentinel=lambda *_: Mock())
    router = SentinelRouter(factory, SentinelSettings(name="main", hosts=("a:1", "b:1", "c:1")))
    state = {"ip": "a", "port": "2", "config-epoch": "1", "runid": "id", "num-other-sentinels": "2"}
    errors = StoreError("first", permanent=True), StoreError("second", permanent=is_permanent)
    router.state = AsyncMock(side_effect=[*errors, state, state, state])
    with pytest.raises(StoreError, match="^first$" if is_permanent else "first; second") as caught:
        run_sync(router.server())
    assert caught.value.permanent == is_permanent
    assert run_sync(router.server()) is factory.data.return_value
