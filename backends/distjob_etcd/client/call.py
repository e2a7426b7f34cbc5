"""The state of one gRPC call, and gRPC's framing of messages."""

from __future__ import annotations

import itertools
import struct
import threading
from collections.abc import Callable

from distjob_etcd.client.http2 import Headers
from distjob_etcd.client.members import GroupKey
from distjob_etcd.faults import Failure

_PREFIX = struct.Struct(">BI")
"""The prefix of a gRPC message: whether it is compressed, and its length."""
_positions = itertools.count()


class Call:
    """One gRPC call.

    Args:
        headers: The request headers.
        deliver: Receives each response message, or the `Failure` that ends the call. A unary call
            gets only one of them. It must not block.
        request: The message of a unary call, or None for a streaming call.
        urgent: Whether the call takes priority over others.
        group_key: Lets a transaction share a request with others; see `distjob_etcd.client.group`.
    """

    __slots__ = (
        "_unclaimed",
        "deliver",
        "group_key",
        "headers",
        "incoming",
        "may_wait",
        "outgoing",
        "position",
        "request",
        "response_headers",
        "stays_open",
        "stream_id",
        "unary",
        "urgent",
        "wire",
    )

    def __init__(
        self,
        headers: Headers,
        deliver: Callable[[bytes | Failure], None],
        request: bytes | None,
        *,
        urgent: bool,
        group_key: GroupKey | None = None,
    ) -> None:
        self.headers = headers
        self.deliver = deliver
        self.urgent = urgent
        self.may_wait = False
        """Whether an urgent call waits for a stream, because no other connection can be opened."""
        self.request = request or b""
        self.group_key = group_key
        self.unary = request is not None
        self.stays_open = False
        """Whether a unary call ends its request side only after the response has arrived."""
        self.position = next(_positions)
        """Calls with a lower position get a stream first. A repeated call takes its old one."""
        self.wire: object = None
        """The wire that took the call from its queue. It is set before the wire's `claim`."""
        self.stream_id = 0
        self.outgoing = bytearray(b"" if request is None else framed(request))
        self.incoming = bytearray()
        self.response_headers: dict[bytes, bytes] = {}
        self._unclaimed = threading.Lock()

    def claim(self) -> bool:
        """Return True to the first caller only. Thread-safe.

        The wire claims a call before it sends anything. So a caller that gives up and wins the
        claim knows that the call is never sent.
        """
        return self._unclaimed.acquire(blocking=False)


def framed(message: bytes) -> bytes:
    """Return ``message`` with gRPC's prefix."""
    return _PREFIX.pack(0, len(message)) + message


def take_message(buffer: bytearray) -> bytes | None:
    """Remove the first message from ``buffer`` and return it; None if it is incomplete."""
    if len(buffer) < _PREFIX.size:
        return None
    compressed, size = _PREFIX.unpack_from(buffer)
    end = _PREFIX.size + size
    if compressed or len(buffer) < end:  # this client offers no compression
        return None
    message = bytes(buffer[_PREFIX.size : end])
    del buffer[:end]
    return message
