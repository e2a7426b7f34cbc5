"""The queue in which a thread or a task waits for the results of a call.

``put`` never blocks. ``get`` returns None after ``seconds``, or waits forever if that is None.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf
from typing import TYPE_CHECKING

from distjob.backend.runtime import Runtime
from distjob_etcd.faults import Failure

if TYPE_CHECKING:
    import asyncio


def results_factory(runtime: Runtime) -> Callable[[], ThreadResults | TaskResults]:
    """Return a function that creates queues for the callers of ``runtime``."""
    return partial(TaskResults, Timeouts()) if runtime.kind == "tasks" else ThreadResults


class ThreadResults:
    """The results of one call, for which a thread waits.

    On Python 3.11, `queue.SimpleQueue.get` waits forever if a signal handler outlasts its timeout.
    """

    __slots__ = ("_results", "_wakeup")

    def __init__(self) -> None:
        self._results: deque[bytes | Failure] = deque()
        self._wakeup = threading.Lock()
        self._wakeup.acquire()

    def put(self, result: bytes | Failure) -> None:
        try:
            self._results.append(result)
        finally:  # a signal handler may raise, and the waiter must still wake up
            try:  # noqa: SIM105  a signal handler could run in `suppress`
                self._wakeup.release()
            except RuntimeError:  # an earlier result has released it
                pass

    async def get(self, seconds: float | None) -> bytes | Failure | None:
        timeout = -1 if seconds is None else seconds
        # The lock can still be released for a result that was taken. That round takes no time.
        while not self._results and self._wakeup.acquire(timeout=timeout):
            pass
        return self._results.popleft() if self._results else None


class TaskResults:
    """The results of one call, for which a task waits.

    An `asyncio.Queue` has many more objects, which the garbage collector would visit.
    """

    __slots__ = ("_results", "_timeouts", "_waiter")

    def __init__(self, timeouts: Timeouts) -> None:
        self._timeouts = timeouts
        self._results: deque[bytes | Failure | None] = deque()
        self._waiter: asyncio.Future[None] | None = None

    def put(self, result: bytes | Failure | None) -> None:
        self._results.append(result)
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    async def get(self, seconds: float | None) -> bytes | Failure | None:
        if not self._results:
            loop = self._timeouts.running_loop()
            self._waiter = loop.create_future()
            try:
                if seconds is not None:
                    self._timeouts.add(self, loop.time() + seconds)
                await self._waiter
            finally:
                self._timeouts.discard(self)
        return self._results.popleft()


class Timeouts:
    """The deadlines of the waiting tasks, with one timer for the earliest.

    With 1,000 tasks, a timer for each call takes an eighth of the CPU time of a begin and end.
    """

    def __init__(self) -> None:
        import asyncio  # imported late: blocking programs skip it

        self.running_loop = asyncio.get_running_loop
        self._deadlines: dict[TaskResults, float] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at = inf

    def add(self, results: TaskResults, deadline: float) -> None:
        """Put None into ``results`` at ``deadline``, on the clock of the event loop."""
        self._deadlines[results] = deadline
        if deadline < self._timer_at:
            self._set_timer(deadline)

    def discard(self, results: TaskResults) -> None:
        """Remove the deadline of ``results``, if it has one."""
        if self._deadlines.pop(results, None) is not None and not self._deadlines:
            self._set_timer(inf)

    def _expire(self) -> None:
        now = max(self.running_loop().time(), self._timer_at)  # a timer can be early
        try:
            for results in [results for results, at in self._deadlines.items() if at <= now]:
                results.put(None)
                del self._deadlines[results]
        finally:  # a signal handler may raise, and the other calls must still time out
            self._set_timer(min(self._deadlines.values(), default=inf))

    def _set_timer(self, at: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = None if at == inf else self.running_loop().call_at(at, self._expire)
