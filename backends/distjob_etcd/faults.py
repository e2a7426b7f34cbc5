"""Classification of gRPC and etcd errors, and the advice that is shown for each.

The most important decision is whether a failed write may have been applied. A write counts as not
applied only if etcd is known to have rejected it, or if it was never sent.
"""

from __future__ import annotations

import re
from enum import IntEnum
from typing import Literal, NamedTuple, TypeAlias

from distjob._util import failover
from distjob.backend.connection import StoreError


class Code(IntEnum):
    """The status codes of gRPC."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


Applied: TypeAlias = Literal["no", "unknown"]

PREFIX = "distjob/<namespace>/"
"""The prefix of all keys, for errors that do not know the namespace."""
_LOGIN_ADVICE = "the user or password was refused; check etcd.user and etcd.password"
_PERMISSION_ADVICE = (
    "the user's role needs readwrite on the prefix {prefix} "
    "(etcdctl role grant-permission ROLE readwrite --prefix=true {prefix})"
)
_CERTIFICATE_ADVICE = (
    "the server's certificate is not trusted; check etcd.ca_file and etcd.server_name"
)
_NO_SPACE = "database space exceeded"
_ADVICE_BY_ERROR: tuple[tuple[str, str], ...] = (
    # Pairs of a part of etcd's error text ("etcdserver: ...") and the advice for the user.
    ("authentication failed", _LOGIN_ADVICE),
    ("user name is empty", _LOGIN_ADVICE),
    ("invalid auth token", _LOGIN_ADVICE),
    ("invalid auth management", _LOGIN_ADVICE),
    ("revision of auth store is old", _LOGIN_ADVICE),
    ("user name not found", _LOGIN_ADVICE),
    ("permission denied", _PERMISSION_ADVICE),
    (_NO_SPACE, "the store is full (NOSPACE); compact, defragment, and disarm the alarm"),
    ("request is too large", "raise etcd's --max-request-bytes to its default of 1.5 MiB"),
    ("too many operations", "a commit wakes too many sessions; raise etcd's --max-txn-ops"),
    ("too many requests", "the server is overloaded"),
    ("no leader", "a majority of the members must be running and able to reach each other"),
    ("not supported for learner", "list only voting members in etcd.endpoints"),
)
_STALE_TOKEN = ("invalid auth token", "revision of auth store is old", "user name is empty")
_WRONG_PROTOCOL = re.compile(
    "Socket closed|reset by peer|Handshake read failed|HTTP/2|WRONG_VERSION"
)
"""Matches grpcio's errors for a port that speaks another protocol, such as TLS instead of plain."""
_TLS_ADVICE = "make etcd.endpoints begin with https:// if, and only if, the members use TLS"
_DNS_ERRORS = ("DNS resolution failed", "errors resolving")
_CONNECT_ERRORS = ("failed to connect to all addresses", *_DNS_ERRORS)
"""The beginnings of grpcio's errors for a request that had no connection, in all its releases."""
UNREACHABLE_ADVICE = "check that etcd is running and that etcd.endpoints is correct"
DNS_ADVICE = "check the host names in etcd.endpoints, and this host's DNS"
SILENT_ADVICE = "check that etcd is running, and that no firewall drops its traffic"
CUT_ADVICE = "check that etcd is running behind the proxy or load balancer, if there is one"
NOT_ETCD_ADVICE = "use the client port of etcd in etcd.endpoints; a proxy must forward gRPC"
ROUTE_ADVICE = "check etcd.endpoints, and that the proxy has a gRPC route to a running etcd"
FILE_ADVICE = "correct the file or the setting"
_CLIENT_CERTIFICATE_ADVICE = (
    "if it requires a client certificate, set etcd.cert_file and etcd.key_file to one that its CA "
    "has signed; otherwise see its log"
)
_DENIED_ADVICE = "allow this client's address or certificate in the proxy, without an HTTP login"
_HTTP_REFUSALS = {
    **dict.fromkeys(("400", "495", "496"), _CLIENT_CERTIFICATE_ADVICE),
    **dict.fromkeys(("401", "403", "407"), _DENIED_ADVICE),
}
"""The advice for each HTTP status with which a proxy refuses a client until it is reconfigured.

Any other status may pass. For example, Traefik answers 404 until it has found the route.
"""
_GRPCIO_HTTP_STATUS = re.compile(r"Received http2 header with status: (\d+)")
_OTHER_SERVICE = re.compile("unknown (service|method)|Method not found")
"""Matches the UNIMPLEMENTED of a gRPC server. A proxy without a route may send that code too."""
_NO_LEADER = "etcdserver: no leader"
_REJECTION_CODES = frozenset(
    {
        Code.INVALID_ARGUMENT,
        Code.NOT_FOUND,
        Code.ALREADY_EXISTS,
        Code.PERMISSION_DENIED,
        Code.UNAUTHENTICATED,
        Code.FAILED_PRECONDITION,
        Code.OUT_OF_RANGE,
        Code.RESOURCE_EXHAUSTED,
    }
)
_CODES_LOST_BY_PROXY = {
    "etcdserver: requested lease not found": Code.NOT_FOUND,
    "etcdserver: permission denied": Code.PERMISSION_DENIED,
    "etcdserver: invalid auth token": Code.UNAUTHENTICATED,
    "etcdserver: user name is empty": Code.INVALID_ARGUMENT,
    "etcdserver: revision of auth store is old": Code.INVALID_ARGUMENT,
    "etcdserver: authentication failed, invalid user ID or password": Code.INVALID_ARGUMENT,
    "etcdserver: authentication is not enabled": Code.FAILED_PRECONDITION,
    "etcdserver: request is too large": Code.INVALID_ARGUMENT,
    "etcdserver: too many operations in txn request": Code.INVALID_ARGUMENT,
    f"etcdserver: mvcc: {_NO_SPACE}": Code.RESOURCE_EXHAUSTED,
}
"""The codes of etcd's rejections. ``etcd grpc-proxy`` forwards their text with the code UNKNOWN."""


