"""Pub/sub subscriptions, which deliver wake-ups: notices that a VM's record has changed.

Each subscription has its own connection. `distjob.backend.subscriptions` decides when
to open, ping and close it. Redis does not replay messages that were published while a subscription
was closed.
"""

from __future__ import annotations

import logging
from abc import abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from distjob._util import failover
from distjob._util.deadline import left
from distjob.backend.connection import StoreError, Subscription
from distjob.backend.runtime import Runtime
from distjob.store import Event
from distjob_redis.faults import FaultKind

if TYPE_CHECKING:
    from distjob_redis.client.server import Command, Router, Server
    from distjob_redis.layout import MessageParser

log = logging.getLogger("distjob.redis")

SUBSCRIBE_TIMEOUT = 2.0
"""The least seconds to wait for the server to confirm a subscription, after connecting."""


class Subscriber:
    """Handles the messages and the failures of the client's wake-up subscription on ``server``."""

    vital = True
    """Whether the client misses wake-ups while this subscription is down."""

    def __init__(self, server: Server, router: Router, parser: MessageParser) -> None:
        self.server = server
        self._router = router
        self._parser = parser
        self._refused = False

    async def check(self) -> None:
        """Raise `StoreError` if the subscription's server is no longer the shard's primary."""
        # A sentinel that reconnects only casts doubt on the primary, so discover it before closing.
        router = self._router
        if not router.is_current(self.server) and await router.server() is not self.server:
            raise StoreError(f"Redis at {self.server.name} is no longer the primary")

    def opened(self) -> None:
        """Handle the confirmation of the subscription."""
        self._refused = False

    def handle_messages(self, messages: Sequence[bytes]) -> Sequence[tuple[str, Event]]:
        """Return the session and the event of each valid message."""
        return [event for event in map(self._parser.parse, messages) if event is not None]

    def failed(self, fault: StoreError) -> None:
        """Handle a subscription that could not be opened or was disconnected."""
        if not fault.full:
            self._router.invalidate(self.server)
        elif not self._refused:
            self._refused = True
            log.warning("%s; until then, this client polls instead of subscribing", fault)


class Channel(Subscription):
    """A subscription to one channel. Subclasses implement blocking or asyncio I/O."""

    def __init__(self, subscriber: Subscriber, runtime: Runtime, command: Command) -> None:
        """Prepare a subscription. ``command`` is the SUBSCRIBE or SSUBSCRIBE command."""
        self.subscriber = subscriber
        self.vital = subscriber.vital
        self._server: Any = subscriber.server
        self._runtime = runtime
        self._command = command
        self._messages: list[bytes] = []
        """Messages not yet returned by `take`, including any that came with the confirmation."""
        self._reset_count = 0
        """The server's ``reset_count`` when this subscription was opened."""

    async def open(self) -> bool:
        """Subscribe and wait for the confirmation. Return True: messages may have been missed."""
        self._reset_count = self._server.reset_count
        try:
            await self._connect()
            timeout = max(SUBSCRIBE_TIMEOUT, self._server.timeout)
            deadline = self._runtime.monotonic() + left(timeout)
            while not any(
                _reply_type(reply) in (b"subscribe", b"ssubscribe") for reply in self._receive()
            ):
                if (remaining := deadline - self._runtime.monotonic()) <= 0:
                    msg = f"Redis at {self._server.name} did not confirm a subscription in time"
                    silence = StoreError(msg)
                    failover.mark(silence, "lost reply")
                    raise silence
                # This may consume a signal meant for another subscription. That is safe, because
                # subscriptions are polled before each wait.
                file = self.when_readable()
                files = () if file is None else (file,)
                await self._runtime.wakeup.wait(min(remaining, self.pause()), files)
        except StoreError as fault:
            self.subscriber.failed(fault)
            raise
        self.subscriber.opened()
        return True

    async def take(self) -> Sequence[tuple[str, Event]] | None:
        """Return the new events, or None without a reply. Raises `StoreError` if disconnected.

        An empty result, as after the reply to a ping, shows that the connection works.
        """
        await self.subscriber.check()
        if self._reset_count != self._server.reset_count:
            raise StoreError(
                f"Redis at {self.subscriber.server.name} may have been replaced by another server"
            )
        try:
            replies = self._receive()
        except StoreError as fault:
            self.subscriber.failed(fault)
            raise
        messages, self._messages = self._messages, []
        return self.subscriber.handle_messages(messages) if replies or messages else None

    @abstractmethod
    async def _connect(self) -> None:
        """Connect and send the subscribe command. Raises `StoreError`."""

    @abstractmethod
    def _read(self) -> list[Any]:
        """Return the replies so far, without waiting. Raises `StoreError` if disconnected."""

    def _receive(self) -> list[Any]:
        """Return the replies received so far, and keep the messages among them for `take`."""
        replies = self._read()
        for reply in replies:
            kind = _reply_type(reply)
            if kind in (b"message", b"smessage"):
                self._messages.append(reply[-1])
            elif kind == b"sunsubscribe":
                msg = f"Redis at {self._server.name} ended a subscription: its slot has moved"
                raise StoreError(msg, why=FaultKind.LOST)
        return replies


def _reply_type(reply: Any) -> Any:
    """Return the type of a pub/sub reply. An error, or the reply to AUTH, is not a list."""
    return reply[0] if isinstance(reply, list) else reply
