"""The client side of a simulation: hosts, the tasks that run on them, and signals.

A task stands for a thread or an asyncio task of a real driver. It runs one protocol operation: a
generator that yields effects and is resumed with their results.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from distjob.protocol.begin import begin, begin_now
from distjob.protocol.effects import Effect, Op
from distjob.protocol.requests import Request
from distjob.protocol.state import ClientState, HeldJob
from distjob.store import Event, Missed

WALL_CLOCK_START = 1.7e9
"""The Unix time that wall clocks show when a simulation starts."""


class BaseTask:
    """A running protocol operation."""

    def __init__(self, name: str, op: Op[Any]) -> None:
        self.name = name
        self.op = op
        self.generation = 0
        """Counts resumptions. A reply or timer for an earlier generation is stale and ignored."""
        self.done = False

    def advance(self, reply: Any = None, error: BaseException | None = None) -> Effect[Any]:
        """Send ``reply`` or throw ``error`` into the operation, and return its next effect.

        Raises:
            StopIteration: The operation has finished.
        """
        self.generation += 1
        return self.op.send(reply) if error is None else self.op.throw(error)

    def drop(self) -> None:
        """Close the operation, as Python does when a generator is garbage-collected."""
        self.done = True
        self.generation += 1
        self.op.close()


class Signal:
    """The simulated counterpart of `threading.Event`.

    Args:
        wake: Schedules a waiting task. It receives the task and the generation in which the task
            began to wait.
    """

    __slots__ = ("_is_set", "_waiters", "_wake")

    def __init__(self, wake: Callable[[Any, int], None]) -> None:
        self._wake = wake
        self._is_set = False
        self._waiters: list[tuple[BaseTask, int]] = []

    def set(self) -> None:
        """Set the flag and wake all waiting tasks."""
        self._is_set = True
        for task, generation in self._waiters:
            self._wake(task, generation)
        self._waiters.clear()

    def clear(self) -> None:
        """Reset the flag."""
        self._is_set = False

    def wait(self, task: BaseTask) -> bool:
        """Return True if the flag is set. Otherwise register ``task`` as a waiter."""
        if not self._is_set:
            self._waiters.append((task, task.generation))
        return self._is_set


class Receiver(NamedTuple):
    """A task that is blocked in a `Receive` effect, waiting for events of ``session``."""

    task: Any
    generation: int
    session: str


class BaseHost:
    """A simulated controller process: one distjob client and its inbox of store events."""

    def __init__(self, name: str, state: ClientState) -> None:
        self.name = name
        self.state = state
        self.crashed = False
        self.closed = False
        self.inbox: dict[str, list[Event]] = {}
        """Events that were delivered but not yet received, by session id."""
        self.interrupted = False
        """True if the current or next receive must return at once, even without events."""
        self.missed_events = False
        """True if events may have been lost. The next receive then reports `Missed` first."""
        self.receiver: Receiver | None = None

    @property
    def up(self) -> bool:
        """Whether the host has neither crashed nor closed its client."""
        return not self.crashed and not self.closed

    @property
    def receiving(self) -> bool:
        """Whether a task is blocked in a receive that has not been cancelled."""
        receiver = self.receiver
        return receiver is not None and receiver.task.generation == receiver.generation

    @property
    def session_id(self) -> str:
        """The id of the client's current session, or an empty string if it has none."""
        return self.state.session.id if self.state.session else ""

    def can_receive(self, session: str) -> bool:
        """Return whether a receive for ``session`` would return without waiting."""
        return self.interrupted or self.missed_events or bool(self.inbox.get(session))

    def take_events(self, session: str) -> list[Event]:
        """Empty the inbox of ``session`` and return the result of a receive."""
        events = self.inbox.pop(session, [])
        if self.missed_events:
            events = [Missed(), *events]
        self.interrupted = self.missed_events = False
        return events


def acquire(state: ClientState, vm: str, spec: Request, wait: float | None) -> Op[HeldJob | None]:
    """Begin or adopt the job that ``spec`` describes, with the operation a real client would use.

    ``wait`` is the timeout in seconds. If it is None, the result is None when the VM is busy.
    """
    if spec.adopts:
        return (yield from begin(state, vm, spec, None))
    if wait is None:
        return (yield from begin_now(state, vm, spec))
    return (yield from begin(state, vm, spec, wait))
