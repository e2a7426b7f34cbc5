"""The keys of the ``etcd`` settings section, and the guarantees of the store.

This module imports no client library, so settings can be validated and their schema printed without
one.

In a field's ``extra``, "right" describes a valid value for error messages, and "also" lists wrong
key names for which this key is suggested.
"""

from __future__ import annotations

from typing import Annotated, Any

import msgspec

from distjob._util.url import scheme_pattern
from distjob.backend.sections import InvalidSetting, host_and_port
from distjob.backend.transport import CaFile, CertFile, KeyFile, Private, Word, check_tls_keys
from distjob.store import Guarantees

DEFAULT_PORT = 2379
MAX_VALUE_BYTES = 1_000_000
"""The size limit of a record. etcd accepts requests of up to 1.5 MiB by default."""

SINGLE = Guarantees(
    reach="network",
    wakes="push",
    ends="told",  # the store reports the end of a session as an event
    durable=True,
    versions_survive_loss=True,
    failover="none",
    # etcd counts in whole seconds and raises a TTL to 1.5 times its election timeout (1 s by
    # default). The real value is measured at connect.
    shortest_ttl=2.0,
    # The seconds by which a session can outlive its TTL: TTLs are rounded up, and the leader checks
    # for expired leases twice a second.
    grace=2.0,
    largest_value=MAX_VALUE_BYTES,
    ranges=True,
)
CLUSTER = msgspec.structs.replace(SINGLE, failover="quorum")

_Endpoint = Annotated[
    str,
    msgspec.Meta(
        max_length=300,
        pattern=rf"^({scheme_pattern('http', 'https')})?"
        r"(([A-Za-z0-9._-]|[^\x00-\xb6\s\u2000-\u206f\ufeff])+|\[[0-9A-Fa-f:.]+(%[A-Za-z0-9._-]+)?\])(:[0-9]{1,5})?/?\Z",
        extra={"right": "host:port, such as localhost:2379, or https://host:port for TLS"},
    ),
]


class EtcdSettings(Private, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The addresses and credentials of an etcd cluster (3.4 or later)."""

    endpoints: Annotated[
        tuple[_Endpoint, ...],
        msgspec.Meta(
            min_length=1,
            max_length=20,
            extra={"also": "host port hosts url server servers members"},
            description="The members, as `host:port`, or `https://host:port` for TLS; the default "
            "port is 2379. List all of them, so that distjob can fail over when one is down, hangs "
            "or is partitioned.",
        ),
    ] = ("localhost:2379",)
    timeout: Annotated[
        float,
        msgspec.Meta(
            ge=0.05,
            le=60.0,
            description="Request timeout in seconds, including failover. It must not exceed the "
            "session's TTL. Keep it at a fifth of that or less, or one lost response can end the "
            "session. The default is session.ttl if that is below 2.",
        ),
    ] = 2.0
    user: Annotated[
        Word,
        msgspec.Meta(
            extra={"one_line": True},
            description="The user name, if the server requires authentication. Its role needs "
            "`readwrite` on the prefix `distjob/<namespace>/`.",
        ),
    ] = ""
    password: Annotated[Word, msgspec.Meta(description="The password of `user`.")] = ""
    ca_file: CaFile = ""
    cert_file: CertFile = ""
    key_file: KeyFile = ""
    server_name: Annotated[
        Word,
        msgspec.Meta(
            extra={"one_line": True},
            description="TLS: the name in the server certificates, if it is not the host name.",
        ),
    ] = ""

    @property
    def secure(self) -> bool:
        """Whether TLS is used."""
        return _uses_tls(self.endpoints[0])

    @property
    def names(self) -> tuple[str, ...]:
        """The endpoints as ``host:port``, without duplicates."""
        return tuple(dict.fromkeys(map(_name_of, self.endpoints)))

    def __post_init__(self) -> None:
        """Reject keys that contradict each other."""
        for endpoint in self.endpoints:
            _name_of(endpoint)
        if any(_uses_tls(endpoint) != self.secure for endpoint in self.endpoints):
            problem = "must all begin with https:// or none, or tokens would be sent unencrypted"
            raise InvalidSetting("endpoints", problem)
        tls_hint = "all etcd.endpoints must begin with https://"
        check_tls_keys(self, "etcd", tls=self.secure, how=tls_hint)
        if self.server_name and not self.secure:
            raise InvalidSetting("server_name", f"requires TLS: {tls_hint}")
        if self.cert_file and not self.key_file:
            raise InvalidSetting("cert_file", "requires etcd.key_file: set both or none")
        if self.password and not self.user:
            raise InvalidSetting("password", "requires etcd.user: set both or none")


def _uses_tls(endpoint: str) -> bool:
    return endpoint.lower().startswith("https://")


def _name_of(endpoint: str) -> str:
    """Return an endpoint as ``host:port``. Raises `InvalidSetting`."""
    host, port = host_and_port(endpoint.rpartition("//")[2].rstrip("/"), DEFAULT_PORT, "endpoints")
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


class _WithClient(EtcdSettings, frozen=True, kw_only=True):
    """The settings of ``connect(source, client=...)``; see `distjob_etcd._own_client`."""

    client: Any
    """The connection to use instead of ``endpoints``: a `grpc.Channel`, a `grpc.aio.Channel`, or a
    client of python-etcd3 or one of its forks, whose auth token is used too. distjob does not close
    it.
    """

    def _for_forked_child(self) -> None:
        """Return None, because a forked child must not use grpcio."""


class _WithUnverifiedClient(_WithClient, frozen=True, kw_only=True):
    """Settings whose ``client`` is refused unless it leads to the cluster of ``endpoints``."""
