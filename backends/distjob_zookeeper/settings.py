"""The keys of the ``zookeeper`` settings section, the session timeout and the guarantees.

This module does not import kazoo, so settings can be validated and their schema printed without it.

In a field's ``extra``, "right" describes a valid value for error messages, and "also" lists wrong
key names for which this key is suggested.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Annotated, Any, Literal

import msgspec

from distjob.backend.sections import STOP_ALL, InvalidSetting, check_stray_characters, host_and_port
from distjob.backend.transport import (
    CaFile,
    CertFile,
    KeyFile,
    Private,
    Timeout,
    Word,
    check_tls_keys,
)
from distjob.store import Guarantees
from distjob_zookeeper.layout import MAX_VALUE_BYTES


class ZookeeperSettings(Private, frozen=True, kw_only=True):
    """The addresses and credentials of ZooKeeper servers (3.5 or later)."""

    hosts: Annotated[
        str,
        msgspec.Meta(
            min_length=1,
            max_length=4096,
            pattern=r"^[^\x00\s/@,]+(,[^\x00\s/@,]+)*(/[^\x00\s]*)?\Z",
            extra={
                "right": "like zk1:2181,zk2:2181,zk3:2181/chroot, without blanks, or a list",
                "joined": ",",
                "also": "host port url server servers endpoints connect",
            },
            description="All servers of the ensemble, as a list or as one string such as "
            "`zk1:2181,zk2:2181,zk3:2181/chroot`. The last server may be followed by a chroot, "
            "which holds all of distjob's nodes and is created if it is missing.",
        ),
    ] = "localhost:2181"
    timeout: Timeout = 2.0
    # Not "one_line": with digest, any text is a valid user, and the nodes' ACLs have that text.
    user: Annotated[
        str,
        msgspec.Meta(
            max_length=255,
            pattern=r"^[^\x00:]*\Z",
            extra={"right": "text of at most 255 characters, none of them ':' or NUL"},
            description="If set, only this user may read or change the nodes that distjob creates. "
            "All controllers of a namespace must use the same user.",
        ),
    ] = ""
    password: Annotated[Word, msgspec.Meta(description="The password of `user`.")] = ""
    auth: Annotated[
        Literal["digest", "sasl"],
        msgspec.Meta(
            description="The authentication scheme. `digest` needs no server configuration. "
            "`sasl` (DIGEST-MD5) needs the user in the servers' JAAS configuration and, from 3.9 "
            "on, `-Dzookeeper.fips-mode=false`. `sasl` also needs the extra "
            "`distjob-vm[zookeeper-sasl]`."
        ),
    ] = "digest"
    tls: Annotated[
        bool,
        msgspec.Meta(description="Use TLS. The ports must be the servers' `secureClientPort`."),
    ] = False
    ca_file: CaFile = ""
    cert_file: Annotated[
        CertFile,
        msgspec.Meta(
            description="TLS: this client's certificate (PEM). Servers require one unless "
            "`ssl.clientAuth=none`."
        ),
    ] = ""
    key_file: KeyFile = ""

    def __post_init__(self) -> None:
        """Reject keys that contradict each other."""
        parse_hosts(self.hosts)
        if self.password and not self.user:
            raise InvalidSetting("password", "requires zookeeper.user: set both or none")
        if self.auth == "sasl" and not self.user:
            raise InvalidSetting("auth", "sasl requires a user: set zookeeper.user, too")
        check_tls_keys(self, "zookeeper", tls=self.tls, how="set zookeeper.tls to true as well")


class _WithFactory(ZookeeperSettings, frozen=True, kw_only=True):
    """The settings of ``connect(source, client=...)``; see `distjob_zookeeper._own_client`."""

    make: Callable[..., Any]
    """Returns a new `kazoo.client.KazooClient` with the user's arguments. It is called with the
    keyword arguments that follow from the settings, and again after a session was lost.
    """


def parse_hosts(hosts: str) -> tuple[list[tuple[str, int]], str]:
    """Split ``hosts`` into (host, port) pairs and the chroot. Raises `InvalidSetting`.

    The chroot has no trailing slash, and is empty if there is none.
    """
    servers, _, chroot = hosts.partition("/")
    if "," in chroot or ";" in chroot:
        advice = "write the chroot once, after the last host (zk1:2181,zk2:2181/vms)"
        raise InvalidSetting("hosts", f"{advice}: {STOP_ALL}")
    check_stray_characters(chroot, "hosts")
    parts = [part for part in chroot.split("/") if part]
    if not {".", ".."}.isdisjoint(parts):
        raise InvalidSetting(
            "hosts", "the chroot (after the first '/') must not contain '.' or '..'"
        )
    addresses = [host_and_port(server, 2181, "hosts") for server in servers.split(",")]
    return addresses, "".join(f"/{part}" for part in parts)


def format_address(address: tuple[str, int]) -> str:
    """Return ``host:port``, with an IPv6 address in brackets."""
    host, port = address
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


TTL_FACTOR, LAG = 1.8, 2.0
"""A ZooKeeper session timeout must be `TTL_FACTOR` times the TTL plus `LAG` seconds.

