"""The I/O runtime, which lets one backend serve blocking code, asyncio and simulation.

A connection is written once, as coroutines that wait only through a `Runtime`. There are three
runtimes:

- `distjob.backend.threads` blocks the calling thread. Coroutines never suspend; `run_sync` runs
  them.
- `distjob.backend.tasks` suspends the calling asyncio task.
- `distjob.testing` runs in simulated time.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine
from typing import Any, Literal, Protocol, Self, TypeVar

from distjob._util import deadline

T = TypeVar("T")


def time_left(timeout: float) -> float:
    """Limit the ``timeout`` of a request to the seconds until the deadline of the client's call.

    Pass every timeout through this function, including the wait for a pooled connection. If the
    result is not positive, send nothing, and raise `distjob.backend.connection.StoreError`.
    """
    return deadline.left(timeout)


def run_sync(steps: Coroutine[Any, Any, T]) -> T:
    """Run the coroutine ``steps`` to completion without an event loop, and return its result.

    Raises:
        AssertionError: The coroutine suspended. It must wait only through the ``Threads`` runtime.
    """
    try:
        steps.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    steps.close()
    raise AssertionError("a coroutine of a blocking store has suspended")


class Lock(Protocol):
    """A mutex that can be held across an await. Use ``async with``, or `take` and `leave`."""

    async def take(self, seconds: float | None = None) -> bool:
        """Acquire the lock, and return whether that succeeded.

        Args:
            seconds: The maximum time to wait. None waits forever, and 0 does not wait.
        """

    def leave(self) -> None:
        """Release the lock."""

    async def __aenter__(self) -> Self:
        await self.take()
        return self

    async def __aexit__(self, *raised: object) -> None:
        self.leave()


class WakeupEvent(Protocol):
    """A wake-up event for one waiter. If it is set between waits, the next wait ends at once."""

    def set(self) -> None:
        """Set the event. Thread-safe, and harmless after `close`."""

    async def wait(self, seconds: float, files: Collection[int] = ()) -> None:
        """Wait until the event is set or a file is readable, and clear the event.

        If the wait is cancelled, the event is not cleared.

        Args:
            seconds: The maximum time to wait.
            files: File descriptors to watch.
        """

    def close(self) -> None:
        """Wake the waiter, if any, and release the event's resources."""


class Runtime(Protocol):
    """The I/O runtime of one store: its clock, locks, wake-up event and worker threads."""

    wakeup: WakeupEvent
    """The store's wake-up event. Subscriptions set it, and the receiver waits for it."""

    @property
    def kind(self) -> Literal["threads", "tasks", "simulated"]:
        """The kind of runtime, for a connection that needs different code for each."""

    def check(self) -> None:
        """Raise `BackendUnavailable` if the caller runs in another event loop than the store."""

    def monotonic(self) -> float:
        """Return the time of a monotonic clock in seconds, for deadlines."""

    def lock(self) -> Lock:
        """Create a mutex for this runtime."""

    async def sleep(self, seconds: float) -> None:
        """Wait for ``seconds``."""

    async def wait_for_socket(self, fd: int, seconds: float, *, write: bool = False) -> bool:
        """Wait until a non-blocking socket is readable. A socket can have one waiter at a time.

        Args:
            fd: The socket's file descriptor. Do not close it during the wait.
            seconds: The maximum time to wait. If it is not positive, the socket is checked once.
            write: Wait until the socket is writable instead.

        Returns:
            Whether the socket became ready in time. A socket with an error is ready.
        """

    async def run_blocking(self, call: Callable[[], T], lane: str = "") -> T:
        """Run a blocking function without blocking the event loop, and return its result.

        Args:
            call: The function. The blocking runtime calls it directly, in the caller's thread.
            lane: The name of a serial queue. On asyncio, the calls in one lane run one at a time,
                in order, and cancelling a caller drops its call unless that has started. Without a
                lane, the call starts at once and always runs, so cleanup uses no lane.
        """

    async def answered(self, start: Callable[[Callable[[], None]], object], seconds: float) -> bool:
        """Start a callback-based operation, and wait for its callback.

        Args:
            start: Starts the operation. It receives the callback, which any thread may call.
            seconds: The maximum time to wait.

        Returns:
            Whether the callback was called in time. A later call is ignored.
        """

    def close(self) -> None:
        """Close the wake-up event and the lanes. Calls that are already queued still run."""
