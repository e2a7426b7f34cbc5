"""The channel of grpcio that the user supplies with ``client=``. Only this module imports grpcio.

Each call is sent once. A gRPC error is returned as a `Failure`, not raised, so that the caller can
decide whether to retry.

The limits of grpcio apply. While a channel is in use, its fork handlers can abort a child process.
A `grpc.aio` channel belongs to the event loop that created it, and cannot be used in a child that
was forked after the parent used one. If several loops in one process use `grpc.aio`, some versions
of grpcio occasionally log a harmless BlockingIOError (grpc issue 25364).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from math import inf
from queue import SimpleQueue
from typing import Any, Self

import grpc
import grpc.aio

from distjob._util import timeouts
from distjob.backend.connection import StoreError
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.attempt import AttemptResults
from distjob_etcd.client.members import (
    KEEP_ALIVE,
    METHODS,
    STATUS,
    WATCH,
    GroupKey,
    Member,
    Metadata,
    NewResults,
    Watch,
)
from distjob_etcd.faults import CANCELLED, ENDED, Code, Failure, channel_closed

_AIO_PIDS: set[int] = set()
"""PIDs that have used `grpc.aio`: this process and those that it was forked from."""
_UNNAMED = "the supplied channel"
_NO_RESPONSE = Failure(Code.UNAVAILABLE, "the stream ended without a response")
_CANCEL_TIMEOUT = 1.0
"""Seconds to wait for gRPC to finish cancelled calls."""
_END_TIMEOUT = 0.1
"""Seconds to wait for the end of a keep-alive's stream, which takes a second round trip."""


def _note_aio_use() -> None:
    """Record that this process uses `grpc.aio`. Raise `StoreError` if its parent did."""
    if _AIO_PIDS - {os.getpid()}:
        msg = f"cannot use {_UNNAMED}: this process was forked after it had used grpc.aio"
        raise StoreError(msg, "fork before connecting, or start the process with 'spawn'")
    _AIO_PIDS.add(os.getpid())


def wrap_user_client(client: Any) -> tuple[Member, Callable[[], Metadata]]:
    """Wrap the user's gRPC channel or etcd3 client, which distjob never closes.

    Returns:
        The member, and a function that returns the client's current auth metadata.

    Raises:
        StoreError: `grpc.aio` cannot be used in this forked process.
    """
    if isinstance(client, grpc.aio.Channel):
        _note_aio_use()
        return Member(_UNNAMED, AioChannel(_UNNAMED, client)), tuple
    channel = getattr(client, "channel", client)

    def metadata() -> Metadata:
        pairs: Sequence[tuple[str, str]] | None = getattr(client, "metadata", None)
        return tuple(pairs or ())

    url = getattr(client, "_url", None) or getattr(client, "_current_endpoint_label", None)
    name = str(url or _UNNAMED)
    return Member(name, BlockingChannel(name, channel)), metadata


def _stubs(channel: Any) -> dict[str, Any]:
    """Return a callable for each method of etcd, by its path."""
    return {
        path: (channel.stream_stream if path in (KEEP_ALIVE, WATCH) else channel.unary_unary)(
            path,
            request_serializer=request_type.SerializeToString,
            response_deserializer=response_type.FromString,
        )
        for path, (request_type, response_type) in METHODS.items()
    }


def _failure(error: grpc.RpcError) -> Failure:
    """Copy the code and text from ``error`` without keeping a reference to it."""
    # The error may be the call object itself, and its traceback would form a reference cycle.
    error.__traceback__ = None
    call: Any = error  # the error is also a grpc.Call, although its type does not say so
    code, text = getattr(call, "code", None), getattr(call, "details", None)
    if code is None or text is None:
        return Failure(Code.UNKNOWN, str(error))
    return Failure.from_status(Code[(code() or Code.UNKNOWN).name], text() or "")


# -- Blocking -------------------------------------------------------------------------------------


