"""The members of an etcd cluster and their gRPC channels.

Channels are created here, with their options and TLS credentials, or taken from the user. This
module sends no requests.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, TypeAlias

import grpc

from distjob.backend.greenlets import refuse
from distjob.backend.transport import tls_context
from distjob.backend.world import World
from distjob.errors import ConfigError
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.settings import EtcdRecipe, EtcdSettings

Metadata: TypeAlias = tuple[tuple[str, str], ...]

_OPTIONS: tuple[tuple[str, Any], ...] = (
    ("grpc.enable_retries", 0),  # gRPC would resend writes that may have been applied
    ("grpc.enable_http_proxy", 0),  # ignore http_proxy, which is meant for web traffic
    ("grpc.max_receive_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 500),
    # Detect a host that has vanished. etcd rejects pings that are less than 5 seconds apart.
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 5_000),
    # Do not share connections between stores, so that closing a store closes its connections.
    ("grpc.use_local_subchannel_pool", 1),
)
_METHODS: dict[str, tuple[Any, Any]] = {
    "/etcdserverpb.KV/Range": (rpc.RangeRequest, rpc.RangeResponse),
    "/etcdserverpb.KV/Txn": (rpc.TxnRequest, rpc.TxnResponse),
    "/etcdserverpb.Lease/LeaseGrant": (rpc.LeaseGrantRequest, rpc.LeaseGrantResponse),
    "/etcdserverpb.Lease/LeaseRevoke": (rpc.LeaseRevokeRequest, rpc.LeaseRevokeResponse),
    # A streaming method; see `distjob_etcd.client.calls`.
    "/etcdserverpb.Lease/LeaseKeepAlive": (rpc.LeaseKeepAliveRequest, rpc.LeaseKeepAliveResponse),
    "/etcdserverpb.Auth/Authenticate": (rpc.AuthenticateRequest, rpc.AuthenticateResponse),
    "/etcdserverpb.Cluster/MemberList": (rpc.MemberListRequest, rpc.MemberListResponse),
    "/etcdserverpb.Maintenance/Alarm": (rpc.AlarmRequest, rpc.AlarmResponse),
    "/etcdserverpb.Maintenance/Status": (rpc.StatusRequest, rpc.StatusResponse),
    "/etcdserverpb.Lease/LeaseTimeToLive": (
        rpc.LeaseTimeToLiveRequest,
        rpc.LeaseTimeToLiveResponse,
    ),
}
RANGE, TXN, GRANT, REVOKE, KEEP_ALIVE, AUTHENTICATE, MEMBERS, ALARM, STATUS, TIME_TO_LIVE = _METHODS
"""Paths of the etcd methods that are called with one request and one response."""
_WATCH = "/etcdserverpb.Watch/Watch"


class Member:
    """One etcd endpoint: its address, its channel and the stubs of its methods."""

    def __init__(self, name: str, channel: Any) -> None:
        self.name = name
        self.channel = channel
        """A `grpc` or `grpc.aio` channel, used for both calls and the watch stream."""
        self.responsive = False
        """Whether the member has responded and has not failed since."""
        self.calls: dict[str, Any] = {
            path: (channel.stream_stream if path == KEEP_ALIVE else channel.unary_unary)(
                path,
                request_serializer=request_type.SerializeToString,
                response_deserializer=response_type.FromString,
            )
            for path, (request_type, response_type) in _METHODS.items()
        }
        self.watch: Callable[..., Any] = channel.stream_stream(
            _WATCH,
            request_serializer=rpc.WatchRequest.SerializeToString,
            response_deserializer=rpc.WatchResponse.FromString,
        )


def create_members(settings: EtcdSettings, grpc_module: Any) -> list[Member]:
    """Create a member for each endpoint, without sending anything.

    The order is random, so that clients spread over the members.

    Args:
        settings: The endpoints and TLS settings.
        grpc_module: `grpc` or `grpc.aio`.

    Raises:
        ConfigError: The TLS files are unusable, ``EtcdRecipe.make`` returned the wrong type, or the
            process is patched by eventlet or gevent.
    """
    refuse("etcd", "eventlet", "gevent")  # raises if either has patched this process
    if settings.ca_file or settings.cert_file:
        tls_context(settings, "etcd")  # only to validate the files
    user_factory = settings.make if isinstance(settings, EtcdRecipe) else None
    make = user_factory or _default_factory(settings)
    return [
        Member(name, _make_channel(make, grpc_module, name)) for name in shuffled(settings.names)
    ]


def _make_channel(make: Callable[[Any, str], Any], grpc_module: Any, name: str) -> Any:
    """Call the channel factory ``make`` and check the type of its result."""
    channel = make(grpc_module, name)
    if not isinstance(channel, grpc_module.Channel):
        msg = (
            f"EtcdRecipe.make returned a {type(channel).__name__}, expected a "
            f"{grpc_module.__name__}.Channel; create it with the module that is passed to make"
        )
        raise ConfigError(msg)
    return channel


def shuffled(names: Sequence[str]) -> list[str]:
    """Return ``names`` in random order, independent of any `random.seed` that the program set."""
    return random.SystemRandom().sample(names, len(names))


def wrap_user_client(client: Any, world: World) -> tuple[Member, Callable[[], Metadata]]:
    """Wrap the user's `grpc.Channel` or etcd3 client, which distjob never closes.

    Returns:
        The member, and a function that returns the client's current auth metadata.

    Raises:
        ConfigError: ``client`` has another type, or ``world`` is an asyncio runtime.
    """
    refuse("etcd", "eventlet", "gevent")
    channel = client if isinstance(client, grpc.Channel) else getattr(client, "channel", None)
    if not isinstance(channel, grpc.Channel):
        msg = (
            "EtcdRecipe.client must be a grpc.Channel or a blocking etcd3 client with a `channel` "
            f"attribute, got {type(client).__name__}"
        )
        raise ConfigError(msg)
    if world.kind == "tasks":
        raise ConfigError("EtcdRecipe.client would block the event loop; use EtcdRecipe.make")

    def metadata() -> Metadata:
        pairs: Sequence[tuple[str, str]] | None = getattr(client, "metadata", None)
        return tuple(pairs or ())

    name = getattr(client, "_url", None) or getattr(client, "_current_endpoint_label", None)
    return Member(str(name or "the supplied channel"), channel), metadata


def _default_factory(settings: EtcdSettings) -> Callable[[Any, str], Any]:
    """Return the function that creates channels if the user supplies none."""
    options = list(_OPTIONS)
    # Despite its name, this option is the timeout of a connection attempt.
    options.append(("grpc.min_reconnect_backoff_ms", max(1000, round(settings.timeout * 1000))))
    if settings.server_name:
        options.append(("grpc.ssl_target_name_override", settings.server_name))
    credentials = _credentials(settings) if settings.secure else None

    def make(grpc_module: Any, name: str) -> Any:
        target = f"dns:///{name}"
        if credentials is None:
            return grpc_module.insecure_channel(target, options)
        return grpc_module.secure_channel(target, credentials, options)

    return make


def _credentials(settings: EtcdSettings) -> grpc.ChannelCredentials:
    ca, key, cert = (
        Path(path).read_bytes() if path else None
        for path in (settings.ca_file, settings.key_file, settings.cert_file)
    )
    return grpc.ssl_channel_credentials(ca, key, cert)
