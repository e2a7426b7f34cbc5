"""Run many small operations concurrently. Each of them mostly waits for the store."""

from __future__ import annotations

from collections.abc import Iterable

from distjob.protocol.effects import Op, Spawn, Wait, perform
from distjob.protocol.state import ClientState

WORKERS = 16
"""Number of concurrent operations: as many as the blocking Redis client has connections."""


def run_concurrently(
    state: ClientState, operations: Iterable[Op[None]], deadline: float, workers: int = WORKERS
) -> Op[None]:
    """Run ``operations``, which must not raise. Return when all are done, or at ``deadline``.

    Operations that have not started by the deadline are skipped.
    """
    queue = iter(operations)
    done = state.new_signal()
    running = workers

    def worker() -> Op[None]:
        nonlocal running
        try:
            for operation in queue:  # safe to share: the code between two yields is atomic
                if state.clock.monotonic() >= deadline:
                    return
                yield from operation
        finally:
            running -= 1
            if not running:
                done.set()

    for _ in range(workers):
        yield from perform(Spawn(worker()))
    yield from perform(Wait(max(0.0, deadline - state.clock.monotonic()), done))
