"""Conversion of redis-py's errors to `Fault`.

A fault says whether a write may have been executed (``made``), whether the setup is wrong so that a
retry cannot help (``unfit``), and what the operator should do. Its ``why`` tells the backend how to
react, for example to rediscover the primary.
"""

from __future__ import annotations

import re
import ssl
from enum import Enum, auto
from typing import Literal, NamedTuple, TypeAlias

from redis.exceptions import (
    AskError,
    InvalidResponse,
    MovedError,
    NoScriptError,
    ResponseError,
)
from redis.exceptions import TimeoutError as RedisTimeout

from distjob.backend.source import Fault

Address: TypeAlias = tuple[str, int]


class FaultKind(Enum):
    """The kinds of fault that the backend handles itself; stored in ``Fault.why``."""

    LOST = auto()
    """The server did not respond, or is no longer the primary."""
    NO_SCRIPT = auto()
    """The script is not in the server's script cache."""
    DAMAGED = auto()
    """One of distjob's keys holds foreign or corrupt data."""


class Redirection(NamedTuple):
    """A MOVED or ASK reply: the command was not executed, because another node has the slot."""

    to: Address
    moved: bool
    """True for MOVED (permanent). False for ASK (this command only, while the slot migrates)."""
    slot: int


class _ErrorRule(NamedTuple):
    """The handling of one kind of error reply.

    ``pattern`` is searched in the exception's class name and in the server's text. The text is
    needed because redis-py uses no specific class for errors inside a script.
    """

    pattern: str
    advice: str
    why: FaultKind | None = None
    unfit: bool = False


_ERROR_RULES = (
    _ErrorRule(
        "AuthenticationError|NOAUTH",
        "authentication failed: set the user and password in redis.url, or in redis.user and "
        "redis.password; for sentinels, in redis.sentinel",
        unfit=True,
    ),
    _ErrorRule(
        "NoPermissionError|ACL failure|can't run this command",
        "the ACL user lacks a permission: grant the permissions in deploy/redis/users.acl",
        unfit=True,
    ),
    _ErrorRule(
        "ReadOnlyError|READONLY",
        "this is a read-only replica: point redis.url at the primary, or use redis.sentinel",
        FaultKind.LOST,
    ),
    _ErrorRule("OutOfMemoryError|OOM", "the server is out of memory: raise maxmemory or free some"),
    _ErrorRule(
        "BusyLoadingError|LOADING", "the server is loading its data: retry later", FaultKind.LOST
    ),
    _ErrorRule("NOREPLICAS", "too few replicas are connected (min-replicas-to-write)"),
    _ErrorRule("MISCONF", "the server cannot write to its disk and refuses writes: see its log"),
    _ErrorRule("TryAgainError|TRYAGAIN", "the slot is being migrated: retry later"),
    _ErrorRule("ClusterDownError|CLUSTERDOWN", "see CLUSTER INFO", FaultKind.LOST),
    _ErrorRule("WRONGTYPE|DAMAGED", "one of distjob's keys holds other data", FaultKind.DAMAGED),
    _ErrorRule(
        "cluster support disabled",
        "the server is not a node of a cluster: use redis.url instead of redis.cluster",
        unfit=True,
    ),
    _ErrorRule(
        "unknown command 'SENTINEL'",
        "the server is not a sentinel: redis.sentinel.hosts must list sentinels, not data servers",
        unfit=True,
    ),
    _ErrorRule(
        "DB index is out of range",
        "the server has no database of that number: use one below its `databases` setting "
        "(default 16) in redis.url (redis://host:port/number) or redis.db",
        unfit=True,
    ),
    _ErrorRule(
        "No such master with that name",
        "no sentinel knows a primary of this name: set redis.sentinel.name to the name in the "
        "sentinels' configuration (sentinel monitor NAME)",
        unfit=True,
    ),
)
_WRONG_PROTOCOL_ADVICE = (
    "the server does not speak the Redis protocol: check the host and port, and whether it "
    "expects TLS (rediss://, or redis.tls)"
)
_UNREACHABLE = re.compile(
    "connecting to .*(refused|Connect call failed|not known|No route|unreachable|No such file)"
)
_CLOSED_BY_SERVER = re.compile("reset by peer|closed by server|Broken pipe")
_ENABLE_TLS_ADVICE = (
    "if the server uses TLS, begin redis.url with rediss://, or set redis.tls to true"
)
_HANDSHAKE_TIMEOUT_ADVICE = (
    "check that this port uses TLS; a server without TLS does not answer the handshake"
)
_UNTRUSTED_ADVICE = (
    "the server's certificate is not trusted: set redis.ca_file to the CA that signed it, and use "
    "the host name in the certificate"
)


def to_fault(
    error: Exception,
    name: str,
    *,
    is_write: bool = False,
    host: str = "localhost",
    tls: bool = False,
) -> Fault:
    """Convert an error from redis-py or the socket to a `Fault`.

    Args:
        error: The exception.
        name: The server's name, for the message.
        is_write: Whether a write had been sent. A connection error then has an unknown outcome.
        host: The server's host, used for a redirection that names only a port.
        tls: Whether the connection uses TLS.
    """
    text = f"Redis at {name}: {error}"
    if isinstance(error, NoScriptError):
        return Fault(text, why=FaultKind.NO_SCRIPT)
    if isinstance(error, AskError):  # MovedError, too
        to = error.host or host, error.port
        return Fault(text, why=Redirection(to, isinstance(error, MovedError), error.slot_id))
    is_error_reply = isinstance(error, ResponseError)
    # Match the text of error replies only: a connection error may contain any host name.
    searched = f"{type(error).__name__} {error if is_error_reply else ''}"
    for rule in _ERROR_RULES:
        if re.search(rule.pattern, searched):
            return Fault(text, rule.advice, why=rule.why, unfit=rule.unfit)
    if is_error_reply:
        return Fault(text, "the server rejected a command")
    applied: Literal["no", "unknown"] = "unknown" if is_write else "no"
    if isinstance(error, InvalidResponse) or _is_caused_by(error, ssl.SSLError):
        untrusted = _is_caused_by(error, ssl.SSLCertVerificationError)
        return Fault(
            text,
            _UNTRUSTED_ADVICE if untrusted else _WRONG_PROTOCOL_ADVICE,
            made=applied,
            unfit=True,
        )
    advice = ""
    if _UNREACHABLE.search(str(error)):
        advice = "check that the server is running at this address"
    if tls and isinstance(error, RedisTimeout) and "connecting" in str(error):
        advice = _HANDSHAKE_TIMEOUT_ADVICE
    return Fault(text, advice, why=FaultKind.LOST, made=applied)


def add_tls_advice(fault: Fault) -> None:
    """Add advice about TLS if the server closed a new plain-text connection without a reply."""
    if not fault.advice and _CLOSED_BY_SERVER.search(fault.text):
        fault.advice = _ENABLE_TLS_ADVICE


def _is_caused_by(error: BaseException, kind: type[BaseException]) -> bool:
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, kind):
        cause = cause.__cause__ or cause.__context__
    return cause is not None
