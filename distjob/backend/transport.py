"""Settings that network backends share: timeouts, secrets, TLS files and proxies.

This module imports no client library, so that settings can be validated without one.
"""

from __future__ import annotations

import re
import ssl
from ipaddress import ip_address
from typing import Annotated, Any

import msgspec

from distjob._util.redact import HIDDEN, is_secret, redacted
from distjob.backend._net.tls_setup import client_context, server_name
from distjob.backend.sections import InvalidSetting


def _text_meta(noun: str) -> msgspec.Meta:
    expected = f"{noun} of at most 4096 characters, none of them NUL"
    return msgspec.Meta(max_length=4096, pattern=r"^[^\x00]*\Z", extra={"right": expected})


File = Annotated[str, _text_meta("a path")]
Word = Annotated[str, _text_meta("text")]
Timeout = Annotated[
    float,
    msgspec.Meta(
        ge=0.01,
        le=60.0,
        description="Seconds to wait for a connection, and for each reply. At most session.ttl. "
        "Keep it at a fifth of that or less, or one lost reply can expire the session. The "
        "default is session.ttl if that is below 2.",
    ),
]
CaFile = Annotated[
    File, msgspec.Meta(description="TLS: the CA's certificate (PEM); empty: the system's CAs.")
]
CertFile = Annotated[
    File, msgspec.Meta(description="TLS: this client's certificate (PEM), if it needs one.")
]
KeyFile = Annotated[
    File,
    msgspec.Meta(description="TLS: the private key of `cert_file` (PEM). Keep it secret."),
]
TLS_FILES = ("ca_file", "cert_file", "key_file")
READABLE = "%s is reached without TLS: the password can be read on the way; %s"
"""The log format of the warning for a login without TLS. Arguments: server, advice."""


class Private(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A base class for settings whose repr hides secrets and omits default values.

    A field is secret if its name contains "pass", "pwd", "secret", "token", "credential" or
    "private", or if it has ``msgspec.Meta(extra={"secret": True})``. A password in a URL is hidden
    too.
    """

    def __rich_repr__(self) -> Any:
        """Yield the non-default fields with secrets hidden. Used by rich and by `__repr__`."""
        for field in msgspec.structs.fields(self):
            if (value := getattr(self, field.name)) != field.default:
                safe_value = redacted(value) if isinstance(value, str) else value
                yield field.name, HIDDEN if is_secret(field) else safe_value

    def __repr__(self) -> str:
        fields = ", ".join(f"{name}={value!r}" for name, value in self.__rich_repr__())
        return f"{type(self).__name__}({fields})"


def stays_here(host: str) -> bool:
    """Return whether ``host``, a name or an IP address, is a loopback address."""
    try:
        return server_name(host) == "localhost" or ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def check_tls_keys(settings: Any, section: str, *, tls: bool, how: str) -> None:
    """Check that TLS files are set only if TLS is on, and ``key_file`` only with ``cert_file``.

    Args:
        settings: A section with the fields in `TLS_FILES`.
        section: The name of the section, for the error message.
        tls: Whether TLS is enabled.
        how: How to enable TLS, for the error message.

    Raises:
        InvalidSetting: A key is set that would have no effect.
    """
    for name in TLS_FILES:
        if getattr(settings, name) and not tls:
            raise InvalidSetting(name, f"requires TLS: {how}")
    if settings.key_file and not settings.cert_file:
        raise InvalidSetting("key_file", f"requires {section}.cert_file: set both or neither")


def tls_context(settings: Any, section: str) -> ssl.SSLContext:
    """Create a TLS context that verifies the server's certificate chain and host name.

    Call it to check the files even if the client library loads them itself. Libraries report a
    broken file late, only in a log, or not at all.

    Args:
        settings: A section with the fields in `TLS_FILES`.
        section: The name of the section, for error messages.

    Raises:
        ConfigError: A file cannot be read or has invalid content.
    """
    return client_context(section, settings.ca_file, settings.cert_file, settings.key_file)


def proxy_outage(reply: bytes) -> tuple[str, str] | None:
    """Return a cause and advice if ``reply`` is an HTTP proxy's report that its server is down."""
    if found := re.match(rb"HTTP/1\.[01] (50[234])\b", reply):
        cause = f"a proxy answers HTTP {found[1].decode()}"
        return cause, "check that the server is running behind the proxy or load balancer"
    return None
