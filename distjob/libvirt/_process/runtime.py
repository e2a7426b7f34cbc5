"""The waiting that differs between the blocking and the asyncio wrappers.

Everything else is written once, as coroutines. With a blocking client they never suspend, and
run in the caller's thread. An *interruption* is Ctrl-C or the cancellation of a task.
"""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from contextlib import AbstractContextManager, AsyncExitStack
from typing import TYPE_CHECKING, Any, Generic, Protocol, TypeVar

if TYPE_CHECKING:
    from distjob.libvirt._calls.plan import AnyClient

T = TypeVar("T")
Condition = Callable[[], Awaitable[bool]]
Step = Callable[[], Awaitable[object]]
Work = Callable[[], Coroutine[Any, Any, object]]


class Event(Protocol):
    """An event for threads or for asyncio. Only the `Runtime` that created it can wait for it."""

    def set(self) -> None: ...

    def clear(self) -> None: ...

    def is_set(self) -> bool: ...


class Worker(Generic[T]):
    """One call for another thread. A `Future` has a lock that Ctrl-C could leave held."""

    _result: T

    def __init__(self, function: Callable[[], T]) -> None:
        self.returned = False
        self.error: BaseException | None = None
        self._function = function
        self._abandoned = False
        self._claims: list[str] = []
        """The first entry decides whether the call runs or is cancelled."""

    def run(self) -> None:
        """Make the call unless it is cancelled, and keep its outcome."""
        self._claims.append("run")
        if self._claims[0] != "run":
            return
        try:
            self._result = self._function()
        except BaseException as error:  # noqa: BLE001  `result` raises it
            self.error = error
        self.returned = True

    def cancel(self) -> bool:
        """Prevent the call unless it has started, and return whether it is cancelled."""
        self._claims.append("cancel")
        return self._claims[0] == "cancel"

    def abandon(self) -> None:
        """End the wait for the call. If it has started, it continues."""
        self.cancel()
        self._abandoned = True

    @property
    def running(self) -> bool:
        """Whether the call has neither returned nor been cancelled."""
        return not self.returned and self._claims[:1] != ["cancel"]

    async def is_done(self) -> bool:
        """Return whether the call has returned, or was cancelled or abandoned."""
        return self._abandoned or not self.running

    def result(self) -> T:
        """Return the result of the call, or raise its error. Call this only once."""
        if self.error is None:
            return self._result
        try:
            raise self.error
        finally:
            self.error = None  # its traceback refers to this object, and to the caller's domain


class JobStack(AsyncExitStack):
    """An exit stack whose errors are in no reference cycle, which would keep connections open."""

    async def __aexit__(self, *raised: Any) -> None:
        try:
            await super().__aexit__(*raised)  # no job's context suppresses an error
        except BaseException as error:
            # The frame of the base class refers to the error, whose traceback refers to it.
            if error.__traceback__ and (inner := error.__traceback__.tb_next):
                inner.tb_frame.clear()
            raise


class Runtime(Protocol):
    """Calls libvirt and waits, in threads or on asyncio."""

    client_class: type[AnyClient]

    def create_event(self) -> Event: ...

    def caller(self) -> object:
        """Return the identity of the current thread or task."""

    async def wait(self, event: Any, seconds: float) -> None:
        """Wait until ``event`` is set, for at most ``seconds``."""

    async def enter(self, stack: AsyncExitStack, manager: Any) -> Any:
        """Enter a context manager that the client has returned."""

    async def query(self, function: Callable[..., T], *args: object) -> T:
        """Call a function that may block. A cancellation ends the wait, but not the function."""

    async def call(self, function: Callable[..., T], *args: object) -> T:
        """Call a function that may block, and defer a cancellation until it has returned."""

    async def repeat_until(
        self, is_done: Condition, step: Step, stop: Callable[[], object]
    ) -> None:
        """Repeat ``step`` until ``is_done``. After an interruption, call ``stop`` and continue.

        The interruption is raised at the end, so that the job is held while libvirt is working.
        """

    async def run_worker(
        self, worker: Worker[T], wakeup: Event, step: Step, stop: Callable[[], object]
    ) -> None:
        """Run ``worker`` in a thread that sets ``wakeup`` last, and `repeat_until` it is done."""

    def spawn(self, work: Work) -> Callable[[], Awaitable[object] | None]:
        """Start ``work`` in a new thread or task. Return a function that waits for its end."""

    def repeating(self, key: Hashable, work: Work) -> AbstractContextManager[None]:
        """Run ``work`` regularly in the background while the body is slow. See periodic.py."""


async def result_of(value: object) -> Any:
    """Return the result of a method of a client or a lease, awaiting it on asyncio."""
    return await value if inspect.isawaitable(value) else value
