"""One server on asyncio: the commands of all tasks share its one connection, and round trips.

A command waits in the outbox for the loop's next turn, and goes out with all others that came by
then. Replies come in the order of the commands. So nothing of a command is ever sent twice: what a
lost connection took with it has no reply, and what was still in the outbox goes out on the next.
Decides when a connection is made, given up and left. Knows neither keys nor values.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Any

import msgspec
from redis.exceptions import (
    ConnectionError,  # noqa: A004
    InvalidResponse,
    RedisError,
    TimeoutError,  # noqa: A004
)

from distjob.backend.source import Fault
from distjob.deadline import left
from distjob_redis.client.lines import TaskChannel
from distjob_redis.client.server import Command, Server, is_lost
from distjob_redis.client.wire import PlainWire, packed, wire

GRACE = 0.01
"""Seconds in which a reply is still taken that lay there while the loop was held up."""

_CUT = ConnectionError("the connection was closed")


class _Request(msgspec.Struct, eq=False):
    """One command, or several in a row."""

    data: bytes
    wanted: int
    """How many replies there will be."""
    over: asyncio.Future[None]
    """There is nothing more to come."""
    at: float = 0.0
    """When it was sent; 0.0: it was not."""
    replies: list[Any] = []
    failure: BaseException | None = None
    """Why its replies will not come."""


class AsyncServer(Server):
    """For the tasks of the loop in which it is made. One task of its own, while connected."""

    channel = TaskChannel

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._loop = asyncio.get_running_loop()
        self._outbox: list[_Request] = []
        self._sent: deque[_Request] = deque()
        self._wire: PlainWire | None = None
        self._used = False
        """Whether something was sent on the wire."""
        self._leaving = False
        """Whether the wire takes nothing more, and ends with its last reply."""
        self._task: asyncio.Task[None] | None = None
        self._watchdog: asyncio.TimerHandle | None = None
        self._suspect: _Request | None = None
        self._closed = False

    async def exchange(self, commands: Sequence[Command], *, change: bool = False) -> list[Any]:
        over = self._loop.create_future()
        request = _Request(b"".join(map(packed, commands)), len(commands), over)
        if not self._outbox:  # else it will be called, or a connection is being made
            self._loop.call_soon(self._flush)
        self._outbox.append(request)
        if (seconds := left(self.timeout)) < self.timeout:
            clock = self._loop.call_later(max(0.0, seconds), self._forsake, request, seconds)
            over.add_done_callback(lambda _: clock.cancel())
        await over
        if (failure := request.failure) is not None:
            if isinstance(failure, RedisError | OSError):
                raise self.fault(failure, change=change and request.at > 0) from failure
            raise failure
        if self.refusals(request.replies) and is_lost(request.replies):
            await self.leave()
        return request.replies

    async def connected(self) -> PlainWire:
        """A new connection. Raises `RedisError`, `OSError` or `Fault`."""
        return await wire(self._pool, self.address, self._greet)

    async def let_go(self) -> None:
        """What has been sent is still answered."""
        self._leave()

    async def close(self) -> None:
        self._closed = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        # What still subscribes ends its connection itself.
        await self._pool.disconnect(inuse_connections=False)

    def _forsake(self, request: _Request, seconds: float) -> None:
        """Whoever has asked waits no longer; the others on this connection do."""
        if not request.over.done():
            request.failure = TimeoutError(f"no answer in {seconds:.1f} seconds")
            request.over.set_result(None)

    def _flush(self) -> None:
        """Send what is in the outbox, if there is a connection for it."""
        wire = self._wire
        if wire is None:
            self._connect()
            return
        if wire.is_closing():
            return  # what is in the outbox goes out on the next
        if self._used:
            if wire.is_outdated():
                self._leave()
            if self._leaving:
                return
            if not self._sent and wire.stirs():
                self._loop.call_soon(self._flush)  # when that was read: most likely it is the end
                return
        self._send(wire)

    def _send(self, wire: PlainWire) -> None:
        now = self._loop.time()
        data = []
        for request in self._outbox:
            if not request.over.done():  # cancelled before it was sent: it never is
                request.at = now
                data.append(request.data)
                self._sent.append(request)
        self._outbox.clear()
        if data:
            wire.write(b"".join(data))
            self._used = True
            if self._watchdog is None:
                self._watchdog = self._loop.call_at(now + self.timeout, self._look)

    def _take(self, reply: Any) -> None:
        """The next reply."""
        if not self._sent:
            raise InvalidResponse("a reply that nobody asked for")
        request = self._sent[0]
        request.replies.append(reply)
        if len(request.replies) < request.wanted:
            return
        self._sent.popleft()
        if not request.over.done():
            request.over.set_result(None)
        if self._leaving:
            self._leave()

    def _leave(self) -> None:
        """Use this connection no more; end it as soon as nothing is to come on it."""
        if self._wire is not None:
            self._leaving = True
            if not self._sent:
                self._wire.fail(ConnectionError("left for a new one"))

    def _look(self) -> None:
        """Give the connection up if the oldest request has waited too long."""
        self._watchdog = None
        if not self._sent or self._wire is None:
            return
        oldest = self._sent[0]
        again = oldest.at + self.timeout
        if again <= self._loop.time():
            if self._suspect is oldest:
                self._wire.fail(TimeoutError(f"no answer in {self.timeout:g} seconds"))
                return
            self._suspect = oldest
            again = self._loop.time() + GRACE
        self._watchdog = self._loop.call_at(again, self._look)

    def _connect(self) -> None:
        if self._closed:
            self._fail(self._outbox, ConnectionError("closed"))
        elif self._outbox and (self._task is None or self._task.done()):
            self._task = self._loop.create_task(self._live(), name=f"distjob-redis {self.name}")
            self._task.add_done_callback(self._ended)

    async def _live(self) -> None:
        """Connect, and take replies; anew, if something is to be sent when that has ended."""
        while self._outbox:
            try:
                wire = await self.connected()
            except (RedisError, OSError, Fault) as error:
                self._fail(self._outbox, error)
                break
            self._wire, self._used, self._leaving = wire, False, False
            try:
                self._send(wire)
                await wire.run(self._take)
            except BaseException as error:  # at once, as the next replies are to others
                self._fail(self._sent, _CUT if isinstance(error, asyncio.CancelledError) else error)
                if not isinstance(error, RedisError | OSError):
                    raise
            finally:
                self._wire = None
                if self._watchdog is not None:
                    self._watchdog.cancel()
                    self._watchdog = None
                await wire.close()
        self._task = None

    def _ended(self, task: asyncio.Task[None]) -> None:
        """The task was cancelled, or has failed in a way of its own: that is told to all."""
        if task is self._task:
            self._task = None
            error = None if task.cancelled() else task.exception()
            self._fail(self._outbox, error or _CUT)

    def _fail(self, requests: list[_Request] | deque[_Request], error: BaseException) -> None:
        for request in requests:
            if not request.over.done():
                request.failure = error
                request.over.set_result(None)
        requests.clear()
