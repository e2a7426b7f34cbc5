"""Converts kazoo's errors to a `StoreError`, with the outcome of a write and advice."""

from __future__ import annotations

import struct
from typing import Literal

from kazoo.exceptions import (
    AuthFailedError,
    BadArgumentsError,
    BadVersionError,
    ConnectionClosedError,
    InvalidACLError,
    KazooException,
    NoAuthError,
    NodeExistsError,
    NoNodeError,
    NotEmptyError,
    NotReadOnlyCallError,
    QuotaExceededError,
    RolledBackError,
    SessionClosedRequireSaslError,
    SessionExpiredError,
    SessionMovedError,
    ThrottledOpError,
    UnimplementedError,
)
from kazoo.handlers.threading import KazooTimeoutError

from distjob._util import failover
from distjob.backend._net.tls import Cause
from distjob.backend.connection import StoreError

EXPECTED_ERRORS = (NoNodeError, NodeExistsError, BadVersionError, NotEmptyError)
"""Errors that are normal results of a request. They are returned to the caller, not raised."""
ERRORS = (KazooException, KazooTimeoutError, RuntimeError, struct.error)
"""All errors that a kazoo request can raise. The last two come from a malformed response."""
_DENIED = (NoAuthError, AuthFailedError, InvalidACLError, SessionClosedRequireSaslError)
_REFUSED = (
    *_DENIED,
    *EXPECTED_ERRORS,
    BadArgumentsError,
    NotReadOnlyCallError,
    QuotaExceededError,
    RolledBackError,
    ThrottledOpError,
    UnimplementedError,
)
_UNCHANGED = (*_REFUSED, SessionExpiredError, SessionMovedError)
"""The errors after which the request was certainly not applied."""
CLOSED_BY_SERVER_ADVICE = (
    "this host may have more connections to the server than maxClientCnxns allows (default: 60); "
    "raise that limit or close some. A server without a majority also closes connections, and so "
    "does a proxy whose servers are down"
)
"""The advice for a server that closes connections without a response."""
UNREACHABLE_ADVICE = "check zookeeper.hosts, and that a majority of the servers is up"
LOGIN_REFUSED = Cause(
    "the user or password was refused",
    "check zookeeper.user and zookeeper.password; with auth: sasl, servers from 3.9 on need "
    "-Dzookeeper.fips-mode=false",
    permanent=True,
)
_SASL_PROVIDER = "authProvider.sasl=org.apache.zookeeper.server.auth.SASLAuthenticationProvider"
NO_SASL = Cause(
    "the server is not configured for SASL",
    f"give it a JAAS configuration with this user and {_SASL_PROVIDER}, or set zookeeper.auth to "
    "digest",
    permanent=True,
)


def to_fault(
    error: BaseException, where: str, reason: str, waited: float, *, change: bool
) -> StoreError:
    """Convert a kazoo error to a `StoreError`, whose ``applied`` says whether a write may have been
    applied.

    Rejected credentials and missing permissions are marked ``permanent``, which makes
    them a configuration error at connect.

    Args:
        error: The error that a request raised.
        where: The servers, for the message.
        reason: A suffix for the message, such as kazoo's last warning.
        waited: The seconds since the request was made, for the message.
        change: Whether the request was a write.
    """
    message, advice = f"{where}: {type(error).__name__} {error}".rstrip() + reason, ""
    if isinstance(error, KazooTimeoutError):
        message = f"{where} did not answer within {waited:.1f} s{reason}"
    elif isinstance(error, AuthFailedError):
        message, advice = f"{where}: {LOGIN_REFUSED.text}", LOGIN_REFUSED.advice
    elif isinstance(error, SessionClosedRequireSaslError):
        message = f"{where}: the server requires a login"
        advice = "set zookeeper.user, zookeeper.password and the zookeeper.auth that it enforces"
    elif isinstance(error, InvalidACLError):
        message = f"{where}: permission denied ({type(error).__name__})"
        advice = f"the server cannot put this login in an ACL; for SASL, it needs {_SASL_PROVIDER}"
    elif isinstance(error, _DENIED):
        message = f"{where}: permission denied ({type(error).__name__})"
        advice = (
            "use the same user and password as the other controllers of this namespace, or "
            'follow "Set or change the password" in docs/reference/stores/zookeeper.md'
        )
    elif isinstance(error, QuotaExceededError):
        message = f"{where}: a quota is exceeded"
        advice = "run listquota in zkCli.sh on /distjob, its ancestors and its descendants"
    # After ConnectionClosedError, kazoo may still send a request that it had queued.
    unchanged = isinstance(error, _UNCHANGED) and not isinstance(error, ConnectionClosedError)
    applied: Literal["no", "unknown"] = "unknown" if change and not unchanged else "no"
    fault = StoreError(message, advice, applied=applied, permanent=isinstance(error, _DENIED))
    fault.refused = isinstance(error, _REFUSED)
    if not fault.refused:
        failover.mark(fault, "lost reply")
    return fault