class Failure(NamedTuple):
    """The gRPC status code and error text of a failed request."""

    code: Code
    text: str
    before_send: bool = False
    """Whether the server certainly did not process the request.

    Only distjob's own gRPC client (its "channel") can know this; grpcio does not say.
    """
    advice: str = ""
    """The advice for the user, if the cause is known and is not a rejection by etcd."""
    permanent: bool = False
    """Whether connecting fails until the operator changes something."""
    was_accepted: bool = False
    """For a request that timed out before it was sent: whether the server was connected."""

    @classmethod
    def from_status(cls, code: Code, text: str) -> Failure:
        """Return the failure for a gRPC status, with the code that etcd itself has sent."""
        if http := _GRPCIO_HTTP_STATUS.search(text):
            return cls.from_http(http[1])
        if code is Code.UNIMPLEMENTED:
            if _OTHER_SERVICE.search(text):
                return cls(code, text, advice=NOT_ETCD_ADVICE, permanent=True)
            return cls(code, text or "the method is not implemented", advice=ROUTE_ADVICE)
        return cls(_CODES_LOST_BY_PROXY.get(text, code) if code is Code.UNKNOWN else code, text)

    @classmethod
    def from_http(cls, status: str) -> Failure:
        """Return the failure for a response that has an HTTP status, but no gRPC status.

        No status proves that a write was not applied, because the proxy may have forwarded it.
        """
        text, advice = f"a proxy answers HTTP {status}", _HTTP_REFUSALS.get(status, ROUTE_ADVICE)
        return cls(Code.UNAVAILABLE, text, advice=advice, permanent=status in _HTTP_REFUSALS)

    @property
    def rejected(self) -> bool:
        """Whether etcd itself rejected the request, as opposed to a transport error."""
        from_etcd = self.text.startswith("etcdserver: ") or "etcdserver: " in self.text[:60]
        return from_etcd and (self.code in _REJECTION_CODES or self.text == _NO_LEADER)

    @property
    def unsent(self) -> bool:
        """Whether the request was certainly never sent, usually for lack of a connection."""
        return self.before_send or (
            self.code is Code.UNAVAILABLE and self.text.startswith(_CONNECT_ERRORS)
        )

    @property
    def unchanged(self) -> bool:
        """Whether the request certainly changed nothing.

        A quota error does not count. The Put, Txn or LeaseGrant that exceeds the quota is applied
        and then rejected. Later ones are rejected without being applied, but with the same error
        text (see `distjob_etcd.store_connection`).
        """
        return self.unsent or (self.rejected and not self.quota_exceeded)

    @property
    def quota_exceeded(self) -> bool:
        """Whether etcd rejected the request because its storage quota is exceeded."""
        return self.rejected and _NO_SPACE in self.text

    @property
    def disconnected(self) -> bool:
        """Whether the connection was lost while the request was in flight."""
        return self.code is Code.UNAVAILABLE and not self.rejected and not self.unsent

    @property
    def lost_reply(self) -> bool:
        """Whether a connection was made, but was closed or stayed silent."""
        if self.unsent:
            return self.was_accepted or self.advice == CUT_ADVICE
        return self.disconnected or self.code is Code.DEADLINE_EXCEEDED

    @property
    def try_next_member(self) -> bool:
        """Whether the request might succeed on another member."""
        return not self.rejected or self.text == _NO_LEADER or "learner" in self.text

    def suggests_election(self, endpoints: int) -> bool:
        """Return whether a member runs, but may lack a leader, given the number of endpoints."""
        if self.unsent or self.advice or self.permanent:  # no member was reached
            return False
        if self.code is Code.UNAVAILABLE and self.text.startswith("etcdserver: "):
            return True  # such as "no leader", "leader changed" or "request timed out"
        # A follower forwards requests to a dead leader until its election timeout.
        return endpoints > 1 and (self.code is Code.DEADLINE_EXCEEDED or self.disconnected)

    @property
    def stale_token(self) -> bool:
        """Whether the auth token is missing or outdated, so that logging in again may help."""
        return self.rejected and any(part in self.text for part in _STALE_TOKEN)

    @property
    def forbidden(self) -> bool:
        """Whether the user is authenticated but lacks a key permission or the role root."""
        return self.rejected and _advice(self.text) == _PERMISSION_ADVICE

    @property
    def auth_off(self) -> bool:
        """Whether a login failed because the server has authentication turned off."""
        off = "authentication is not enabled"
        return self.code is Code.FAILED_PRECONDITION and off in self.text

    @property
    def lease_ended(self) -> bool:
        """Whether the lease no longer exists."""
        return self.code is Code.NOT_FOUND and "lease not found" in self.text

    @property
    def request_too_large(self) -> bool:
        """Whether the request exceeded the server's size limit."""
        return self.rejected and "request is too large" in self.text

    @property
    def too_many_operations(self) -> bool:
        """Whether a transaction exceeded the server's ``--max-txn-ops``."""
        return self.rejected and "too many operations" in self.text

    @property
    def response_too_large(self) -> bool:
        """Whether the response exceeded the size limit of the user's channel and was discarded."""
        return self.code is Code.RESOURCE_EXHAUSTED and "larger than max" in self.text

    @property
    def untrusted(self) -> bool:
        """Whether grpcio has rejected the server's certificate."""
        return "CERTIFICATE_VERIFY_FAILED" in self.text or "Hostname Verification" in self.text

    def fault(self, where: str, *, change: bool, prefix: str = PREFIX) -> EtcdError:
        """Convert this failure to an `EtcdError` with advice for the user.

        Args:
            where: The member's address.
            change: Whether the request was a write.
            prefix: The key prefix on which the user's role needs permissions.
        """
        text, advice = f"etcd at {where}: {self.text}", ""
        if self.before_send or self.advice:
            advice = self.advice
        elif self.rejected:
            advice = _advice(self.text).format(prefix=prefix)
        elif self.untrusted:
            advice = _CERTIFICATE_ADVICE
        else:
            text = f"etcd at {where}: {self.code.name.lower().replace('_', ' ')}: {self.text}"
            if self.text.startswith(_DNS_ERRORS):
                advice = DNS_ADVICE
            elif self.unsent:
                advice = _TLS_ADVICE if _WRONG_PROTOCOL.search(self.text) else UNREACHABLE_ADVICE
            elif self.code is Code.DEADLINE_EXCEEDED:
                advice = "check the network and the load of etcd, or raise etcd.timeout"
        permanent = (
            self.permanent
            or self.untrusted
            or (self.rejected and _advice(self.text) in (_LOGIN_ADVICE, _PERMISSION_ADVICE))
        )
        applied: Applied = "unknown" if change and not self.unchanged else "no"
        return EtcdError(self, text, advice, applied=applied, permanent=permanent)


