"""Open a socket to an etcd member, and classify the ways in which that can fail.

Every attempt resolves the name and reads the TLS files again. An attempt succeeds when the server
has begun to speak HTTP/2, because with TLS 1.3 a server rejects a client certificate only after the
client's handshake has finished.

A failure is permanent only if the server has said what is wrong. A connection that is closed
without a reply may be an outage behind a proxy, but etcd also does that if one side uses TLS and
the other does not. To tell these apart, the same address is tried once with the other protocol.
That probe carries no request and no password. A second kind of probe reads a certificate that is
not trusted, because it may be the placeholder of a proxy that has not found its route yet.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import ssl
from collections.abc import Callable, Sequence
from functools import partial
from typing import TypeAlias, TypeVar

import msgspec

from distjob._util import clock
from distjob.backend._net import tls
from distjob.backend._net.dialing import Dialed, dial
from distjob.backend._net.names import Address, ClientResolver, as_host, explain_lookup
from distjob.backend._net.tls_setup import server_name, wrap_socket
from distjob.backend.transport import proxy_outage, tls_context
from distjob.errors import ConfigError
from distjob_etcd import faults
from distjob_etcd.faults import Code, Failure
from distjob_etcd.settings import EtcdSettings

T = TypeVar("T")
Wait: TypeAlias = Callable[[socket.socket, int, float], object]
"""Waits at most some seconds for `select.poll` events of a socket. It may return early."""

_GREETING = "waiting for the server's first reply"
_RESOLVING = "resolving the name"
READ_SIZE = 1 << 16
"""More than a TLS record, so that no decrypted data remains where `select.poll` cannot see it."""
_POLL_INTERVAL = 0.01
"""Seconds between two checks of the earlier attempts, while several addresses are being tried."""
_SETTINGS_FRAME = b"\x04\x00\x00\x00\x00\x00"
"""Bytes 3 to 8 of the first frame of every HTTP/2 server."""
_PLACEHOLDERS = (b"TRAEFIK DEFAULT CERT", b"Kubernetes Ingress Controller Fake Certificate")
"""The common names of the certificates that proxies present for a name without a route."""
_TLS = tls.TlsDiagnosis(
    "etcd",
    names="etcd.endpoints or etcd.server_name",
    turn_on="use https:// in etcd.endpoints",
    turn_off="remove https:// from etcd.endpoints, or turn on TLS in etcd",
)


class DialError(Exception):
    """No connection was made. ``failure`` has the cause and the advice."""

    def __init__(self, text: str, advice: str, permanent: bool = False) -> None:
        super().__init__(text)
        self.failure = Failure(
            Code.UNAVAILABLE, text, before_send=True, advice=advice, permanent=permanent
        )


class Dialer:
    """Connects to the endpoint ``name``, which is ``host:port``."""

    def __init__(self, name: str, settings: EtcdSettings) -> None:
        host, _, port = name.rpartition(":")
        self._host, self._port = host.strip("[]"), int(port)
        self._settings = settings
        self._server_name = server_name(settings.server_name or self._host)
        self._resolver = ClientResolver()
        self.step = "connecting"
        """The step of the latest attempt, for the message after a timeout."""

    @property
    def authority(self) -> str:
        """The value of HTTP/2's ``:authority`` header."""
        name = self._server_name
        return f"[{name}]:{self._port}" if ":" in name else f"{name}:{self._port}"

    @property
    def was_accepted(self) -> bool:
        """Whether the latest attempt has made its TCP connection, and any TLS handshake."""
        return self.step == _GREETING

    def advice(self, otherwise: str) -> str:
        """Return the advice for a failed attempt. It names DNS if that may be the cause."""
        if problem := self._resolver.problems.get((self._host, self._port)):
            return f"{problem}; {otherwise}"
        return faults.DNS_ADVICE if self.step == _RESOLVING else otherwise

    def dial(self, preface: bytes, wait: Wait) -> tuple[socket.socket, bytes]:
        """Connect and send ``preface``. Return the non-blocking socket and the first bytes read.

        Raises:
            DialError: The attempt failed.
            TimeoutError: The server did not answer within the timeout of the settings.
        """
        context = self._context() if self._settings.secure else None
        addresses = self._resolve()
        deadline = clock.monotonic() + self._settings.timeout
        errors: list[DialError | TimeoutError] = []
        # A silent server leaves time for one more. The next attempt begins with the others.
        share = self._settings.timeout / min(len(addresses), 2)
        while addresses and (seconds := deadline - clock.monotonic()) > 0:
            self.step = "connecting"
            try:
                sock, address = _connect(addresses, seconds, wait)
            except TimeoutError as error:
                errors.append(error)
                break
            except OSError as error:
                text = f"cannot connect ({error.strerror})"
                errors.insert(0, DialError(text, self.advice(faults.UNREACHABLE_ADVICE)))
                break
            addresses.remove(address)
            # Even if this attempt succeeds: the next one is made because this connection failed.
            self._resolver.try_last(as_host(address))
            try:
                return self._greet(_Attempt(sock, address, preface, wait, share), context)
            except (DialError, TimeoutError) as error:
                errors.append(error)
        # "localhost" may be refused on IPv6 and show the real problem on IPv4.
        permanent = (e for e in errors if isinstance(e, DialError) and e.failure.permanent)
        raise next(permanent, errors[-1] if errors else TimeoutError())

    def _context(self) -> ssl.SSLContext:
        settings = self._settings
        if not settings.ca_file and (roots := os.environ.get("GRPC_DEFAULT_SSL_ROOTS_FILE_PATH")):
            settings = msgspec.structs.replace(settings, ca_file=roots)
        try:
            context = tls_context(settings, "etcd")
        except (ConfigError, OSError) as error:
            raise DialError(str(error), faults.FILE_ADVICE, permanent=True) from None
        context.set_alpn_protocols(["h2"])
        return context

    def _resolve(self) -> list[Address]:
        """Return the addresses of the name. Those that were tried most recently come last."""
        self.step, host = _RESOLVING, (self._host, self._port)
        [found] = self._resolver.resolve([host], self._settings.timeout)
        if isinstance(found, Exception):
            raise DialError(*explain_lookup(host, found, "etcd.endpoints"))
        return found

    def _greet(
        self, attempt: _Attempt, context: ssl.SSLContext | None
    ) -> tuple[socket.socket, bytes]:
        with contextlib.ExitStack() as closing:
            closing.callback(attempt.close)
            try:
                if context is not None:
                    self.step = "in the TLS handshake"
                    attempt.start_tls(context, self._server_name)
                self.step = _GREETING
                reply = attempt.greet()
            except TimeoutError:
                raise
            except OSError as error:
                cause = self._placeholder(attempt, error) or _TLS.explain(error)
                raise DialError(*(cause or self._closed_early(attempt))) from None
            except ValueError as error:
                text = f"the TLS server name is invalid ({error})"
                raise DialError(text, "correct etcd.server_name", permanent=True) from None
            if reply.startswith(tls.ALERT):
                raise DialError(*_TLS.mismatch(server_uses_tls=True))
            if outage := proxy_outage(reply):
                raise DialError(*outage)
            if reply[3:9] != _SETTINGS_FRAME:
                text = f"the server does not speak gRPC; its reply begins with {reply[:24]!r}"
                raise DialError(text, faults.NOT_ETCD_ADVICE, permanent=True)
            closing.pop_all()
            return attempt.socket, reply

    def _placeholder(self, attempt: _Attempt, error: OSError) -> tls.Cause | None:
        """Return the cause if ``error`` is about a proxy's placeholder certificate."""
        if not isinstance(error, ssl.SSLCertVerificationError):
            return None
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        with contextlib.suppress(OSError):
            attempt.reconnect()
            secure = attempt.start_tls(context, self._server_name)
            certificate = secure.getpeercert(binary_form=True) or b""
            if any(name in certificate for name in _PLACEHOLDERS):
                return tls.Cause("a proxy presents its default certificate", faults.ROUTE_ADVICE)
        return None

    def _closed_early(self, attempt: _Attempt) -> tls.Cause:
        """Return the cause of a connection that was closed without a reply."""
        secure = self._settings.secure
        with contextlib.suppress(OSError):
            attempt.reconnect()
            if secure and attempt.greet()[3:9] == _SETTINGS_FRAME:
                return _TLS.mismatch(server_uses_tls=False)
            if not secure and tls.speaks_tls(partial(attempt.start_tls, name=self._server_name)):
                return _TLS.mismatch(server_uses_tls=True)
        return tls.Cause(f"the connection was closed while {self.step}", faults.CUT_ADVICE)


