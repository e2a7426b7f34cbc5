"""The connection to a ZooKeeper ensemble: starts, monitors, replaces and stops kazoo clients.

kazoo reconnects automatically to any of the servers, which increments `Connection.generation`. When
no distjob session is left, the kazoo client may be replaced by a new one. That is necessary after a
restore from backup: kazoo remembers the last zxid (transaction id) that it saw, and servers with an
older zxid reject it forever.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from kazoo.exceptions import WriterNotClosedException
from kazoo.protocol.states import KazooState, KeeperState

from distjob._util import failover
from distjob._util.locks import signal_safe
from distjob.backend._net.tls import Cause
from distjob.backend.connection import StoreError
from distjob.backend.runtime import Runtime
from distjob.backend.transport import stays_here
from distjob_zookeeper.client.probes import NOT_SERVING, Server, diagnose, has_running_server
from distjob_zookeeper.client.requests import InflightLimiter, Request, Requester
from distjob_zookeeper.client.sockets import SocketHandler
from distjob_zookeeper.faults import (
    CLOSED_BY_SERVER_ADVICE,
    ERRORS,
    LOGIN_REFUSED,
    UNREACHABLE_ADVICE,
)
from distjob_zookeeper.layout import ELECTION_ZXID_STEP
from distjob_zookeeper.settings import format_address

if TYPE_CHECKING:
    from kazoo.client import KazooClient


log = logging.getLogger("distjob.zookeeper")

_STEPS_PER_ATTEMPT = 3
"""An attempt can take one `timeout` each for TCP, for TLS and for ZooKeeper's handshake."""


