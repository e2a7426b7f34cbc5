"""One call to one member, which a thread or a task can wait for together with other calls.

A channel's ``call`` is a coroutine that waits for its results. In an `Attempt`, that wait suspends
the coroutine, also on a blocking store, and the owner resumes it with `Attempt.poll`. So concurrent
calls need no further thread or task.
"""

from __future__ import annotations

import types
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from math import inf
from typing import Any

from distjob._util import clock


class AttemptResults:
    """The results of a call in an `Attempt`; see `distjob_etcd.client.results`."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._results: deque[Any] = deque()
        self._wake = wake

    def put(self, result: Any) -> None:
        self._results.append(result)
        self._wake()

    async def get(self, seconds: float | None) -> Any:
        deadline = inf if seconds is None else clock.monotonic() + seconds
        while not self._results:
            if clock.monotonic() >= deadline:
                return None
            await _suspend(deadline)
        return self._results.popleft()


class Attempt:
    """Runs ``call``, which must wait only through `AttemptResults`. The first `poll` starts it."""

    def __init__(self, call: Coroutine[Any, Any, Any]) -> None:
        self._call = call
        self.started_at = clock.monotonic()
        self.poll_at = self.started_at
        """The time at which `poll` must be called, even if no result has arrived."""

    def poll(self) -> Any:
        """Resume the call. Return its response or `Failure`, or None if it is still waiting."""
        try:
            self.poll_at = self._call.send(None)
        except StopIteration as finished:
            return finished.value
        return None

    def cancel(self) -> None:
        """Give up the call. Unlike a timeout, this leaves its connection in use."""
        self._call.close()


@types.coroutine
def _suspend(until: float) -> Generator[float, None, None]:
    yield until
