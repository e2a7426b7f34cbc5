"""kazoo's handler, sockets and logger.

kazoo lets its handler open connections and wait for them. `SocketHandler` uses that to add:

- A timeout for looking up the names, for connecting, for the handshake and for the login.
- Certificates and passwords that are read again for each connection.
- Retries after a failed login. kazoo would give up its ZooKeeper session and never reconnect, even
  if the connection was only interrupted, or the password file is about to be replaced.
- A way to abort the socket from another thread. Without it, kazoo cannot be stopped while a server
  is silent, and cannot be stopped without ending its ZooKeeper session.
- The time of the last read, and the session timeout that the server granted. kazoo exposes neither.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import random
import selectors
import socket
import ssl
import struct
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from kazoo.handlers.threading import KazooTimeoutError, SequentialThreadingHandler

from distjob._util.clock import monotonic
from distjob.backend._net.dialing import KEEPALIVE_OPTIONS, enable_keepalive
from distjob.backend._net.inherited import disconnect_in_children, halt_if_forked
from distjob.backend._net.names import Answer, ClientResolver, addresses_of, as_host
from distjob.backend._net.tls import Cause
from distjob.backend._net.tls_setup import server_name
from distjob_zookeeper import faults
from distjob_zookeeper.client.requests import RequestResult
from distjob_zookeeper.client.tls import TlsDialer

if TYPE_CHECKING:
    from kazoo.client import KazooClient

log = logging.getLogger("distjob.zookeeper")

_HANDSHAKE = struct.Struct("!iii")
"""The start of a server's handshake: length, protocol version, session timeout in ms."""
_LOGIN_REPLY = struct.Struct("!iiqi")
"""The start of each reply during the login: length, request number, zxid, error code."""
_NO_TOKEN = b"\xff" * 4
"""The body of a SASL reply without a token."""
_MAX_EMPTY_TOKENS = 2
"""A server without SASL answers every step without a token, and kazoo would ask forever."""
_POLL = SimpleNamespace(
    DefaultSelector=lambda: selectors.PollSelector(),  # noqa: PLW0108  eventlet deletes the class
    EVENT_READ=selectors.EVENT_READ,
    EVENT_WRITE=selectors.EVENT_WRITE,
)
"""kazoo's ``selectors_module``. Its default, epoll, needs a new descriptor for each wait, so a
process at its limit of open files would lose its connection, and then its leases."""


class _LoginInterrupted(KazooTimeoutError):  # type: ignore[misc]
    """The server has closed the connection after the handshake, and before the end of the login."""


class Transport:
    """The socket of one connection, with the time of the last read."""

    def __init__(self, sock: socket.socket, started_at: float, handler: SocketHandler) -> None:
        self.started_at = started_at
        """A monotonic time just before the connection was made."""
        self.last_read_at = 0.0
        """The monotonic time of the last read; 0.0 before the first one."""
        self.aborted = False
        """Whether `abort` was called. kazoo notices that a moment later."""
        self.logged_in = False
        """Whether the handshake and the login, if any, are complete."""
        self._sock = sock
        self._handler = handler
        self._logging_in = False
        self._unparsed = b""
        """The incomplete reply that has arrived so far, until the login is complete."""
        self._empty_tokens = 0

    def recv(self, size: int) -> bytes:
        """Return at most ``size`` bytes; empty if the server has closed the connection."""
        data = self._sock.recv(size) if self.logged_in else self._read_before_login(size)
        self.last_read_at = monotonic()
        return data

    def pending(self) -> int:
        """Return the number of decrypted and unread bytes, which no selector reports."""
        return self._sock.pending() if isinstance(self._sock, ssl.SSLSocket) else 0

    def _read_before_login(self, size: int) -> bytes:
        """Read from the socket, and check the replies to the handshake and the login.

        Raises:
            KazooTimeoutError: The login failed. kazoo retries a SASL login only after this error.
        """
        try:
            data = self._sock.recv(size)
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError):
            raise
        except OSError:
            if not self._logging_in:
                raise
            data = b""
        if self._logging_in and not data:
            raise _LoginInterrupted("the connection was closed during the login")
        self._unparsed += data
        while len(self._unparsed) >= (end := 4 + int.from_bytes(self._unparsed[:4])):
            reply, self._unparsed = self._unparsed[:end], self._unparsed[end:]
            self._check_reply(reply)
        return data

    def _check_reply(self, reply: bytes) -> None:
        """Check one complete reply to the handshake or to a step of the login."""
        if len(reply) < _LOGIN_REPLY.size:
            raise KazooTimeoutError("the response is not from a ZooKeeper server")
        if not self._logging_in:
            self._logging_in = True
            self._handler.on_handshake(_HANDSHAKE.unpack_from(reply)[2] / 1000)
            return
        self._empty_tokens += reply[_LOGIN_REPLY.size :] == _NO_TOKEN
        if _LOGIN_REPLY.unpack_from(reply)[3]:
            self._handler.login_error = faults.LOGIN_REFUSED
        elif self._empty_tokens > _MAX_EMPTY_TOKENS:
            self._handler.login_error = faults.NO_SASL
        else:
            return
        raise KazooTimeoutError(self._handler.login_error.text)

    def abort(self) -> None:
        """Shut down the socket without notifying the server. Can be called from any thread."""
        self.aborted = True
        with contextlib.suppress(OSError):  # already closed
            # Bypass the TLS layer, whose shutdown would wait for the server.
            socket.socket.shutdown(self._sock, socket.SHUT_RDWR)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._sock, name)


