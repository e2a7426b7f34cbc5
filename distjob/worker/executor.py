"""Find the calls that an asyncio handler runs in threads, which a cancellation does not stop.

`asyncio.to_thread` cancels only its future, and asyncio has no way to wait for the thread. So while
a handler runs, its loop's ``run_in_executor`` is wrapped. Calls of other tasks pass unchanged.

An attempt that reaches its time limit can leave a thread behind, and a few of these would fill the
loop's default executor. So with a time limit, each attempt has its own executor in place of it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

_calls: ContextVar[ThreadCalls | None] = ContextVar("distjob_thread_calls", default=None)


class ThreadCalls:
    """The calls of one handler, and of its tasks, that an executor has not finished."""

    def __init__(self, *, has_own_threads: bool) -> None:
        self._futures: set[Future[Any]] = set()
        self.executor = ThreadPoolExecutor(None, "distjob-step") if has_own_threads else None
        """Replaces the loop's default executor, until `close`."""

    def close(self) -> None:
        """Let the own threads exit after their calls. Later calls use the default executor."""
        if self.executor is not None:
            self.executor.shutdown(wait=False)
            self.executor = None

    def collect(self) -> None:
        """Collect the calls of the current task, and of the tasks that it creates."""
        _calls.set(self)

    def add(self, future: Future[Any]) -> None:
        """Keep ``future`` until it is done."""
        self._futures.add(future)
        future.add_done_callback(self._futures.discard)

    @property
    def running(self) -> set[object]:
        """The calls that have not finished."""
        return set(self._futures)


class _Wrapper:
    """Replaces ``run_in_executor`` of one loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.users = 0
        self.original, self.was_replaced = loop.run_in_executor, "run_in_executor" in vars(loop)
        self._loop = loop

    def __call__(self, executor: Executor | None, func: Callable[..., Any], *args: Any) -> Any:
        if (calls := _calls.get()) is None:
            return self.original(executor, func, *args)
        if not (executor is None or isinstance(executor, ThreadPoolExecutor)):
            calls.add(submitted := executor.submit(func, *args))
            return asyncio.wrap_future(submitted, loop=self._loop)
        call: Future[None] = Future()

        def run() -> Any:
            if not call.set_running_or_notify_cancel():
                return None
            try:
                return func(*args)
            finally:
                call.set_result(None)

        future = self.original(executor or calls.executor, run)
        future.add_done_callback(lambda _: call.cancel())  # unless it has started
        calls.add(call)
        return future


@contextmanager
def watching_executors() -> Iterator[None]:
    """Let `ThreadCalls` find the calls in the running loop, during the block."""
    loop = asyncio.get_running_loop()
    present = vars(loop).get("run_in_executor")
    wrapper = present if isinstance(present, _Wrapper) else _Wrapper(loop)
    vars(loop)["run_in_executor"] = wrapper
    wrapper.users += 1
    try:
        yield
    finally:
        wrapper.users -= 1
        if not wrapper.users and vars(loop).get("run_in_executor") is wrapper:
            del vars(loop)["run_in_executor"]
            if wrapper.was_replaced:
                vars(loop)["run_in_executor"] = wrapper.original
