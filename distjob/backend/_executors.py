"""Executors for the blocking calls of an event loop, with real or green threads."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from functools import partial
from importlib import import_module
from typing import Any, TypeVar

from distjob.backend.greenlets import patched_by

T = TypeVar("T")


def serial_executor(name: str) -> Executor:
    """Return an executor with one thread, which is green if the locks of this process are green.

    A green lock that real threads share can hang. `ThreadPoolExecutor` follows the monkey patching,
    except on eventlet's asyncio hub, which gives it real threads again.
    """
    if patched_by("eventlet"):
        hub = import_module("eventlet.hubs").get_hub()
        if getattr(hub, "loop", None) is asyncio.get_running_loop():
            return _GreenExecutor()
    return ThreadPoolExecutor(1, name)


class _GreenExecutor(Executor):
    """Runs calls in order in a green thread of eventlet, which ends when no call is left."""

    def __init__(self) -> None:
        self._calls: deque[tuple[Future[Any], Callable[[], object]]] = deque()
        """The running call, followed by the waiting ones."""

    def submit(self, call: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future: Future[T] = Future()
        if not self._calls:  # `Thread.start` would wait, which code in the hub must not do
            import_module("eventlet").spawn_n(self._run)
        self._calls.append((future, partial(call, *args, **kwargs)))
        return future

    def _run(self) -> None:
        while self._calls:
            future, call = self._calls[0]
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(call())
                except BaseException as error:  # noqa: BLE001  the future raises it
                    future.set_exception(error)
            self._calls.popleft()
