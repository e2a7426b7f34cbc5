"""An I/O runtime (`distjob.backend.runtime.Runtime`) that runs coroutines in virtual time.

Code in `distjob.backend` awaits only its runtime, so a test can run it here step by step under a
seeded scheduler. That exercises thousands of interleavings, for example of broken connections.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator
from typing import Any, Literal, Protocol, TypeVar

from distjob.backend.runtime import Lock, WakeupEvent

T = TypeVar("T")
Resume = Callable[[], None]
"""Schedules a suspended coroutine to continue. Calls after the first have no effect."""


class Scheduler(Protocol):
    """Runs callbacks in order of virtual time."""

    def after(self, seconds: float, callback: Callable[..., None], /, *args: Any) -> None:
        """Schedule ``callback(*args)`` to run after ``seconds`` of virtual time."""

    def jitter(self) -> float:
        """Return a short random delay, which makes simultaneous events run in random order."""


class Cancelled(BaseException):
    """Thrown into the coroutine of a cancelled `SimTask`."""


class Suspend(Awaitable[None]):
    """Suspends the awaiting coroutine. ``register`` receives the function that resumes it."""

    def __init__(self, register: Callable[[Resume], object]) -> None:
        self.register = register

    def __await__(self) -> Generator[Suspend, None, None]:
        yield self


class SimTask:
    """Runs a coroutine, like `asyncio.Task`, and finally calls ``on_done(result, error)``."""

    def __init__(
        self,
        scheduler: Scheduler,
        coroutine: Coroutine[Any, Any, Any],
        on_done: Callable[[Any, BaseException | None], None] = lambda *_: None,
    ) -> None:
        self.done = False
        self._scheduler = scheduler
        self._coroutine = coroutine
        self._on_done = on_done
        self._generation = 0
        """Counts resumptions. A wake-up for an earlier generation is stale and ignored."""
        scheduler.after(scheduler.jitter(), self._step, 0)

    def cancel(self) -> None:
        """Raise `Cancelled` in the coroutine at the point where it is suspended."""
        if not self.done:
            self._generation += 1
            self._scheduler.after(0.0, self._step, self._generation, Cancelled())

    def drop(self) -> None:
        """Close the coroutine without calling ``on_done``, as if its process had died."""
        self.done = True
        self._coroutine.close()

    def _step(self, generation: int, error: BaseException | None = None) -> None:
        if self.done or generation != self._generation:
            return
        self._generation += 1
        try:
            suspend = self._coroutine.send(None) if error is None else self._coroutine.throw(error)
        except StopIteration as stop:
            self._finish(stop.value, None)
        except (Exception, Cancelled) as raised:  # noqa: BLE001  passed to on_done
            self._finish(None, raised)
        else:
            scheduler, current = self._scheduler, self._generation
            suspend.register(lambda: scheduler.after(scheduler.jitter(), self._step, current))

    def _finish(self, result: Any, error: BaseException | None) -> None:
        self.done = True
        self._on_done(result, error)


class SimRuntime:
    """The runtime of one simulated host.

    Args:
        scheduler: The store connection of virtual time.
        monotonic: The host's monotonic clock.
        to_virtual: Converts a duration on the host's clock to the scheduler's seconds.
    """

    kind: Literal["simulated"] = "simulated"

    def __init__(
        self,
        scheduler: Scheduler,
        monotonic: Callable[[], float],
        to_virtual: Callable[[float], float] = lambda seconds: seconds,
    ) -> None:
        self.scheduler = scheduler
        self.monotonic = monotonic
        self.to_virtual = to_virtual
        self.wakeup: WakeupEvent = SimWakeupEvent(self)

    def check(self) -> None:
        """Do nothing. A simulation has no other thread or event loop to be called from."""

    def lock(self) -> Lock:
        return SimLock(self)

    async def run_blocking(self, call: Callable[[], T], lane: str = "") -> T:
        """Run a blocking function. Other tasks may run first, as with a real worker thread."""
        await self.sleep(0.0)
        return call()

    async def answered(self, start: Callable[[Callable[[], None]], object], seconds: float) -> bool:
        """Call ``start(callback)``, and return whether the callback ran within ``seconds``."""
        called = False
        waiters: list[Resume] = []

        def callback() -> None:
            nonlocal called
            called = True
            for resume in waiters:
                resume()

        def register(resume: Resume) -> None:
            waiters.append(resume)
            if called:
                resume()
            self.scheduler.after(self.to_virtual(max(0.0, seconds)), resume)

        start(callback)
        await Suspend(register)
        return called

    async def sleep(self, seconds: float) -> None:
        """Sleep in virtual time. Simulated servers use this to add latency."""
        await Suspend(lambda resume: self.scheduler.after(self.to_virtual(seconds), resume))

    def close(self) -> None:
        self.wakeup.close()


class SimWakeupEvent:
    """A wake-up event (`distjob.backend.runtime.WakeupEvent`) that resets when a wait returns."""

    def __init__(self, runtime: SimRuntime) -> None:
        self._runtime = runtime
        self._is_set = False
        self._waiters: list[Resume] = []

    def set(self) -> None:
        """Set the event and wake all waiters."""
        self._is_set = True
        for resume in self._waiters:
            resume()
        self._waiters.clear()

    async def wait(self, seconds: float, files: Collection[int] = ()) -> None:
        """Wait until the event is set, for at most ``seconds``."""
        assert not files, "cannot wait for file descriptors in virtual time"
        if not self._is_set:
            await Suspend(lambda resume: self._register(resume, max(0.0, seconds)))
        self._is_set = False

    def close(self) -> None:
        self.set()

    def _register(self, resume: Resume, seconds: float) -> None:
        self._waiters.append(resume)
        self._runtime.scheduler.after(self._runtime.to_virtual(seconds), resume)


class SimLock(Lock):
    """A first-come, first-served `distjob.backend.runtime.Lock` in virtual time."""

    def __init__(self, runtime: SimRuntime) -> None:
        self._runtime = runtime
        self._held = False
        self._queue: deque[list[Resume]] = deque()
        """One entry per waiter. An entry gets the waiter's resume function when it suspends."""

    async def take(self, seconds: float | None = None) -> bool:
        """Acquire the lock. Return False if it is not available within ``seconds``."""
        if not self._held:
            self._held = True
            return True
        if seconds is not None and seconds <= 0:
            return False
        entry: list[Resume] = []
        self._queue.append(entry)

        def register(resume: Resume) -> None:
            entry.append(resume)
            if seconds is not None:
                self._runtime.scheduler.after(self._runtime.to_virtual(seconds), resume)

        try:
            await Suspend(register)
        except BaseException:
            if entry not in self._queue:  # The lock was handed over just before the cancellation.
                self.leave()
            raise
        finally:
            acquired = entry not in self._queue
            if not acquired:
                self._queue.remove(entry)
        return acquired

    def leave(self) -> None:
        """Release the lock, handing it directly to the oldest waiter if there is one."""
        if not self._queue:
            self._held = False
            return
        for resume in self._queue.popleft():
            resume()
