"""One request to one member, and its answer: in the caller's thread, or in a task.

A call is sent once. What it failed by is a `Failure`, so that who asks decides what that means.

GRPC's own rules hold for `AioCalls`: a channel belongs to the loop it was made in, and in a child
that was forked after `grpc.aio` had been used in the parent nothing of it works, if it does not
crash at once. Where several loops of a process use it, older releases log a BlockingIOError now and
then, without harm (grpc issue 25364).
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Any, TypeAlias

import grpc
import grpc.aio

from distjob.backend.source import Fault
from distjob_etcd import rpc_pb2 as rpc
from distjob_etcd.client.members import STATUS, Member, Metadata
from distjob_etcd.faults import CUT, Failure, channel_closed

_PROCESSES: set[int] = set()
"""Processes, this one and those it was forked from, in which `grpc.aio` was used."""
_PATIENCE = 1.0
"""Seconds that gRPC may take to end calls that were cancelled."""


class BlockingCalls:
    """Calls in the caller's thread; a channel of the user's is not ``owned``."""

    def __init__(self, *, owned: bool = True) -> None:
        self._owned = owned

    async def call(
        self, member: Member, method: str, request: Any, seconds: float, metadata: Metadata
    ) -> Any:
        """The answer or the `Failure`. Raises `Fault` if the channel was closed."""
        try:
            return member.calls[method](request, timeout=seconds, metadata=metadata)
        except grpc.RpcError as error:
            return Failure.of(error)
        except ValueError as error:
            raise channel_closed(member.name, error) from error

    async def close(self, members: Sequence[Member]) -> None:
        """End what is under way with channels of our own, which are closed."""
        for member in members if self._owned else ():
            member.channel.close()


class AioCalls:
    """The same in tasks of the running event loop; the channels are our own."""

    def __init__(self) -> None:
        if _PROCESSES - {os.getpid()}:
            msg = (
                "this process was forked after a store on asyncio had been opened, and gRPC can't "
                "be used on asyncio in it"
            )
            raise Fault(msg, "fork before, or start processes in another way")
        _PROCESSES.add(os.getpid())
        self._calls: dict[asyncio.Future[Any], Any] = {}
        """Under way; also those whose task was cancelled, and which gRPC has not ended yet."""

    async def call(
        self, member: Member, method: str, request: Any, seconds: float, metadata: Metadata
    ) -> Any:
        try:
            call = member.calls[method](request, timeout=seconds, metadata=metadata)
            return await self._outcome(call)
        except grpc.aio.UsageError as error:
            raise channel_closed(member.name, error) from error

    async def close(self, members: Sequence[Member]) -> None:
        for call in self._calls.values():
            call.cancel()
        for member in members:
            await drain(member)
            await member.channel.close()
        if self._calls:
            await asyncio.wait(self._calls, timeout=_PATIENCE)

    async def _outcome(self, call: Awaitable[Any]) -> Any:
        """What comes of ``call``, as a `Failure` if need be.

        GRPC says by a CancelledError, too, that somebody else has cancelled the call. Out of here
        one comes only if the task that waits was cancelled, and then so is the call.
        """
        doing = asyncio.ensure_future(call)
        self._calls[doing] = call
        over = doing.get_loop().create_future()  # `asyncio.wait` does the same, more slowly
        doing.add_done_callback(partial(self._over, over))
        try:
            await over
        except asyncio.CancelledError:
            doing.cancel()
            raise
        try:
            return CUT if doing.cancelled() else doing.result()
        except grpc.RpcError as error:
            return Failure.of(error)

    def _over(self, over: asyncio.Future[None], doing: asyncio.Future[Any]) -> None:
        """Whoever was cancelled is not there any more to be told of its error."""
        del self._calls[doing]
        if not doing.cancelled():
            doing.exception()
        if not over.done():
            over.set_result(None)


async def drain(member: Member) -> None:
    """Wait until `grpc.aio` has said the last word of calls that were cut off.

    It says it later than the call's end, and to this loop: were that closed by then, the
    process's next loop would be told of an error. What it has to say comes in turn, so a call
    that has no time, for which nothing is sent, is waited for.
    """
    with contextlib.suppress(grpc.aio.UsageError):
        call = member.calls[STATUS](rpc.StatusRequest(), timeout=0)
        await asyncio.gather(call, return_exceptions=True)  # also gRPC's own CancelledError


Calls: TypeAlias = BlockingCalls | AioCalls
