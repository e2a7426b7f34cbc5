"""What an asyncio client does in the background: its tasks, and how they come to their end.

As `distjob.drivers.background`, they do not know the client, which is closed by them if it is
garbage. The end of the loop cancels them: they end the session first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

from distjob.drivers import common
from distjob.drivers.aio import AsyncRunner
from distjob.drivers.blocking import BACKGROUND, log
from distjob.errors import DistjobError
from distjob.protocol.housekeeping import run_callbacks
from distjob.protocol.shutdown import close
from distjob.store import AsyncStore


class AsyncBackground:
    """The tasks of one client."""

    def __init__(self, runner: AsyncRunner, store: AsyncStore) -> None:
        self._runner = runner
        self._store = store
        self._closing: asyncio.Task[None] | None = None
        self._tasks = [asyncio.create_task(self._keep(name), name=name) for name in BACKGROUND]
        common.watch(runner.state, None)

    async def close(self) -> None:
        """End the tasks, the session with all that it holds, and the store."""
        if self._closing is not None and self._closing.done():
            return
        if self._closing is None:
            self._runner.state.close()
            self._closing = asyncio.create_task(self._close(), name="distjob-close")
        # Whoever is cancelled while it waits leaves the closing to go on.
        await asyncio.shield(self._closing)

    def drop(self) -> bool:
        """Have a client closed that is garbage; whether it was open. In any thread."""
        state, loop = self._runner.state, self._runner.loop
        if self._runner.forked or state.closing or loop is None or loop.is_closed():
            return False
        state.dropped = True
        loop.call_soon_threadsafe(state.outbox.callback_wakeup.set)
        return True

    async def _close(self) -> None:
        mine = asyncio.current_task()
        self._store.interrupt()
        await asyncio.wait([task for task in self._tasks if task is not mine])
        await self._end("this client was closed", gone=False)

    async def _end(self, why: str, *, gone: bool) -> None:
        state = self._runner.state
        common.forget(state)
        try:
            await self._runner.run(close(state, why, "session" if gone else "closed"))
        finally:
            await self._runner.run(run_callbacks(state))
            state.store_closed = True
            await self._store.close()
            await self._runner.join()  # as of a blocking client

    async def _keep(self, name: str) -> None:
        """A task. It must never die silently: leases depend on it."""
        state = self._runner.state
        try:
            await self._runner.run(BACKGROUND[name](state))
        except asyncio.CancelledError:  # as the loop's end does
            if not state.closing:
                state.close()
                await self._end_anyway(self._end(f"the task {name} was cancelled", gone=True))
            raise
        except BaseException:  # noqa: BLE001  whatever it is: asyncio would keep it to itself
            log.exception("distjob: %s has died; all leases of this client are lost", name)
            if state.session:
                state.lose_session(state.session, f"the task {name} has died, see the log")
            state.close()
            await self._runner.run(run_callbacks(state))
        if state.dropped and not state.closing:
            state.close()
            await self._end_anyway(self._close())

    async def _end_anyway(self, closing: Coroutine[Any, Any, None]) -> None:
        try:
            await closing
        except DistjobError as error:
            log.warning("distjob: closing a client that nobody closed has failed: %s", error)