def _connect(addresses: Sequence[Address], timeout: float, wait: Wait) -> Dialed:
    """Connect to one of ``addresses``. Raises `OSError`."""

    def wait_for_latest(sockets: Sequence[socket.socket], seconds: float) -> None:
        limit = seconds if len(sockets) == 1 else _POLL_INTERVAL
        wait(sockets[-1], select.POLLOUT, min(seconds, limit))

    return dial(addresses, timeout, wait_for_latest)


class _Attempt:
    """The steps on a new TCP connection, which must all finish within ``seconds``."""

    def __init__(
        self, sock: socket.socket, address: Address, preface: bytes, wait: Wait, seconds: float
    ) -> None:
        self.socket = sock
        self._address = address
        self._preface = preface
        self._wait = wait
        self._deadline = clock.monotonic() + seconds

    def reconnect(self) -> None:
        self.close()
        self.socket, _ = _connect([self._address], self._deadline - clock.monotonic(), self._wait)

    def start_tls(self, context: ssl.SSLContext, name: str) -> ssl.SSLSocket:
        self.socket = secure = wrap_socket(
            context, self.socket, server_hostname=name, do_handshake_on_connect=False
        )
        self._finish(secure.do_handshake, select.POLLIN)
        return secure

    def greet(self) -> bytes:
        """Send the preface of HTTP/2, and return the beginning of the reply."""
        with contextlib.suppress(OSError):  # a TLS alert that explains the error may be readable
            self.socket.sendall(self._preface)  # it fits into an empty send buffer
        reply = b""
        while len(reply) < 9 and not reply.startswith(tls.ALERT):
            if not (data := self._finish(partial(self.socket.recv, READ_SIZE), select.POLLIN)):
                raise ConnectionResetError
            reply += data
        return reply

    def close(self) -> None:
        self.socket.close()

    def _finish(self, operation: Callable[[], T], event: int) -> T:
        """Repeat a non-blocking ``operation`` until it succeeds or the deadline passes."""
        while True:
            try:
                return operation()
            except ssl.SSLWantWriteError:
                awaited = select.POLLOUT
            except (BlockingIOError, ssl.SSLWantReadError):
                awaited = event
            if (seconds := self._deadline - clock.monotonic()) <= 0:
                raise TimeoutError
            self._wait(self.socket, awaited, seconds)
