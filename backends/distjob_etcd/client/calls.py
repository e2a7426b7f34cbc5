"""Unary gRPC calls to one etcd member, blocking and asyncio.

Each call is sent once. A gRPC error is returned as a `Failure`, not raised, so that the caller can
decide whether to retry.

A keep-alive is a stream with one request and one response. The request side must stay open until
the response has arrived, because ``etcd grpc-proxy`` cancels the stream as soon as that side ends.

The limits of `grpc.aio` apply to `AioCalls`. A channel belongs to the event loop that created it.
In a child forked after the parent used `grpc.aio`, calls fail or crash the process. If several
loops in one process use it, older gRPC releases occasionally log a harmless BlockingIOError (grpc
issue 25364).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from queue import SimpleQueue
from typing import Any, TypeAlias

import grpc
import grpc.aio

from distjob.backend.source import Fault
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.members import KEEP_ALIVE, STATUS, Member, Metadata
from distjob_etcd.faults import CANCELLED, Failure, channel_closed

_AIO_PIDS: set[int] = set()
"""PIDs that have used `grpc.aio`: this process and those that it was forked from."""
_NO_RESPONSE = Failure(grpc.StatusCode.UNAVAILABLE, "the stream ended without a response")
_CANCEL_TIMEOUT = 1.0
"""Seconds to wait for gRPC to finish cancelled calls."""


class BlockingCalls:
    """Makes calls in the caller's thread.

    ``owned`` is False if the user supplied the channel; `close` then leaves it open.
    """

    def __init__(self, *, owned: bool = True) -> None:
        self._owned = owned

    async def call(
        self, member: Member, method: str, request: Any, timeout: float, metadata: Metadata
    ) -> Any:
        """Send ``request`` and return the response or a `Failure`.

        Raises:
            Fault: The channel is closed.
        """
        send = partial(member.calls[method], timeout=timeout, metadata=metadata)
        try:
            return _exchange(send, request) if method == KEEP_ALIVE else send(request)
        except grpc.RpcError as error:
            return Failure.from_error(error)
        except ValueError as error:
            raise channel_closed(member.name, error) from error

    async def close(self, members: Sequence[Member]) -> None:
        """Close the channels if they are owned, which cancels the calls in flight."""
        for member in members if self._owned else ():
            member.channel.close()


class AioCalls:
    """Makes calls on the running event loop. The channels are always owned by distjob."""

    def __init__(self) -> None:
        if _AIO_PIDS - {os.getpid()}:
            msg = (
                "cannot use gRPC with asyncio: this process was forked after an asyncio client of "
                "etcd was opened"
            )
            raise Fault(msg, "fork before connecting, or start the process with 'spawn'")
        _AIO_PIDS.add(os.getpid())
        self._calls: dict[asyncio.Future[Any], Any] = {}
        """Calls in flight, including cancelled ones that gRPC has not finished yet."""

    async def call(
        self, member: Member, method: str, request: Any, timeout: float, metadata: Metadata
    ) -> Any:
        """Send ``request`` and return the response or a `Failure`.

        Raises:
            Fault: The channel is closed.
        """
        try:
            send = partial(member.calls[method], timeout=timeout, metadata=metadata)
            if method == KEEP_ALIVE:
                call: Any = asyncio.ensure_future(_exchange_async(send, request))
            else:
                call = send(request)
            return await self._await_call(call)
        except grpc.aio.UsageError as error:
            raise channel_closed(member.name, error) from error

    async def close(self, members: Sequence[Member]) -> None:
        """Cancel the calls in flight and close the channels."""
        for call in self._calls.values():
            call.cancel()
        for member in members:
            await drain(member)
            await member.channel.close()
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
            return Failure.from_error(error)

    def _on_done(self, finished: asyncio.Future[None], task: asyncio.Future[Any]) -> None:
        """Wake the caller. Retrieve the exception too, because a cancelled caller never does."""
        del self._calls[task]
        if not task.cancelled():
            task.exception()
        if not finished.done():
            finished.set_result(None)


def _exchange(start: Callable[..., Any], request: Any) -> Any:
    """Send ``request`` on a new stream, and end the stream after its first response."""
    requests: SimpleQueue[Any] = SimpleQueue()
    requests.put(request)
    call = start(iter(requests.get, None))
    try:
        response = next(call, _NO_RESPONSE)
        requests.put(None)
        call.code()  # waits for the end: etcd would count a cancelled call as a failure
        return response
    finally:
        requests.put(None)
        call.cancel()


async def _exchange_async(start: Callable[..., Any], request: Any) -> Any:
    """Do the same as `_exchange` on a `grpc.aio` channel."""
    call = start()
    try:
        with contextlib.suppress(asyncio.InvalidStateError):  # the call has failed; `read` raises
            await call.write(request)
        response = await call.read()
        await call.done_writing()
        await call.code()
        return _NO_RESPONSE if response is grpc.aio.EOF else response
    finally:
        call.cancel()


async def drain(member: Member) -> None:
    """Wait until `grpc.aio` has delivered the final events of cancelled calls.

    gRPC delivers them to this event loop some time after the call has ended. If the loop is closed
    by then, the process's next loop logs an error. Events are delivered in order, so it is enough
    to await one more call. That call has a timeout of 0 and sends nothing.
    """
    with contextlib.suppress(grpc.aio.UsageError):
        call = member.calls[STATUS](rpc.StatusRequest(), timeout=0)
        await asyncio.gather(call, return_exceptions=True)  # also absorbs gRPC's CancelledError


Calls: TypeAlias = BlockingCalls | AioCalls
