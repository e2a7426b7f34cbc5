"""Reach another shard: run an operation there, or wait until the client can connect to it.

Each shard has its own connection, with its own `ClientState`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from distjob.errors import BackendUnavailable
from distjob.protocol.effects import OnShard, Op, Wait, perform
from distjob.protocol.retry import backoff
from distjob.protocol.state import ClientState

T = TypeVar("T")


def on_shard(state: ClientState, name: str, operation: Callable[[ClientState], Op[T]]) -> Op[T]:
    """Run ``operation`` with the state of the shard that has the records of ``name``.

    Raises `BackendUnavailable` or `ClientClosed` if the client cannot connect to that shard.
    """
    if state.run_on_shard is None:
        return (yield from operation(state))
    result: T = yield from perform(OnShard(state.run_on_shard, name, operation))
    return result


def state_of_shard(state: ClientState, name: str) -> Op[ClientState]:
    """Return the state of the shard of ``name``, to group names by shard. Raises as `on_shard`."""

    def own_state(shard: ClientState) -> Op[ClientState]:
        yield from ()
        return shard

    return on_shard(state, name, own_state)


class ShardWait:
    """The retries of a call that may wait ``wait`` seconds, and cannot connect to its shard."""

    def __init__(self, state: ClientState, wait: float) -> None:
        self._clock = state.clock
        self.tried_at = self._clock.monotonic()
        """When the call began or last failed. A later failure of another call counts as a retry."""
        self._deadline = self.tried_at + wait
        self._failures = 0

    @property
    def remaining(self) -> float:
        """The seconds for which the call may still wait."""
        return max(0.0, self._deadline - self._clock.monotonic())

    def back_off(self, error: BackendUnavailable) -> Op[None]:
        """Sleep until the next attempt is due, or raise ``error`` if there is none."""
        if error.full:  # only an operator can free space
            raise error
        if self.remaining <= 0:
            raise error
        self.tried_at = self._clock.monotonic()
        self._failures += 1
        yield from perform(Wait(min(backoff(self._failures), self.remaining)))
