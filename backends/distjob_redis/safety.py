"""Detection of unsafe servers: clock steps, eviction policies and unprotected connections.

A session is a key with a TTL, and key expiry follows the server's wall clock. A step forward
expires sessions while their clients still rely on them, and a step back delays the release of a
dead client's jobs. A fail-over to a server with a different time has the same effect. Each renewal
checks the clock and the eviction policy.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping, Sequence
from math import inf
from typing import Any

import redis
import redis.asyncio

from distjob.backend.transport import stays_here

STEP_DIVISOR = 10
"""A clock step of up to TTL / STEP_DIVISOR is tolerated.

That is safe because a client stops relying on its jobs that long before its session key expires.
"""
_MAX_TRACKED = 1000
"""The limit on the number of overdue sessions that are tracked."""
_TLS_CONNECTIONS = (redis.SSLConnection, redis.asyncio.SSLConnection)
NO_EVICTION_ADVICE = "set maxmemory-policy noeviction, or use another server"
APPEND_ONLY_ADVICE = (
    "on each running server, run `CONFIG SET appendfsync always` and `CONFIG SET appendonly yes`. "
    "When INFO shows no AOF rewrite in progress or scheduled, save both with `CONFIG REWRITE` or "
    "in the server's command line. Only editing the configuration and restarting loses all keys"
)
"""A server that starts with ``appendonly yes`` ignores its snapshot, and later overwrites it."""


class ClockMonitor:
    """Detects steps of the server's clock by tracking its offset from the local monotonic clock."""

    def __init__(self) -> None:
        self._offset_bounds = -inf, inf
        """The lower and upper bounds of the offset at the last measurement."""

    def measure_step(self, time: Sequence[Any], sent: float, received: float) -> float:
        """Return the smallest clock step, in seconds, that explains the change since the last call.

        The result is positive for a step forward, negative for a step back, and otherwise 0.

        Args:
            time: The server's reply to TIME.
            sent: The local monotonic time at which the command was sent.
            received: The local monotonic time at which the reply arrived.
        """
        server_time = int(time[0]) + int(time[1]) / 1e6
        low, high = server_time - received, server_time - sent
        (last_low, last_high), self._offset_bounds = self._offset_bounds, (low, high)
        return max(0.0, low - last_high) or min(0.0, high - last_low)


class OverdueSessions:
    """Tracks *overdue* sessions, which would expire too late: more than their TTL is left.

    That happens when the server's clock is set back. A live client detects the step at its next
    renewal and ends its session. So if the session is still overdue after one TTL of local time,
    its client is dead.
    """

    def __init__(self) -> None:
        self._first_seen: dict[str, float] = {}
        """The local monotonic time at which each session was first seen overdue."""

    def remaining(self, session: str, reported: float, ttl: float, now: float) -> float:
        """Return the seconds until ``session`` ends, or 0 if the caller should end it.

        ``reported`` is the remaining time according to the server.
        """
        if reported <= max_remaining(ttl):
            self._first_seen.pop(session, None)
            return reported
        self._first_seen = dict([*self._first_seen.items()][-_MAX_TRACKED:])
        return max(0.0, self._first_seen.setdefault(session, now) + ttl - now)


def max_remaining(ttl: float) -> float:
    """Return the most seconds that a session can have left, allowing for a tolerated clock step."""
    return ttl * (1 + 1 / STEP_DIVISOR)


def eviction_problem(info: Mapping[str, Any]) -> str:
    """Describe the server's eviction policy from its INFO fields, or return "" if it is safe.

    The volatile-* policies are unsafe too, because session keys have a TTL.
    """
    policy = info.get("maxmemory_policy", "noeviction")
    if policy == "noeviction" or not info.get("maxmemory"):
        return ""
    return f"has maxmemory-policy {policy}, which evicts sessions and jobs when memory is low"


def is_local(client: Any) -> bool:
    """Return whether a redis-py client connects to this host, by socket or loopback."""
    options = client.connection_pool.connection_kwargs
    return "path" in options or stays_here(str(options.get("host") or "localhost"))


def credentials_of(client: Any) -> object:
    """Return a redis-py client's password or credential provider, or None if it has neither."""
    options = client.connection_pool.connection_kwargs
    return options.get("password") or options.get("credential_provider")


def exposure_problem(client: Any) -> tuple[str, str] | None:
    """Return a problem and advice if the connection can be read or intercepted, otherwise None."""
    pool = client.connection_pool
    if is_local(client):
        return None
    if not issubclass(pool.connection_class, _TLS_CONNECTIONS):
        readable = "the password and all jobs" if credentials_of(client) else "all jobs"
        return f"is reached without TLS: {readable} can be read on the network", "use TLS"
    if pool.connection_kwargs.get("ssl_cert_reqs", "required") in ("none", None, ssl.CERT_NONE):
        return (
            "is used without verifying its certificate (ssl_cert_reqs): it can be impersonated",
            "remove ssl_cert_reqs, and set redis.ca_file",
        )
    return None