class SocketHandler(SequentialThreadingHandler):  # type: ignore[misc]
    """The kazoo handler of one client.

    Args:
        connect_timeout: Seconds allowed for connecting, and again for each reply until the login
            is complete.
        required_timeout: The shortest acceptable ZooKeeper session timeout, in seconds. A server
            that grants less is disconnected at once, because sessions would end early there.
        tls: Opens TLS connections. If None, kazoo connects according to its client's own settings.
        resolver: The store's resolver, whose addresses outlive a kazoo client.
    """

    def __init__(
        self,
        connect_timeout: float,
        required_timeout: float,
        tls: TlsDialer | None,
        resolver: ClientResolver,
    ) -> None:
        super().__init__()
        self.transport: Transport | None = None
        """The most recent connection."""
        self.granted_timeout = 0.0
        """The session timeout that the most recent server granted, in seconds."""
        self.required_timeout = required_timeout
        self.tls = tls
        self.attempts = 0
        """The number of connections that kazoo has tried to open."""
        self.tried_all = False
        """Whether kazoo has tried every address of every server at least once."""
        self.login_error: Cause | None = None
        """Why a server refused the login; None after a successful one."""
        self.only_address: tuple[str, int] | None = None
        """If set, the address that replaces those to which the servers' names resolve."""
        self.before_connect: Callable[[], None] = lambda: None
        """Called in kazoo's thread before each connection, to update the credentials."""
        self.on_progress: Callable[[], None] = lambda: None
        """Called in kazoo's thread when a login is complete, and when `tried_all` is set."""
        self._connect_timeout = connect_timeout
        self.resolver = resolver
        self._attempt: tuple[tuple[str, int], float] | None = None
        """The address and the start of the current attempt or connection."""
        self._pid = os.getpid()
        self._aborted = False

    # -- Called by kazoo; see kazoo.interfaces.IHandler ------------------------------------------

    def async_result(self) -> RequestResult:
        return RequestResult(self)

    def list_addresses(self, client: KazooClient) -> list[tuple[str, str, int]]:
        """Return the name, IP address and port of each server, for one round of attempts.

        This replaces kazoo's own lookups. They have no timeout, so one name that gets no answer
        would keep the client from all servers, and from stopping.
        """
        found = []
        for (host, _), answer in zip(client.hosts, self.resolve(client.hosts), strict=True):
            if isinstance(answer, Exception):
                client.logger.warning("The DNS lookup of %s failed: %s", host, answer)
            else:
                found += [(host, *as_host(address)) for address in answer]
        if client.randomize_hosts:
            random.shuffle(found)
        # An attempt on a silent server costs a whole timeout. Two in a row can cost all leases.
        # The suspects keep their random order, because the latest ones may only have restarted.
        return sorted(found, key=lambda server: self.resolver.rank(server[1:]) >= 0)

    def sleep_func(self, seconds: float) -> None:
        """Sleep between two rounds of connection attempts."""
        self._end_attempt()
        if not self.tried_all:
            self.tried_all = True
            self.on_progress()
        super().sleep_func(seconds)

    def create_connection(self, address: tuple[str, int], **kwargs: Any) -> Transport:
        """Open a connection for kazoo. Raises OSError or `KazooTimeoutError`."""
        halt_if_forked(self._pid)  # a child would take over its parent's session
        self.attempts += 1
        self.before_connect()
        self._end_attempt()
        started_at = monotonic()
        self._attempt = address, started_at
        try:
            sock = self.connect(self.only_address or address, **kwargs)
        except TimeoutError as error:  # kazoo would log its `strerror`, which is None
            raise KazooTimeoutError("no answer") from error
        # Renewals and kazoo's pings follow the TTL, so a long TTL leaves the connection idle.
        with contextlib.suppress(OSError):  # kazoo notices a broken socket at its first write
            enable_keepalive(sock, KEEPALIVE_OPTIONS)
        disconnect_in_children(sock.fileno())  # a child's `abort` would end the parent's connection
        transport = self.transport = Transport(sock, started_at, self)
        if self._aborted:  # aborted while connecting
            transport.abort()
        return transport

    def _end_attempt(self) -> None:
        """Try the address that kazoo is leaving last, if that server has been silent."""
        if self._attempt is not None:
            (address, started_at), self._attempt = self._attempt, None
            last_read_at = self.transport.last_read_at if self.transport else 0.0
            if monotonic() - max(started_at, last_read_at) >= self._connect_timeout / 2:
                self.resolver.try_last(address)

    def select(self, rlist: Any, wlist: Any, xlist: Any, timeout: float | None = None) -> Any:
        """Wait like `select.select`, and count a socket with decrypted data as readable."""
        halt_if_forked(self._pid)
        transports = [sock for sock in rlist if isinstance(sock, Transport)]
        for transport in transports:
            if transport.logged_in:
                continue
            if len(rlist) > 1:  # only after the login does kazoo also wait for new requests
                transport.logged_in, self.login_error = True, None
                self.on_progress()
                continue
            # kazoo would wait up to a whole session timeout for the handshake or the login.
            timeout = (
                self._connect_timeout if timeout is None else min(timeout, self._connect_timeout)
            )
        # kazoo's main loop does not look for a second reply in one TLS record.
        if decrypted := [transport for transport in transports if transport.pending()]:
            return decrypted, [], []
        ready = super().select(rlist, wlist, xlist, timeout, selectors_module=_POLL)
        halt_if_forked(self._pid)  # a child would read its parent's reply
        return ready

    def start(self) -> None:
        """Start kazoo's two worker threads, or none."""
        try:
            super().start()
        except RuntimeError:  # too many threads
            self._running = True  # otherwise kazoo does not stop the first one
            self.stop()
            raise

    def stop(self) -> None:
        """Stop kazoo's threads, except in a forked child.

        kazoo also calls this at exit. A child inherits the threads' locks but not the threads.
        """
        if os.getpid() == self._pid:
            super().stop()

    # -- Called by distjob -----------------------------------------------------------------------

    def resolve(self, hosts: Sequence[tuple[str, int]]) -> list[Answer]:
        """Look up ``hosts`` within the connect timeout, and return an answer for each."""
        return self.resolver.resolve(hosts, self._connect_timeout)

    def connect(
        self,
        address: tuple[str, int],
        hostname: str | None = None,
        timeout: float | None = None,
        **kwargs: Any,
    ) -> Any:
        """Open a connection and return the unwrapped socket. Raises OSError."""
        if self._aborted:
            msg = "this client was closed"
            raise ConnectionAbortedError(errno.ECONNABORTED, msg)
        connect_timeout = (
            self._connect_timeout if timeout is None else min(timeout, self._connect_timeout)
        )
        # A probe passes a name if its lookup has failed before.
        address = as_host(addresses_of(self.resolve([address])[0])[0])
        # `KazooClient.command` passes the port as the host name.
        hostname = server_name(hostname) if isinstance(hostname, str) else None
        if self.tls is None:
            return super().create_connection(
                address, hostname=hostname, timeout=connect_timeout, **kwargs
            )
        return self.tls.connect(address, hostname or address[0], connect_timeout)

    def on_handshake(self, seconds: float) -> None:
        """Record the session timeout that a server granted, and disconnect if it is too short.

        0.0 means that the ZooKeeper session has expired, which kazoo reports itself.
        """
        if seconds > 0:
            self.granted_timeout = seconds
        if problem := self.session_timeout_error():
            raise ConnectionResetError(errno.ECONNRESET, problem)

    def session_timeout_error(self) -> str:
        """Return an error message if the granted session timeout is too short, otherwise ""."""
        # 0.0 means that no handshake has completed. 0.999 allows for rounding to milliseconds.
        if not self.granted_timeout or self.granted_timeout >= self.required_timeout * 0.999:
            return ""
        return (
            f"the server grants sessions of {self.granted_timeout:g} s at most, but "
            f"{self.required_timeout:g} s are needed (1.4 times session.ttl plus 2 s); raise the "
            "server's maxSessionTimeout (default: 20 times its tickTime), or lower session.ttl"
        )

    def abort(self) -> None:
        """Abort the current socket and refuse to open new ones. Can be called from any thread."""
        self._aborted = True
        if (transport := self.transport) is not None:
            transport.abort()


class KazooLogger(logging.Logger):
    """A logger for kazoo that remembers its last warning, for use in error messages.

    Levels below WARNING are dropped, because kazoo logs the password at DEBUG.
    """

    def __init__(self) -> None:
        super().__init__("distjob.zookeeper.kazoo", logging.WARNING)
        self.last_message = ""
        """kazoo's last warning or error."""
        self.login_interrupted = False
        """Whether `last_message` reports a connection that was closed during the login."""
        self.auth_error = ""
        """kazoo's message about rejected credentials; empty if there was none."""
        self.addHandler(logging.NullHandler())

    def isEnabledFor(self, level: int) -> bool:  # noqa: N802
        """Ignore `logging.disable`, which must not change the class or the text of an error."""
        return level >= self.level

    def handle(self, record: logging.LogRecord) -> None:
        message = record.getMessage()
        if record.exc_info and record.exc_info[1] is not None:
            message = f"{message}: {record.exc_info[1]}"
        if "AUTH_FAILED" in message:
            self.auth_error = message
        if not message.startswith(("Transition", "Session has expired")):
            self.last_message = message
            self.login_interrupted = any(type(a) is _LoginInterrupted for a in record.args or ())
        log.debug("kazoo: %s", message)