class BlockingChannel:
    """A `distjob_etcd.client.members.Channel` on a `grpc.Channel`."""

    def __init__(self, name: str, channel: Any) -> None:
        self._name = name
        self._channel = channel  # the stubs alone do not keep it open
        self._stubs = _stubs(channel)

    async def call(
        self,
        method: str,
        request: Any,
        timeout: float,
        metadata: Metadata,
        group_key: GroupKey | None = None,  # noqa: ARG002  grpcio sends each call at once
        *,
        new_results: NewResults | None = None,
    ) -> Any:
        """Send ``request`` and return the response or a `Failure`.

        Raises:
            StoreError: The channel is closed.
        """
        send = partial(self._stubs[method], timeout=timeout, metadata=metadata)
        try:
            if method == KEEP_ALIVE:  # never an attempt of a race, because there is one member
                return _exchange(send, request)
            if new_results is None:
                return send(request)
            future = self._stubs[method].future(request, timeout=timeout, metadata=metadata)
            return await _result_of(future, new_results())
        except grpc.RpcError as error:
            return _failure(error)
        except ValueError as error:
            raise channel_closed(self._name, error) from error

    def retire(self, silent_since: float = inf) -> None:
        """Do nothing, because grpcio manages the connections."""

    def watch(self, metadata: Metadata) -> Watch:
        return _BlockingWatch(self._name, partial(self._stubs[WATCH], metadata=metadata))

    async def close(self) -> None:
        """Do nothing, because the channel belongs to the user."""


async def _result_of(future: Any, results: AttemptResults) -> Any:
    """Wait in an attempt for a future of grpcio or asyncio. Cancel it if the attempt ends first."""
    try:
        future.add_done_callback(lambda _: results.put(None))
        await results.get(None)
        return CANCELLED if future.cancelled() else future.result()
    finally:
        future.cancel()


def _exchange(start: Callable[..., Any], request: Any) -> Any:
    """Send ``request`` on a new stream, and end the stream after its first response."""
    requests: SimpleQueue[Any] = SimpleQueue()
    requests.put(request)
    call = start(iter(requests.get, None))
    try:
        response = next(call, _NO_RESPONSE)
        requests.put(None)
        # etcd would count a cancelled call as a failure, so wait briefly for the end.
        ended = threading.Event()
        if call.add_callback(ended.set):
            ended.wait(_END_TIMEOUT)
        return response
    finally:
        requests.put(None)
        call.cancel()


class _GrpcWatch:
    """The part of a watch stream that `grpc` and `grpc.aio` share. The first read starts it."""

    def __init__(self, name: str, start: Callable[[Any], Any], requests: Any) -> None:
        self._name = name
        self._start = start
        self._requests = requests
        """A queue of the requests to send. None ends the stream."""
        self._call: Any = None
        self._cancelled = False

    def send(self, request: rpc.WatchRequest) -> None:
        self._requests.put_nowait(request)

    def cancel(self) -> None:
        self._cancelled = True
        self._requests.put_nowait(None)
        # Drop the call now. If it is finalized at interpreter exit, gRPC may hang forever.
        call, self._call = self._call, None
        if call is not None:
            call.cancel()


class _BlockingWatch(_GrpcWatch):
    def __init__(self, name: str, start: Callable[[Any], Any]) -> None:
        super().__init__(name, start, SimpleQueue())

    async def receive(self) -> Any:
        call = self._call
        if call is None and not self._cancelled:
            try:
                call = self._call = self._start(iter(self._requests.get, None))
            except ValueError as error:
                return channel_closed(self._name, error)
        if self._cancelled:  # `cancel` may have run before the call existed
            return CANCELLED
        try:
            return next(call, ENDED)
        except grpc.RpcError as error:
            return _failure(error)


# -- asyncio --------------------------------------------------------------------------------------


