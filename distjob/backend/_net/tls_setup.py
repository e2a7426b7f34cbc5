"""The TLS context, socket and server name, which are the same for every store and Python."""

from __future__ import annotations

import socket
import ssl
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from distjob.errors import ConfigError


def client_context(
    section: str,
    ca_file: str,
    cert_file: str,
    key_file: str,
    password: str | Callable[[], str] | None = None,
) -> ssl.SSLContext:
    """Create a context that trusts only ``ca_file``, or the system's CAs if that is empty.

    Raises:
        ConfigError: A file cannot be read or has invalid content. The cause is an `OSError`.
    """
    for name, path in (("ca_file", ca_file), ("cert_file", cert_file), ("key_file", key_file)):
        try:
            if path:
                Path(path).read_bytes()
        except OSError as error:
            msg = f"{section}.{name}: {path} cannot be read: {error.strerror}"
            raise ConfigError(msg) from error
    try:
        context = ssl.create_default_context(cafile=ca_file or None)
    except ssl.SSLError as error:
        msg = f"{section}.ca_file: {ca_file} contains no PEM certificate ({error.reason})"
        raise ConfigError(msg) from error
    try:
        if cert_file:
            key = key_file or None  # The key may be in cert_file.
            context.load_cert_chain(cert_file, key, password or (lambda: ""))  # never prompt
    except ssl.SSLError as error:
        msg = (
            f"{section}.cert_file, {section}.key_file: expected a PEM certificate and its "
            f"unencrypted key in {cert_file} {key_file} "
            f"({error.reason or 'not PEM'})"
        )
        raise ConfigError(msg) from error
    # Python 3.13 turns both flags on. The first refuses the CA that `openssl req -x509` makes. The
    # second lets ca_file name an intermediate CA.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def wrap_socket(context: ssl.SSLContext, sock: socket.socket, **options: Any) -> ssl.SSLSocket:
    """Call ``context.wrap_socket``, and close the descriptor if that raises `OSError`.

    If the peer has already reset the connection, Python 3.11.7 raises without closing the new
    socket. That socket has taken the descriptor from ``sock``, and only the traceback refers to it.
    """
    try:
        return context.wrap_socket(sock, **options)
    except OSError as error:
        for frame, _ in traceback.walk_tb(error.__traceback__):
            if isinstance(abandoned := frame.f_locals.get("self"), ssl.SSLSocket):
                abandoned.close()
        raise


def server_name(host: str) -> str:
    """Return ``host`` as a certificate has it: in ASCII, without a final dot or an IPv6 zone."""
    if not host.isascii():
        with suppress(UnicodeError):  # the lookup or the handshake reports an invalid name
            host = host.encode("idna").decode()
    return host.partition("%")[0].removesuffix(".").lower()
