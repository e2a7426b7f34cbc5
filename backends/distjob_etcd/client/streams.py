"""A watch stream to one etcd member, read by a thread or an asyncio task.

A thread would also work for asyncio clients. But gRPC then starts two more threads and wakes them
fifteen times a second to check for signals (`grpc._common.wait`), which is most of the CPU time of
an idle client.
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
from distjob_etcd.faults import CANCELLED, ENDED, Failure, channel_closed

ResponseHandler: TypeAlias = Callable[["Stream", rpc.WatchResponse | None], None]
"""Called by the stream's reader with each response, and with None when the stream ends."""

_READER_NAME = "distjob-etcd-watch"
_READER_CRASHED = Failure(grpc.StatusCode.UNKNOWN, "the reader of the watch stream crashed")


class _RequestQueue(asyncio.Queue[rpc.WatchRequest | None]):
    """A request queue that gRPC can iterate over.

    An async generator would need an extra task to finalize it if gRPC left it unfinished.
    """

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> rpc.WatchRequest:
        if (request := await self.get()) is None:
            raise StopAsyncIteration
        return request


class Stream(ABC):
    """A watch stream with its queue of outgoing requests. Subclasses provide the reader."""

    _queue_class: Callable[[], Any]

    def __init__(self, member: Member, metadata: Metadata, on_response: ResponseHandler) -> None:
        self.member = member
        self.end_reason: Failure | Fault | None = None
        """The reason why the stream ended; None while it is open."""
        self._requests = self._queue_class()
        """Requests to send, in order. None ends the stream."""
        self._watch = partial(member.watch, metadata=metadata)
        self._on_response = on_response
        self._call: Any = None
        self._cancelled = False
        self._finished = threading.Event()
        self._on_finished: Callable[[], object] = self._finished.is_set  # a no-op by default

    @abstractmethod
    def start(self) -> None:
        """Start sending and reading. Never raises: a failure is stored in `end_reason`."""

    def send(self, request: rpc.WatchRequest) -> None:
        """Queue a request. May be called before `start`."""
        self._requests.put_nowait(request)

    def cancel(self) -> None:
        """Cancel the stream without waiting for its reader to finish."""
        self._cancelled = True
        self._requests.put_nowait(None)
        if (call := self._call) is not None:
            call.cancel()

    def on_finished(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when the reader has finished, or at once if it already has."""
        self._on_finished = callback
        if self._finished.is_set():
            callback()

    def _start_call(self, requests: object) -> Any:
        """Start the gRPC call and return its responses; None if the channel is closed."""
        try:
            self._call = self._watch(requests)
        except (ValueError, grpc.aio.UsageError) as error:
            self.end_reason = channel_closed(self.member.name, error)
            return None
        if self._cancelled:  # `cancel` ran before the call existed
            self._call.cancel()
        return self._call

    def _end(self, reason: Failure | Fault) -> None:
        """Record the first reason for the end, release the call, and run the callbacks."""
        self.end_reason = self.end_reason or reason
        # Drop the call now. If it is finalized at interpreter exit, gRPC may hang forever.
        self.cancel()
        self._call = None
        self._on_response(self, None)
        self._finished.set()
        self._on_finished()


class ThreadStream(Stream):
    """A `grpc` stream that is read by a thread. Its methods can be called from any thread."""

    _queue_class = SimpleQueue

    def start(self) -> None:
        try:
            threading.Thread(target=self._run, name=_READER_NAME, daemon=True).start()
        except RuntimeError as error:
            self._end(Fault(f"etcd at {self.member.name}: cannot start the watch thread: {error}"))

    def _run(self) -> None:
        reason = _READER_CRASHED
        try:
            for response in self._start_call(iter(self._requests.get, None)) or ():
                self._on_response(self, response)
            reason = ENDED
        except grpc.RpcError as error:
            reason = Failure.from_error(error)
        finally:
            self._end(reason)


class TaskStream(Stream):
    """A `grpc.aio` stream that is read by a task. Use it only from that task's event loop."""

    _queue_class = _RequestQueue

    def start(self) -> None:
        self._reader = asyncio.create_task(self._read(), name=_READER_NAME)
        # The callback also runs if the task is cancelled before it starts.
        self._reader.add_done_callback(self._on_reader_done)

    async def _read(self) -> Failure:
        try:
            if responses := self._start_call(self._requests):
                async for response in responses:
                    self._on_response(self, response)
        except grpc.RpcError as error:
            return Failure.from_error(error)
        except asyncio.CancelledError:
            if not self._cancelled:  # `asyncio.run` is exiting and the store was not closed
                self.cancel()
                await drain(self.member)
            raise
        return ENDED

    def _on_reader_done(self, reader: asyncio.Task[Failure]) -> None:
        reason = _READER_CRASHED
        try:
            reason = CANCELLED if reader.cancelled() else reader.result()
        finally:
            self._end(reason)