class EtcdError(StoreError):
    """A `StoreError` that keeps the `Failure` that caused it.

    ``applied`` says whether a write may have been applied. ``permanent`` marks a problem that a
    retry cannot fix, such as a wrong password.
    """

    def __init__(
        self, failure: Failure, text: str, advice: str, *, applied: Applied, permanent: bool
    ) -> None:
        super().__init__(text, advice, applied=applied, permanent=permanent)
        self.failure, self.full = failure, failure.quota_exceeded
        # A cluster without a leader is down, although a member replies. DATA_LOSS: a CORRUPT alarm.
        self.refused = failure.code is Code.DATA_LOSS or (
            failure.rejected and failure.text != _NO_LEADER
        )
        if failure.lost_reply:
            failover.mark(self, "lost reply")


CANCELLED = Failure(Code.CANCELLED, "the client cancelled the call or closed its channel")
ENDED = Failure(Code.UNAVAILABLE, "the watch stream ended")
NO_LEADER = Failure(Code.UNAVAILABLE, _NO_LEADER)
EXPIRED = Failure(
    Code.DEADLINE_EXCEEDED,
    "timed out before the request was sent",
    before_send=True,
    advice="check the network and the load of etcd",
)


def no_reply(seconds: float) -> Failure:
    """Return the failure of a request that was sent, and timed out after ``seconds``."""
    return Failure(Code.DEADLINE_EXCEEDED, f"no reply within {seconds:.1f} s")


def channel_closed(where: str, error: Exception) -> StoreError:
    """Return the fault for a call on a closed channel. Nothing was sent.

    grpcio reports this case with a ValueError or UsageError instead of an RpcError.
    """
    return StoreError(f"etcd at {where}: the channel was closed: {error}")


def watch_refused(where: str, reason: str, prefix: str) -> StoreError:
    """Return the fault for a watch that etcd cancelled because the user may not read the keys."""
    return StoreError(
        f"etcd at {where}: {reason}", _PERMISSION_ADVICE.format(prefix=prefix), permanent=True
    )


def _advice(text: str) -> str:
    return next(
        (advice for part, advice in _ADVICE_BY_ERROR if part in text), "the request was rejected"
    )