class Connection(Requester):
    """A connection to one ensemble, through kazoo clients that ``make_client`` creates."""

    def __init__(
        self, make_client: Callable[[], KazooClient], runtime: Runtime, timeout: float
    ) -> None:
        super().__init__(make_client(), runtime, timeout)
        self.on_session_lost: Callable[[], None] = lambda: None
        """Called in a kazoo thread when the ZooKeeper session and its ephemeral nodes are lost."""
        self.generation = 0
        """Incremented whenever the connection, and with it every watch, is lost."""
        self.connected_since = runtime.monotonic()
        """A monotonic time just before the current connection was made."""
        self._make_client = make_client
        self._zk_session_id: int | None = None
        """The id of the ZooKeeper session that owns this client's ephemeral nodes."""
        self._closed = False
        self._lock = signal_safe(threading.Lock())
        """Guards the replacement of the client, and the list of waiters."""
        self._stop_lock = signal_safe(threading.Lock())
        self._waiters: list[Callable[[], object]] = []
        """Callbacks that wake the callers of `_wait_for` on the next state change."""

    @property
    def sockets(self) -> SocketHandler:
        """The kazoo handler of the current client."""
        handler: SocketHandler = self.client.handler
        return handler

    @property
    def is_local(self) -> bool:
        """Whether all servers are on this host."""
        return all(stays_here(host) for host, _ in self.client.hosts)

    @property
    def has_given_up(self) -> bool:
        """Whether kazoo has stopped reconnecting for good, as after a local SASL error."""
        return self.client.client_state in (KeeperState.CLOSED, KeeperState.AUTH_FAILED)

    @property
    def last_read_at(self) -> float:
        """The monotonic time of the last read on the current connection; 0.0 if there was none."""
        transport = self.sockets.transport
        return transport.last_read_at if transport is not None else 0.0

    def reconnect(self) -> None:
        """Abort the current socket, so that kazoo reconnects."""
        if (transport := self.sockets.transport) is not None:
            transport.abort()

    async def start(self) -> None:
        """Connect and log in. Every address is tried at least once, in case some of them hang.

        Raises:
            StoreError: No connection was made. The caller must still call `stop`.
        """
        hosts, resolver = self.client.hosts, self.sockets.resolver
        found = await resolver.first_resolved(hosts, self.timeout, self.runtime, "zookeeper.hosts")
        if not isinstance(found, int):
            raise found.fault(self.where)
        started_at = self.runtime.monotonic()
        deadline = started_at + self.timeout * len(hosts)
        if await self._try_each_address():
            return
        cause, message = None, self.client.logger.last_message
        is_silent = not message or "time-out" in message
        if not is_silent:  # a probe of a silent server would hang as well
            cause = await self.runtime.run_blocking(partial(diagnose, self.client, self.timeout))
        if not (cause and cause.permanent):
            await self._wait_for(self._has_login_result, deadline - self.runtime.monotonic())
        if not self._check_login():
            waited = self.runtime.monotonic() - started_at
            fault = cause.fault(self.where) if cause else self.connect_fault(waited)
            if not fault.permanent and await self._may_be_electing(cause):
                failover.mark(fault)
            elif is_silent and self.sockets.transport is not None:  # the TCP connection was made
                failover.mark(fault, "lost reply")
            raise fault

    async def request_from(self, server: Server, request: Request) -> Any:
        """Send a request to one specific server with a temporary client, and return the result.

        Raises:
            StoreError: The server did not respond.
        """

        def make_client() -> KazooClient:
            client = self._make_client()
            client.set_hosts(format_address((server.name, server.address[1])))
            client.handler.only_address = server.address
            return client

        temporary = Connection(make_client, self.runtime, self.timeout)
        started_at = self.runtime.monotonic()
        try:
            if not await temporary._try_each_address():
                raise temporary.connect_fault(self.runtime.monotonic() - started_at)
            (result,) = await temporary.request(request)
            return result
        finally:
            await temporary.stop(end_session=True)

    async def replace(self) -> None:
        """Replace the kazoo client, and end the old one's ZooKeeper session if it is connected.

        Raises:
            StoreError: The new client did not connect in time. It keeps trying in the background.
        """
        await self.runtime.run_blocking(partial(self._stop_client, self.client, end_session=True))
        with self._lock:
            if self._closed:
                raise StoreError(f"{self.where}: this client was closed")
            self._start_client(self._make_client())
        await self.wait_connected()

    async def wait_connected(self, seconds: float = 0.0) -> None:
        """Wait up to ``seconds`` (default: `timeout`) for a connection. Raises `StoreError`."""
        seconds = seconds or self.timeout
        if not await self._wait_for(lambda: self.connected, seconds):
            raise self.connect_fault(seconds)

    def connect_fault(self, seconds: float = 0.0) -> StoreError:
        """Return a fault that explains why there is no connection after ``seconds``."""
        logger = self.client.logger
        if cause := self.sockets.login_error or (logger.auth_error and LOGIN_REFUSED):
            return cause.fault(self.where)
        if problem := self.sockets.session_timeout_error():
            return StoreError(f"{self.where}: {problem}", permanent=True)
        advice = UNREACHABLE_ADVICE
        # The server closed the connection before the handshake.
        if logger.last_message.endswith(("socket connection broken", "reset by peer")):
            advice = CLOSED_BY_SERVER_ADVICE
        elif logger.login_interrupted:
            advice = "check the network; ZooKeeper 3.5 also does this after a wrong SASL password"
        advice += self._last_warning() or " (no answer)"
        return StoreError(f"{self.where}: no connection within {seconds:.1f} s", advice)

    def suggests_election(self, fault: StoreError) -> bool:
        """Return whether an ensemble has accepted this client, and then stopped to serve it."""
        is_ensemble = len(self.client.hosts) > 1 or self.client.last_zxid >= ELECTION_ZXID_STEP
        was_interrupted = self.generation > 1 or isinstance(fault.__cause__, ERRORS)
        return is_ensemble and was_interrupted and not fault.refused

    async def stop(self, *, end_session: bool) -> None:
        """Stop the client for good.

        With ``end_session``, its ZooKeeper session ends at once. Otherwise it is left to expire.
        """
        with self._lock:
            self._closed = True
            client = self.client
        await self.runtime.run_blocking(partial(self._stop_client, client, end_session=end_session))

    async def _may_be_electing(self, cause: Cause | None) -> bool:
        """Return whether a member of an ensemble runs, although none has accepted this client."""
        if cause and NOT_SERVING in cause.text:
            return True
        # The followers of a silent leader still answer a probe, but cannot open a session.
        probe = partial(has_running_server, self.client)
        return len(self.client.hosts) > 1 and await self.runtime.run_blocking(probe)

    async def _try_each_address(self) -> bool:
        """Start the client, and return whether it logs in during its first round of attempts.

        Raises:
            StoreError: A server has refused this client for good.
        """
        self._start_client(self.client)
        sockets, attempts = self.sockets, 0
        seconds = self.timeout * len(self.client.hosts)
        # A name can have any number of addresses, so the wait goes on while kazoo tries new ones.
        while not await self._wait_for(
            lambda: sockets.tried_all or self._has_login_result(), seconds
        ):
            if attempts == sockets.attempts:
                break
            attempts, seconds = sockets.attempts, _STEPS_PER_ATTEMPT * self.timeout
        return self._check_login()

    def _has_login_result(self) -> bool:
        return self._is_logged_in() or self.connect_fault().permanent

    def _is_logged_in(self) -> bool:
        """Return whether the login is complete. kazoo counts as connected before that."""
        transport = self.sockets.transport
        return self.connected and transport is not None and transport.logged_in

    def _check_login(self) -> bool:
        """Return whether the client is logged in. Raise `StoreError` if it was refused for good."""
        if self._is_logged_in():
            return True
        if (fault := self.connect_fault()).permanent:
            raise fault
        return False

    async def _wait_for(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Wait up to ``seconds`` for a condition on kazoo's state, and return whether it holds."""
        deadline = self.runtime.monotonic() + seconds
        while not condition():
            remaining = deadline - self.runtime.monotonic()
            if remaining <= 0:
                return False
            await self.runtime.answered(partial(self._add_waiter, condition), remaining)
        return True

    def _start_client(self, client: KazooClient) -> None:
        self.client = client
        self._zk_session_id = None
        self.limiter = InflightLimiter(self.runtime)
        self.connected_since = self.runtime.monotonic()
        self.generation += 1
        client.add_listener(partial(self._on_state_change, client))
        client.handler.on_progress = self._wake_waiters
        client.start_async()

    def _stop_client(self, client: KazooClient, *, end_session: bool) -> None:
        """Stop a kazoo client. This blocks, so callers run it through `Runtime.run_blocking`."""
        if not end_session or not client.connected:
            client.handler.abort()
        # kazoo waits for the server to confirm the close. Abort the socket if the server is silent.
        abort_timer = threading.Timer(self.timeout, client.handler.abort)
        abort_timer.name, abort_timer.daemon = "distjob-zookeeper-abort", True
        try:
            abort_timer.start()
        except RuntimeError:  # too many threads; the ZooKeeper session then expires
            client.handler.abort()
        try:
            with self._stop_lock:
                # After a failed start, kazoo lacks the socket with which it wakes its thread.
                with suppress(AttributeError):
                    client.stop()
                client.close()
        except WriterNotClosedException:
            log.warning("%s: a kazoo thread has not stopped in time", self.where)
        finally:
            abort_timer.cancel()

    def _on_state_change(self, client: KazooClient, state: str) -> None:
        """Handle a change of kazoo's connection state. Runs in kazoo's thread."""
        if client is not self.client:
            return
        if state == KazooState.CONNECTED:
            session_id = client.client_id[0]
            if self._zk_session_id not in (None, session_id):  # the old session's nodes are gone
                self.on_session_lost()
            self._zk_session_id = session_id
            self.connected_since = client.handler.transport.started_at
        else:
            self.generation += 1
            if state == KazooState.LOST:
                self._zk_session_id = None
                self.on_session_lost()
        self._wake_waiters()
        self.runtime.wakeup.set()  # wake the receiver of the store's events

    def _wake_waiters(self) -> None:
        with self._lock:
            waiters, self._waiters = self._waiters, []
        for wake in waiters:
            wake()

    def _add_waiter(self, condition: Callable[[], bool], wake: Callable[[], object]) -> None:
        """Call ``wake`` at the next state change, and also now if ``condition`` already holds."""
        with self._lock:
            self._waiters.append(wake)
        if condition():
            wake()
