"""The messages and classes of the errors at connect, with which the tests compare real errors.

The manual lists no messages, so each message must name the cause or the remedy by itself.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from distjob.errors import DistjobError

_TEXTS_BY_ERROR = {
    "BackendUnavailable": (
        "server is running at this address",
        "cannot connect",
        "cannot be resolved",
        "the DNS server",
        "firewall",
        "no connection within",
        "any proxy in front of it",
        "the connection was closed",
        "answers HTTP 502",
        "answers HTTP 503",
        "answers HTTP 504",
        "has a gRPC route",
        "does not know this name",
        "wait until it is valid",
        "maxclients",
        "loading its data",
        "SCRIPT KILL",
        "is not serving requests",
        "look for a backup tool",
        "its free space",
        "no free inodes",
        "too many open files",
        "too many threads",
    ),
    "ConfigError": (
        "host name is not valid",
        "not a valid host name",
        "answers HTTP 401",
        "answers HTTP 403",
        "does not offer HTTP/2",
        "does not speak",
        "is not ZooKeeper",
        "use the client port",
        "the server uses TLS",
        "does not use TLS",
        "cannot be read",
        "no PEM certificate",
        "expected a PEM certificate",
        "to the CA that signed it",
        "use a name from the certificate",
        "renew the certificate",
        "requires a valid client certificate",
        "answers HTTP 400",
        "the TLS handshake failed",
        "authentication failed",
        "password was refused",
        "requires a login",
        "lacks a permission",
        "permission denied",
        "the settings choose the store",
        "distjob must control",
        "unixsocketperm",
        "set a password on the server",
        "lacks a command",
        "at the primary",
        "node of a Redis Cluster",
        "not configured for SASL",
        "maxSessionTimeout",
        "create the directory",
        "cannot write to",
        "run as the user of the controllers",
        "read-only file system",
        "a common group",
        "to a regular file",
        "must be a writable SQLite file",
        "to a separate file",
    ),
    "RecordError": ("is damaged",),
}
ERROR_BY_TEXT = {text: error for error, texts in _TEXTS_BY_ERROR.items() for text in texts}
"""The name of the error class for each part of a message that gives a cause or a remedy."""


@contextmanager
def documented() -> Iterator[None]:
    """Assert that an error in the block has a text of the table, and only texts of its class."""
    try:
        yield
    except DistjobError as error:
        listed = {name for text, name in ERROR_BY_TEXT.items() if text in str(error)}
        assert listed == {type(error).__name__}, f"the table has {listed} for {error!r}"  # noqa: PT017
        raise
