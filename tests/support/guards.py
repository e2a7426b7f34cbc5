"""Helpers for the guard tests: build fences and read a guard's marks."""

from __future__ import annotations

from functools import partial

from distjob import fencing
from distjob.rules.fence import Fence, Origin
from distjob.rules.jobs import Slot

Guard = partial(fencing.Guard, volatile=True)  # the temporary directory may be on tmpfs


def fence(token: int, slot: Slot) -> Fence:
    """Return a fence with ``token`` for ``slot``, and the lowest floor (1) for other slots."""
    floors = {other: token if other is slot else 1 for other in Slot}
    return Fence((slot,), *floors.values())


def sync(token: int) -> Fence:
    """Return the fence of a sync job with ``token``."""
    return fence(token, Slot.SYNC)


def granted(token: int, kind: Origin | None, name: str) -> Fence:
    """Return the fence of the only job on a VM or a resource. Without a kind, it has no name."""
    return Fence((Slot.SYNC,), token, token, token, kind, kind and name)


def marks_of(guard: fencing.Guard, vm: str = "vm") -> list[int]:
    """Return the marks of ``vm`` for the sync, agent and async slots."""
    return [guard.highest(vm, slot) for slot in Slot]
