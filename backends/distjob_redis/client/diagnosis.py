"""Find out why a server has closed or ignored a client's first connection.

An outage and a wrong TLS setting look alike. A TLS port closes a plain connection, as a proxy
without a server does. A plain port ignores a TLS handshake, as a frozen server does. And when a
server rejects a client, redis-py's first write may fail before the reason is read. So the address
is probed with new connections, which send no password. The functions block.
"""

from __future__ import annotations

import contextlib
import socket
import ssl

from redis.exceptions import InvalidResponse, ResponseError

from distjob.backend._net.dialing import dial
from distjob.backend._net.names import ClientResolver, addresses_of
from distjob.backend._net.tls import speaks_tls
from distjob.backend._net.tls_setup import client_context, server_name, wrap_socket
from distjob.backend.connection import StoreError
from distjob.backend.transport import proxy_outage
from distjob_redis.faults import CLOSED_ADVICE, TLS, Address, FaultKind, is_timeout, to_fault
from distjob_redis.url import Url


def diagnose(error: Exception, address: Address, url: Url, timeout: float) -> StoreError | None:
    """Return the cause of the connect error ``error``, or None if the probes find none.

    The fault is ``permanent`` if the setup is wrong, so that a retry cannot help.

    Args:
        error: The error from redis-py.
        address: The server's host and port.
        url: The TLS settings.
        timeout: The seconds to wait for each step of a probe.
    """
    name = f"{address[0]}:{address[1]}"
    if url.tls and is_timeout(error) and _ping(address, timeout).startswith((b"+", b"-")):
        return TLS.mismatch(server_uses_tls=False).fault(f"Redis at {name}", FaultKind.LOST)
    is_invalid = isinstance(error, InvalidResponse)  # its text has only the reply's first byte
    if not is_invalid and to_fault(error, name, tls=url.tls).advice not in ("", CLOSED_ADVICE):
        return None  # the cause is known
    # A proxy replies and closes the connection. The client may have noticed only the close.
    reply = _ping(address, timeout, url if url.tls else None)
    if outage := proxy_outage(reply):
        return StoreError(f"Redis at {name}: {outage[0]}", outage[1], why=FaultKind.LOST)
    if is_invalid:
        return None
    if url.tls:
        fault = to_fault(_handshake(address, url, timeout) or error, name, tls=True)
        return fault if fault.permanent else None
    if reply.startswith((b"-DENIED", b"-ERR max number")):
        first_sentence = reply[1:].decode(errors="replace").split(".")[0].strip()
        return to_fault(ResponseError(first_sentence), name)
    if not reply.startswith((b"+", b"-")):
        with contextlib.suppress(OSError), _connect(address, timeout, None) as sock:
            if speaks_tls(lambda context: wrap_socket(context, sock).close()):
                return TLS.mismatch(server_uses_tls=True).fault(f"Redis at {name}", FaultKind.LOST)
    return None


def _ping(address: Address, timeout: float, tls: Url | None = None) -> bytes:
    """Send PING, and return the start of the reply, which is empty after an error."""
    with contextlib.suppress(OSError), _connect(address, timeout, tls) as sock:
        with contextlib.suppress(OSError):  # the server may have replied and closed already
            sock.sendall(b"PING\r\n")
        return sock.recv(200)
    return b""


def _handshake(address: Address, url: Url, timeout: float) -> OSError | None:
    """Make a TLS handshake, and return its error, if any."""
    try:
        with _connect(address, timeout, url) as sock:
            sock.recv(1)  # TLS 1.3 rejects a client's certificate only after the handshake
    except OSError as error:
        return error
    return None


def _connect(address: Address, timeout: float, tls: Url | None) -> socket.socket:
    """Open a connection. With ``tls``, use its client certificate and do not verify the server."""
    if tls is None:
        return _open_socket(address, timeout)
    password = tls.tls_options.get("ssl_password")
    context = client_context("redis", tls.ca_file, tls.cert_file, tls.key_file, password)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with _open_socket(address, timeout) as sock:  # the TLS socket takes over the descriptor
        return wrap_socket(
            context, sock, server_hostname=server_name(tls.server_name or address[0])
        )


def _open_socket(address: Address, timeout: float) -> socket.socket:
    sock, _ = dial(addresses_of(ClientResolver().resolve([address], timeout)[0]), timeout)
    sock.settimeout(timeout)
    return sock
