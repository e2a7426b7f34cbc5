"""A member of an etcd cluster, the interface of its channel, and the methods that it serves."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from math import inf
from typing import Any, Protocol, TypeAlias

import msgspec

from distjob.backend.connection import StoreError
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.attempt import AttemptResults
from distjob_etcd.faults import Failure

Metadata: TypeAlias = tuple[tuple[str, str], ...]
NewResults: TypeAlias = Callable[[], AttemptResults]

MIN_TIMEOUT = 0.005
"""Seconds. With less time left than this, sending a request is pointless."""
FULL_TIMEOUT = 0.9
"""The share of ``etcd.timeout`` for which a call must wait before its timeout counts as a fault.

A call that had less time says nothing about the member or the connection, which others share.
"""

RANGE = "/etcdserverpb.KV/Range"
TXN = "/etcdserverpb.KV/Txn"
GRANT = "/etcdserverpb.Lease/LeaseGrant"
REVOKE = "/etcdserverpb.Lease/LeaseRevoke"
TIME_TO_LIVE = "/etcdserverpb.Lease/LeaseTimeToLive"
KEEP_ALIVE = "/etcdserverpb.Lease/LeaseKeepAlive"
"""A stream that is used for one request and one response. The request side must stay open until the
response has arrived, because ``etcd grpc-proxy`` cancels the stream as soon as that side ends.
"""
AUTHENTICATE = "/etcdserverpb.Auth/Authenticate"
MEMBERS = "/etcdserverpb.Cluster/MemberList"
ALARM = "/etcdserverpb.Maintenance/Alarm"
STATUS = "/etcdserverpb.Maintenance/Status"
WATCH = "/etcdserverpb.Watch/Watch"

METHODS: dict[str, tuple[Any, Any]] = {
    RANGE: (rpc.RangeRequest, rpc.RangeResponse),
    TXN: (rpc.TxnRequest, rpc.TxnResponse),
    GRANT: (rpc.LeaseGrantRequest, rpc.LeaseGrantResponse),
    REVOKE: (rpc.LeaseRevokeRequest, rpc.LeaseRevokeResponse),
    TIME_TO_LIVE: (rpc.LeaseTimeToLiveRequest, rpc.LeaseTimeToLiveResponse),
    KEEP_ALIVE: (rpc.LeaseKeepAliveRequest, rpc.LeaseKeepAliveResponse),
    AUTHENTICATE: (rpc.AuthenticateRequest, rpc.AuthenticateResponse),
    MEMBERS: (rpc.MemberListRequest, rpc.MemberListResponse),
    ALARM: (rpc.AlarmRequest, rpc.AlarmResponse),
    STATUS: (rpc.StatusRequest, rpc.StatusResponse),
    WATCH: (rpc.WatchRequest, rpc.WatchResponse),
}
"""The request and response types of each method."""

for _message in METHODS[AUTHENTICATE]:  # protobuf's repr would show the password and the token
    _message.__repr__ = object.__repr__


class GroupKey(msgspec.Struct, frozen=True, gc=False):
    """Marks a transaction that may share a request with others; see `distjob_etcd.client.group`.

    The transaction must write something if it succeeds, and nothing if it fails.
    """

    name: str
    """The transaction writes no key that one with another name compares, reads or writes."""
    puts: bool
    """Whether its first operation is a put. Otherwise it only deletes."""


class Watch(Protocol):
    """A call of etcd's streaming method Watch."""

    def send(self, request: rpc.WatchRequest) -> None:
        """Queue a request."""

    async def receive(self) -> rpc.WatchResponse | Failure | StoreError:
        """Wait for the next response, or for the reason why the stream has ended."""

    def cancel(self) -> None:
        """End the stream."""


class Channel(Protocol):
    """The transport to one member. On a blocking store, only a call in an attempt suspends."""

    async def call(
        self,
        method: str,
        request: Any,
        timeout: float,
        metadata: Metadata,
        group_key: GroupKey | None = None,
        *,
        new_results: NewResults | None = None,
    ) -> Any:
        """Send ``request`` once, and return the response or a `Failure`.

        With a ``group_key``, the channel may send it in one request with other transactions. With
        ``new_results``, the call runs in a `distjob_etcd.client.attempt.Attempt`, and waits only
        through the queues that this function creates.
        """

    def retire(self, silent_since: float = inf) -> None:
        """Close the connection after its calls, unless data has arrived since ``silent_since``."""

    def watch(self, metadata: Metadata) -> Watch:
        """Create a watch stream, without blocking."""

    async def close(self) -> None:
        """Close the channel, which cancels the calls in flight."""


class Member:
    """One etcd endpoint: its address and its channel."""

    def __init__(self, name: str, channel: Channel) -> None:
        self.name = name
        self.channel = channel
        self.responsive = False
        """Whether the member has responded and has not failed since."""
        self.raced_at = -inf
        """When the member last got a request of a job that another member was working on."""


def shuffled(names: Sequence[str]) -> list[str]:
    """Return ``names`` in random order, independent of any `random.seed` that the program set."""
    return random.SystemRandom().sample(names, len(names))
