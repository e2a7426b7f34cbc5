"""Run an operation in another store than that of the calling operation.

Each shard has its own connection,
with its own `ClientState`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from distjob.protocol.effects import OnShard, Op, perform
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
