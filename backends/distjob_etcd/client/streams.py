"""One watch stream at one member, and who reads it: a thread, or a task.

A thread would do for both. But gRPC adds two more to it, and wakes them fifteen times a second to
look for signals (`grpc._common.wait`): that is most of what an idle client costs.
"""

from __future__ import annotations

import asyncio
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Any, Self, TypeAlias

import grpc
import grpc.aio

from distjob.backend.source import Fault
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.calls import drain
from distjob_etcd.client.members import Member, Metadata
from distjob_etcd.faults import CUT, ENDED, Failure, channel_closed

Hear: TypeAlias = Callable[["Stream", rpc.WatchResponse | None], None]
"""Called by the reader with each answer, and with None at the end."""

_NAME = "distjob-etcd-watch"
_DIED = Failure(grpc.StatusCode.UNKNOWN, "what reads the watch has died")


class _Requests(asyncio.Queue[rpc.WatchRequest | None]):
    """A queue that gRPC can iterate. A generator that it leaves unfinished would need a task."""

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> rpc.WatchRequest:
        if (request := await self.get()) is None:
            raise StopAsyncIteration
        return request


class Stream(ABC):
    """A watch stream: its requests, its call and its end. A subclass adds the reader."""

    _queue: Callable[[], Any]

    def __init__(self, member: Member, metadata: Metadata, hear: Hear) -> None:
        self.member = member
        self.ending: Failure | Fault | None = None
        """Why nothing comes any more."""
        self._requests = self._queue()
        """To be sent, in their order; None is the last one."""
        self._watch = partial(member.watch, metadata=metadata)
        self._hear = hear
        self._call: Any = None
        self._cut = False
        self._over = threading.Event()
        self._when_over: Callable[[], object] = self._over.is_set

    @abstractmethod
    def start(self) -> None:
        """Begin to send and to read. Raises nothing: what fails is its `ending`."""

    def send(self, request: rpc.WatchRequest) -> None:
        """Queue a request, also before the start."""
        self._requests.put_nowait(request)

    def cut(self) -> None:
        """Have it end soon."""
        self._cut = True
        self._requests.put_nowait(None)
        if (call := self._call) is not None:
            call.cancel()

    def when_over(self, done: Callable[[], None]) -> None:
        """``done`` is called when its reader has ended, or at once."""
        self._when_over = done
        if self._over.is_set():
            done()

    def _answers(self, requests: object) -> Any:
        """Make the call; it gives the answers. None if the channel is closed."""
        try:
            self._call = self._watch(requests)
        except (ValueError, grpc.aio.UsageError) as error:
            self.ending = channel_closed(self.member.name, error)
            return None
        if self._cut:  # before there was anything to cancel
            self._call.cancel()
        return self._call

    def _end(self, ending: Failure | Fault) -> None:
        self.ending = self.ending or ending
        # Nothing of the call stays: if the interpreter ends it, gRPC may wait there for ever.
        self.cut()
        self._call = None
        self._hear(self, None)
        self._over.set()
        self._when_over()


class ThreadStream(Stream):
    """A stream of `grpc` that a thread reads; callable from any thread."""

    _queue = SimpleQueue

    def start(self) -> None:
        try:
            threading.Thread(target=self._run, name=_NAME, daemon=True).start()
        except RuntimeError as error:
            self._end(Fault(f"etcd at {self.member.name}: no thread for the watch: {error}"))

    def _run(self) -> None:
        ending = _DIED
        try:
            for answer in self._answers(iter(self._requests.get, None)) or ():
                self._hear(self, answer)
            ending = ENDED
        except grpc.RpcError as error:
            ending = Failure.of(error)
        finally:
            self._end(ending)


class TaskStream(Stream):
    """A stream of `grpc.aio` that a task reads; callable in its event loop."""

    _queue = _Requests

    def start(self) -> None:
        self._reader = asyncio.create_task(self._read(), name=_NAME)
        self._reader.add_done_callback(self._done)  # called, too, if it is cancelled before it runs

    async def _read(self) -> Failure:
        try:
            if answers := self._answers(self._requests):
                async for answer in answers:
                    self._hear(self, answer)
        except grpc.RpcError as error:
            return Failure.of(error)
        except asyncio.CancelledError:
            if not self._cut:  # as `asyncio.run` does at its end, where nobody has closed the store
                self.cut()
                await drain(self.member)
            raise
        return ENDED

    def _done(self, reader: asyncio.Task[Failure]) -> None:
        ending = _DIED
        try:
            ending = CUT if reader.cancelled() else reader.result()
        finally:
            self._end(ending)
