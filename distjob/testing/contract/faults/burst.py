"""The fault test for overload: many tasks that use one asyncio store at the same moment."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from contextlib import ExitStack
from typing import TypeVar

from distjob._util import clock
from distjob.errors import BackendUnavailable
from distjob.store import ABSENT, AsyncStore, Committed
from distjob.testing.contract.faults.base import TTL, FaultFixtures, run_checked
from distjob.testing.contract.faults.cancelled import Opened
from distjob.testing.contract.faults.harness import Harness
from distjob.testing.tcp_proxy import Proxy

T = TypeVar("T")
TASKS = 1000
MAX_CONNECTIONS = 100
"""The default limit of PostgreSQL for all its clients together."""


class Burst(FaultFixtures):
    """A burst costs neither the session nor a connection for each task."""

    def test_burst_of_tasks_is_served_or_truthfully_refused(
        self, harness: Harness, opened: Opened
    ) -> None:
        """A store may refuse a commit as not sent. The task then repeats it, as a client does."""

        async def scenario(address: str) -> None:
            async with opened(address, timeout=TTL) as store:
                session = await store.open_session(12 * TTL, "me")
                commits = (commit_once(store, f"vm-{number}", session) for number in range(TASKS))
                results = await asyncio.gather(
                    *commits, renew(store, session), return_exceptions=True
                )
                for result in results:
                    if isinstance(result, BaseException):
                        raise result

        with ExitStack() as stack:
            if "network" in harness.cannot:
                run_checked(scenario(harness.address))
            else:
                proxy = stack.enter_context(Proxy((harness.host, harness.port)))
                run_checked(scenario(proxy.address))
                assert proxy.most_connections <= MAX_CONNECTIONS, "too many connections"


async def attempt(operation: Awaitable[T]) -> tuple[T | BackendUnavailable, bool]:
    """Return the result or error, and whether it came so late that a timeout may explain it."""
    start = clock.monotonic()
    try:
        result: T | BackendUnavailable = await operation
    except BackendUnavailable as error:
        result = error
    return result, clock.monotonic() - start > TTL / 2


async def commit_once(store: AsyncStore, vm: str, session: str) -> None:
    """Create the value of ``vm``, and repeat the commit while it is reported as not sent."""
    while True:
        reply, is_late = await attempt(store.commit(vm, ABSENT, b"x", session, ()))
        if not isinstance(reply, BackendUnavailable):
            assert isinstance(reply, Committed), f"a commit that was not sent is applied: {reply}"
            return
        if reply.unanswered:
            assert is_late, f"a healthy server left a commit unanswered: {reply}"
            return
        await asyncio.sleep(0.05)


async def renew(store: AsyncStore, session: str) -> None:
    """Renew ``session`` behind the queued commits."""
    renewal, is_late = await attempt(store.keep_alive(session))
    if isinstance(renewal, BackendUnavailable):
        assert is_late, f"the burst made a renewal fail: {renewal}"
    else:
        assert renewal
