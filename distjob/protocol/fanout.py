"""Many small operations, some at a time, beside each other: each is mostly a wait for the store."""

from __future__ import annotations

from collections.abc import Iterable

from distjob.protocol.effects import Op, Spawn, Wait, perform
from distjob.protocol.state import ClientState

AT_ONCE = 16
"""Operations at a time: so many connections has a blocking client on Redis for them."""


def run_concurrently(state: ClientState, ops: Iterable[Op[None]], until: float) -> Op[None]:
    """Run ``ops``, which raise nothing, and return when all are done, or at ``until``.

    Those that have not begun by then never do.
    """
    rest = iter(ops)
    done = state.new_signal()
    working = AT_ONCE

    def work() -> Op[None]:
        nonlocal working
        try:
            for op in rest:  # the steps of all workers are taken one by one
                if state.clock.monotonic() >= until:
                    return
                yield from op
        finally:
            working -= 1
            if not working:
                done.set()

    for _ in range(AT_ONCE):
        yield from perform(Spawn(work()))
    yield from perform(Wait(max(0.0, until - state.clock.monotonic()), done))
