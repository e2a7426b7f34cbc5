"""A watch stream to one etcd member, read by a thread or an asyncio task."""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeAlias

from distjob.backend.connection import StoreError
from distjob.backend.interrupts import ThreadEvent, start_thread
from distjob.backend.runtime import run_sync
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.members import Member, Metadata
from distjob_etcd.faults import CANCELLED, Code, Failure

if TYPE_CHECKING:
    import asyncio

ResponseHandler: TypeAlias = Callable[["Stream", rpc.WatchResponse | None], None]
"""Called by the stream's reader with each response, and with None when the stream ends."""

_READER_NAME = "distjob-etcd-watch"
_READER_CRASHED = Failure(Code.UNKNOWN, "the reader of the watch stream crashed")


class Stream(ABC):
    """A watch stream and the handler of its responses. Subclasses provide the reader."""

    def __init__(self, member: Member, metadata: Metadata, on_response: ResponseHandler) -> None:
        self.member = member
        self.end_reason: Failure | StoreError | None = None
        """The reason why the stream ended; None while it is open."""
        self._watch = member.channel.watch(metadata)
        self._on_response = on_response
        self._finished = ThreadEvent()
        self._on_finished: Callable[[], object] = self._finished.is_set  # a no-op by default

    @abstractmethod
    def start(self) -> None:
        """Start reading. Never raises: a failure is stored in `end_reason`."""

    def send(self, request: rpc.WatchRequest) -> None:
        """Queue a request. May be called before `start`."""
        self._watch.send(request)

    def cancel(self) -> None:
        """Cancel the stream without waiting for its reader to finish."""
        self._watch.cancel()

    def on_finished(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` when the reader has finished, or at once if it already has."""
        self._on_finished = callback
        if self._finished.is_set():
            callback()

    async def _read(self) -> Failure | StoreError:
        """Pass on the responses, and return the reason why the stream has ended."""
        while not isinstance(response := await self._watch.receive(), Failure | StoreError):
            self._on_response(self, response)
        return response

    def _end(self, reason: Failure | StoreError) -> None:
        """Record the first reason for the end, release the call, and run the callbacks."""
        self.end_reason = self.end_reason or reason
        self.cancel()
        self._on_response(self, None)
        self._finished.set()
        self._on_finished()


class ThreadStream(Stream):
    """A stream that is read by a thread. Its methods can be called from any thread."""

    def start(self) -> None:
        try:
            start_thread(threading.Thread(target=self._run, name=_READER_NAME, daemon=True))
        except RuntimeError as error:
            self._end(
                StoreError(f"etcd at {self.member.name}: cannot start the watch thread: {error}")
            )

    def _run(self) -> None:
        reason: Failure | StoreError = _READER_CRASHED
        try:
            reason = run_sync(self._read())
        finally:
            self._end(reason)


class TaskStream(Stream):
    """A stream that is read by a task. Use it only from that task's event loop."""

    def start(self) -> None:
        import asyncio  # imported late: blocking programs skip it

        self._reader = asyncio.create_task(self._read(), name=_READER_NAME)
        # The callback also runs if the task is cancelled before it starts.
        self._reader.add_done_callback(self._on_reader_done)

    def _on_reader_done(self, reader: asyncio.Task[Failure | StoreError]) -> None:
        reason: Failure | StoreError = _READER_CRASHED
        try:
            reason = CANCELLED if reader.cancelled() else reader.result()
        finally:
            self._end(reason)
