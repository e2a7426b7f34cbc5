"""Relate the keep-alive settings of libvirt's daemon to a session's TTL. Needs no libvirt-python.

The daemon restarts a timer at each message from a client. It sends a ping after each
``keepalive_interval`` of silence, and closes the connection one interval after ping number
``keepalive_count`` (virKeepAliveCheckMessage and virKeepAliveTimerInternal in virkeepalive.c).

A client that stalls can send one more message. libvirt's event loop waits without the GIL, so it
completes one iteration while another thread keeps the GIL, and the next ping ends that wait. The
connection is therefore closed at most ``interval * (count + 2)`` seconds after a stall begins.

A call is safe if its lease lasts that long at the check. A session that is renewed on time has at
least 0.9 - 1/3 of its TTL left, which is a little more than 1 / 1.8.
"""

from __future__ import annotations

from itertools import product
from typing import NamedTuple

from distjob.errors import BadRequest

_TTL_PER_WINDOW = 1.8
_LIBVIRT_DEFAULT = 5


class KeepAlive(NamedTuple):
    """The values of two keys in the configuration of libvirt's daemon."""

    keepalive_interval: int
    keepalive_count: int

    @property
    def window(self) -> int:
        """The seconds after which the daemon has closed the connection of a stalled client."""
        return self.keepalive_interval * (self.keepalive_count + 2)

    @property
    def shortest_ttl(self) -> float:
        """The shortest TTL, in seconds, with which a lease outlasts `window`."""
        return round(self.window * _TTL_PER_WINDOW, 1)

    def __str__(self) -> str:
        return " and ".join(f"{key} = {value}" for key, value in self._asdict().items())

    def check_ttl(self, ttl: float) -> None:
        """Raise BadRequest if ``ttl`` is too short for these values."""
        if ttl < self.shortest_ttl:
            fitting = keepalive_for(ttl)
            raise BadRequest(
                f"a daemon with {self} needs a session.ttl of at least {self.shortest_ttl:g} s, got"
                f" {ttl:g} s. Raise the TTL"
                + (f", or give the daemon {fitting}" if fitting else "")
            )


def keepalive_for(ttl: float) -> KeepAlive | None:
    """Return the values up to libvirt's defaults that fit ``ttl`` and allow the longest silence.

    The result is None for a TTL below 5.4 seconds, which no values fit.
    """
    values = range(_LIBVIRT_DEFAULT, 0, -1)
    candidates = map(KeepAlive._make, product(values, values))
    fitting = [item for item in candidates if item.shortest_ttl <= ttl]
    return max(fitting, key=lambda item: item.window - item.keepalive_interval, default=None)


def parse_keepalive(value: object) -> KeepAlive:
    """Validate a pair ``(keepalive_interval, keepalive_count)``. Raises BadRequest."""
    pair = tuple(value) if isinstance(value, tuple | list) else ()
    # With an interval of -1 the daemon never closes a connection; with a count of 0 it closes
    # every idle one.
    if len(pair) != 2 or not all(type(item) is int and item > 0 for item in pair):
        raise BadRequest(
            "keepalive must be the daemon's keepalive_interval and keepalive_count, two integers"
            f" above 0 such as (1, 3), got {value!r}"
        )
    return KeepAlive(*pair)