A distjob session is ended by another client, one TTL after its last observed renewal (see
`heartbeats`). The ZooKeeper session that owns its ephemeral nodes only has to outlive it, and
eventually removes the nodes of sessions that no client waits for.

The ephemeral nodes must exist as long as a client relies on its jobs: 0.9 TTL from sending a
renewal (the last tenth is a safety margin).
The leader expires a ZooKeeper session one timeout after it last heard of the client. It hears
through the client's server, up to half a tick late (1.5 s with the default tickTime), or never if
that server dies first. The leader then knows only the previous renewal, which is up to another 0.9
TTL older, because a client gives up a session after a longer gap. Hence the factor 2 * 0.9. No
older message matters, because a new session is opened on a recent connection.
"""


def full_timeout(ttl: float) -> float:
    """Return the ZooKeeper session timeout to request for ``ttl``, in seconds."""
    return TTL_FACTOR * ttl + LAG


def shortest_timeout(ttl: float) -> float:
    """Return the shortest ZooKeeper session timeout that is safe for ``ttl``, in seconds.

    Below `full_timeout`, the message before a renewal must be more recent than 0.9 TTL, which
    `longest_renewal_gap` enforces. Before the first renewal, the connection is at most half a TTL
    old.
    """
    return (0.9 + 0.5) * ttl + LAG


def longest_renewal_gap(ttl: float, granted: float) -> float:
    """Return the seconds after a renewal within which the next one must be sent to be safe.

    The leader may only know of the earlier renewal, and ends the ZooKeeper session ``granted``
    seconds after that. The 0.9 TTL for which the client relies on the later renewal must be over by
    then. ``granted`` is the session timeout that the server has granted.
    """
    # At the full timeout, the gap needs no extra limit. 0.999 allows for rounding to milliseconds.
    return math.inf if granted >= full_timeout(ttl) * 0.999 else granted - 0.9 * ttl - LAG


def for_topology(*, ensemble: bool) -> Guarantees:
    """Return the guarantees of an ensemble, or of a single server."""
    return Guarantees(
        reach="network",
        wakes="push",
        ends="told",  # the store reports the end of a session as an event
        durable=True,
        # Record versions follow the zxid and start at the wall clock in microseconds. Each election
        # raises the zxid by 2**32, which puts them 72 minutes ahead of the clock.
        versions_survive_loss=not ensemble,
        failover="quorum" if ensemble else "none",
        grace=1.0,  # the seconds by which an unrenewed session may outlive its TTL
        largest_value=MAX_VALUE_BYTES,
        ranges=True,
    )


PROMISES = {"single": for_topology(ensemble=False), "ensemble": for_topology(ensemble=True)}
