"""Cause the renewal or the expiry of a session directly, so that a test can use a long TTL."""

from __future__ import annotations

from contextlib import nullcontext
from math import inf
from typing import Any

from distjob._util import deadline
from distjob.testing.sync_adapter import ProxyClient

LONG_TTL = 600.0
"""A TTL in seconds whose first renewal is due only after the test's timeout."""


def renew_now(client: Any, late: float = 0.0) -> None:
    """Make the renewals of a client due, since ``late`` seconds. Call it in the client's loop."""
    if isinstance(client, ProxyClient):
        client.apply(lambda target: renew_now(target, late))
        return
    for connection in client._router.opened():
        with getattr(connection.runner, "lock", nullcontext()):
            state = connection.state
            state.sessions.suspect_current(state.clock.monotonic() - late)


def expire_soon(connection: Any) -> None:
    """Move a session's deadline to the near future. The store must not answer its renewals."""
    with getattr(connection.runner, "lock", nullcontext()):
        state = connection.state
        state.session.deadline = state.clock.monotonic() + 0.05
        state.outbox.callback_wakeup.set()  # that loop sleeps until the old deadline


def shorten_intervals(client: Any, ttl: float = 0.5) -> Any:
    """Make a client poll, retry and release as with ``ttl``. Its open sessions keep their TTL."""
    for connection in client._router.opened():
        connection.state.ttl = ttl
        # A request need not be fast. The keep-alive loop must also lose its earlier deadline.
        connection.state.set_deadline = lambda _: deadline.wait_until(inf)
    return client
