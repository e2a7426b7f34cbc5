"""What tests of a guard share: fences for it, and a look at its marks."""

from __future__ import annotations

from functools import partial

from distjob import fencing
from distjob.rules.fence import Fence
from distjob.rules.jobs import Slot

Guard = partial(fencing.Guard, volatile=True)  # the tests' folder may be in memory


def fence(token: int, slot: Slot) -> Fence:
    """A fence that says nothing of other slots."""
    floors = {other: token if other is slot else 1 for other in Slot}
    return Fence((slot,), *floors.values())


def sync(token: int) -> Fence:
    return fence(token, Slot.SYNC)


def marks_of(guard: fencing.Guard, vm: str = "vm") -> list[int]:
    return [guard.highest(vm, slot) for slot in Slot]