class AioChannel:
    """A `distjob_etcd.client.members.Channel` on a `grpc.aio.Channel`."""

    def __init__(self, name: str, channel: Any) -> None:
        self._name = name
        self._channel = channel  # the stubs alone do not keep it open
        self._stubs = _stubs(channel)
        self._calls: dict[asyncio.Future[Any], Any] = {}
        """Calls in flight, including cancelled ones that gRPC has not finished yet."""

    async def call(
        self,
        method: str,
        request: Any,
        timeout: float,
        metadata: Metadata,
        group_key: GroupKey | None = None,  # noqa: ARG002  grpcio sends each call at once
        *,
        new_results: NewResults | None = None,
    ) -> Any:
        """Send ``request`` and return the response or a `Failure`.

        Raises:
            StoreError: The channel is closed.
        """
        if new_results is not None:  # an attempt cannot await gRPC's futures itself
            task = asyncio.create_task(self.call(method, request, timeout, metadata))
            return await _result_of(task, new_results())
        send = partial(self._stubs[method], timeout=timeout, metadata=metadata)
        try:
            if method == KEEP_ALIVE:
                return await self._await_call(asyncio.ensure_future(_exchange_async(send, request)))
            return await self._await_call(send(request))
        except grpc.aio.UsageError as error:
            raise channel_closed(self._name, error) from error

    def retire(self, silent_since: float = inf) -> None:
        """Do nothing, because grpcio manages the connections."""

    def watch(self, metadata: Metadata) -> Watch:
        return _AioWatch(self._name, partial(self._stubs[WATCH], metadata=metadata), self._drain)

    async def close(self) -> None:
        for call in self._calls.values():
            call.cancel()
        await self._drain()
        if self._calls:
            await asyncio.wait(self._calls, timeout=_CANCEL_TIMEOUT)

    async def _await_call(self, call: Awaitable[Any]) -> Any:
        """Await ``call`` and return its response or a `Failure`.

        gRPC also raises CancelledError when other code cancels the call, for example `close`. That
        case is returned as `CANCELLED`. This method raises CancelledError only if the awaiting task
        itself is cancelled, and then it cancels the call too.
        """
        task = asyncio.ensure_future(call)
        self._calls[task] = call
        finished = task.get_loop().create_future()  # like `asyncio.wait`, but faster
        task.add_done_callback(partial(self._on_done, finished))
        try:
            await finished
        except asyncio.CancelledError:
            task.cancel()
            raise
        try:
            return CANCELLED if task.cancelled() else task.result()
        except grpc.RpcError as error:
            return _failure(error)

    def _on_done(self, finished: asyncio.Future[None], task: asyncio.Future[Any]) -> None:
        """Wake the caller. Retrieve the exception too, because a cancelled caller never does."""
        del self._calls[task]
        if not task.cancelled():
            task.exception()
        if not finished.done():
            finished.set_result(None)

    async def _drain(self) -> None:
        """Wait until `grpc.aio` has delivered the final events of cancelled calls.

        gRPC delivers them to this event loop some time after the call has ended. If the loop is
        closed by then, the process's next loop logs an error. Events are delivered in order, so it
        is enough to await one more call. That call has a timeout of 0 and sends nothing.
        """
        with contextlib.suppress(grpc.aio.UsageError):
            call = self._stubs[STATUS](rpc.StatusRequest(), timeout=0)
            await asyncio.gather(call, return_exceptions=True)  # also absorbs gRPC's CancelledError


async def _exchange_async(start: Callable[..., Any], request: Any) -> Any:
    """Do the same as `_exchange` on a `grpc.aio` channel."""
    call = start()
    try:
        with contextlib.suppress(asyncio.InvalidStateError):  # the call has failed; `read` raises
            await call.write(request)
        response = await call.read()
        await call.done_writing()
        ended = asyncio.Event()
        if not call.done():
            call.add_done_callback(lambda _: ended.set())
            with contextlib.suppress(TimeoutError):
                async with timeouts.timeout(_END_TIMEOUT):
                    await ended.wait()
        return _NO_RESPONSE if response is grpc.aio.EOF else response
    finally:
        call.cancel()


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


class _AioWatch(_GrpcWatch):
    def __init__(
        self, name: str, start: Callable[[Any], Any], drain: Callable[[], Awaitable[None]]
    ) -> None:
        super().__init__(name, start, _RequestQueue())
        self._drain = drain
        self._responses: Any = None

    async def receive(self) -> Any:
        try:
            if self._responses is None:
                if self._cancelled:
                    return CANCELLED
                self._call = self._start(self._requests)
                self._responses = aiter(self._call)
            return await anext(self._responses, ENDED)
        except grpc.aio.UsageError as error:
            return channel_closed(self._name, error)
        except grpc.RpcError as error:
            return _failure(error)
        except asyncio.CancelledError:
            if not self._cancelled:  # `asyncio.run` is exiting and the store was not closed
                self.cancel()
                await self._drain()
            raise
