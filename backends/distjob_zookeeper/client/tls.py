"""TLS connections to ZooKeeper, with certificates that are read again for each of them."""

from __future__ import annotations

import errno
import logging
import socket
import ssl
from typing import Any

from distjob.backend._net.tls_setup import wrap_socket
from distjob.backend.transport import tls_context
from distjob.errors import ConfigError
from distjob_zookeeper.settings import ZookeeperSettings

log = logging.getLogger("distjob.zookeeper")


class TlsDialer:
    """Opens TLS connections. The constructor checks the files, and raises `ConfigError`."""

    def __init__(self, settings: ZookeeperSettings) -> None:
        self._settings = settings
        self._contexts = {True: tls_context(settings, "zookeeper")}
        """The last valid contexts, by their ``check_hostname``."""

    def connect(self, address: tuple[str, int], name: str, timeout: float) -> ssl.SSLSocket:
        """Connect to a server whose certificate must be for ``name``. Raises `OSError`."""
        try:
            return self._handshake(address, name, timeout)
        except ssl.SSLError as error:
            if "_" not in name or "ALERT_ILLEGAL_PARAMETER" not in str(error):
                raise
        # Java refuses a server name (SNI) with an underscore, and Python checks only a name that
        # it has sent. OpenSSL still verifies the chain.
        sock = self._handshake(address, None, timeout)
        certificate: dict[str, Any] = sock.getpeercert() or {}
        names = (
            text.lower() for kind, text in certificate.get("subjectAltName", ()) if kind == "DNS"
        )
        if name not in names:
            sock.close()
            msg = f"Hostname mismatch, certificate is not valid for {name!r}"
            raise ssl.SSLCertVerificationError(ssl.SSL_ERROR_SSL, msg)
        return sock

    def _handshake(
        self, address: tuple[str, int], name: str | None, timeout: float
    ) -> ssl.SSLSocket:
        context = self._context(check_hostname=name is not None)
        with socket.create_connection(address, timeout) as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return wrap_socket(context, sock, server_hostname=name)  # takes over the descriptor

    def _context(self, *, check_hostname: bool) -> ssl.SSLContext:
        try:
            context = tls_context(self._settings, "zookeeper")
        except (ConfigError, OSError) as error:  # the files may be in the middle of a rotation
            if check_hostname not in self._contexts:
                raise OSError(errno.EINVAL, str(error)) from error
            log.warning("%s; using the previous certificates", error)
        else:
            context.check_hostname = check_hostname
            self._contexts[check_hostname] = context
        return self._contexts[check_hostname]
