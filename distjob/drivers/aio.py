"""The asyncio driver: runs an operation of the protocol in the caller's task.

The loop itself makes the steps between two effects atomic: it runs one at a time. An exception that
an effect raises, a cancellation among them, is thrown into the operation, which tidies up and lets
it out again. It decides nothing.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable, Coroutine, Sequence
from math import inf
from typing import Any, TypeVar

from distjob import deadline
from distjob.drivers.blocking import call_back, check_fork, deliver, report, translated
from distjob.errors import ClientClosed
from distjob.hooks import Hook
from distjob.protocol.effects import Op
from distjob.protocol.state import ClientState, HeldJob
from distjob.store import AsyncStore, Entry

T = TypeVar("T")


class Signal:
    """A sticky flag that tasks of one loop wait for."""

    __slots__ = ("_set", "_waiting")

    def __init__(self) -> None:
        self._set = False
        self._waiting: list[asyncio.Future[None]] = []

    def set(self) -> None:
        self._set = True
        for waiting in self._waiting:
            _wake(waiting)

    def clear(self) -> None:
        self._set = False

    async def wait(self, seconds: float) -> None:
        """Until it is set, at most ``seconds``; the other tasks have their turn in any case."""
        if self._set or seconds <= 0:
            await asyncio.sleep(0)
            return
        loop = asyncio.get_running_loop()
        waiting: asyncio.Future[None] = loop.create_future()
        timer = loop.call_later(seconds, _wake, waiting)
        self._waiting.append(waiting)
        try:
            await waiting
        finally:
            timer.cancel()
            self._waiting.remove(waiting)


def _wake(waiting: asyncio.Future[None]) -> None:
    if not waiting.done():
        waiting.set_result(None)


class AsyncIO:
    """Performs effects with asyncio's means: what takes time is returned to be awaited."""

    def __init__(
        self, store: AsyncStore, run: Callable[[Op[None]], Coroutine[Any, Any, None]]
    ) -> None:
        self.store = store
        self.beside: set[asyncio.Task[None]] = set()
        """Tasks of operations that go on beside those which have spawned them."""
        self._run = run

    def scan(self) -> Any:
        return self._scan()

    async def _scan(self) -> list[Entry]:
        return [found async for found in self.store.scan()]

    def wait(self, signal: Signal | None, seconds: float) -> Any:
        return asyncio.sleep(max(0.0, seconds)) if signal is None else signal.wait(seconds)

    def within(self, until: float) -> None:
        deadline.wait_until(until)

    def spawn(self, op: Op[None]) -> None:
        task = asyncio.create_task(self._live(op), name="distjob-beside")
        self.beside.add(task)
        task.add_done_callback(self.beside.discard)

    async def _live(self, op: Op[None]) -> None:
        try:
            await self._run(op)
        except Exception as error:  # noqa: BLE001  nobody else hears of it
            report("an operation in the background", error)

    def call(self, callbacks: Sequence[Callable[[], None]]) -> None:
        call_back(callbacks, asyncio.CancelledError)

    def report(self, what: str, error: Exception) -> None:
        report(what, error)


class AsyncRunner:
    """Runs the operations of one controller, in tasks of the loop that ``loop`` names."""

    def __init__(self, state: ClientState, store: AsyncStore, hooks: Sequence[Hook] = ()) -> None:
        self.state = state
        self.hooks = hooks
        self.loop: asyncio.AbstractEventLoop | None = None
        """Set when the client is opened."""
        self._io = AsyncIO(store, self.run)
        self._pid = os.getpid()

    @property
    def forked(self) -> bool:
        return os.getpid() != self._pid

    def check_process(self) -> None:
        """Raises ClientClosed elsewhere than in the loop, and the process, it was opened in."""
        check_fork(self._pid)
        if self.loop is None:
            raise ClientClosed("this client is not open: use 'async with', or await it")
        try:
            here = asyncio.get_running_loop() is self.loop
        except RuntimeError:
            here = False
        if not here:
            raise ClientClosed("this client belongs to another event loop: connect one in each")

    async def run(self, op: Op[T]) -> T:
        """Run ``op`` to its end and return its result."""
        try:
            self.check_process()
            return await self._run(op)
        except BaseException:
            op.close()  # this task is given up, or a signal's handler has raised between two steps
            if self.state.cleanup.pending:
                self.state.outbox.callback_wakeup.set()
            raise
        finally:
            deadline.wait_until(inf)

    async def _run(self, op: Op[T]) -> T:
        outbox = self.state.outbox
        reply: Any = None
        error: BaseException | None = None
        try:
            while True:
                try:
                    effect = op.send(reply) if error is None else op.throw(error)
                except StopIteration as stop:
                    result: T = stop.value
                    return result
                finally:
                    if outbox.events:
                        self.tell()
                reply = error = None
                try:
                    reply = effect.perform(self._io)
                    if reply is not None:  # all that has a result takes time
                        reply = await reply
                except GeneratorExit:  # without another chance to await
                    raise
                except BaseException as raised:  # noqa: BLE001  the operation decides what follows
                    error = translated(self.state, effect, raised)
        finally:
            error = None  # in a circle with this frame, it would keep the lease from its finalizer

    def drop(self, held: HeldJob) -> bool:
        """As `distjob.drivers.blocking.Runner.drop`; in any thread."""
        loop = self.loop
        if self.forked or loop is None or loop.is_closed() or not self.state.drop(held):
            return False
        loop.call_soon_threadsafe(self.state.outbox.callback_wakeup.set)
        return True

    async def join(self) -> None:
        """Wait for the end of all that was spawned."""
        if self._io.beside:
            await asyncio.wait(self._io.beside)

    def step(self, op: Op[T]) -> T:
        """Run an ``op`` that waits for nothing."""
        self.check_process()
        try:
            op.send(None)
        except StopIteration as stop:
            result: T = stop.value
            return result
        finally:
            self.tell()
        op.close()
        raise AssertionError("this operation waits for something")

    def tell(self) -> None:
        """Tell the hooks what has happened."""
        told, self.state.outbox.events = self.state.outbox.events, []
        deliver(self.hooks, told)
