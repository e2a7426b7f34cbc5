"""``Guard.admit`` and ``Guard.exclusively`` with ``(vm, slot, token)``, as in 0.1.0.

A token is the number of a grant. A guard keeps one mark (the highest token seen) for each of a VM's
slots: sync, agent and async. A fence has a token for each slot.
"""

from __future__ import annotations

from typing import Any

from distjob._compat import warn_deprecated
from distjob.errors import BadRequest
from distjob.rules.fence import Fence
from distjob.rules.jobs import Slot


class _SlotFence(Fence, frozen=True, gc=False):
    """A fence that checks and raises the mark of its own slot only."""

    @property
    def floors(self) -> dict[Slot, int]:
        # ``own[0]`` is the job's slot. All three tokens are equal, so ``sync`` stands for any.
        return {self.own[0]: self.sync}


def fence_for_slot(slot: Any, token: Any) -> Fence:
    """Warn, and return a fence for ``token`` in ``slot``.

    Raises:
        BadRequest: The slot or the token is invalid.
    """
    warn_deprecated(
        "passing (vm, slot, token) to a Guard",
        "it does not protect across slots; pass (vm, lease.fence)",
    )
    try:
        own = Slot(slot)
    except ValueError:
        raise BadRequest(f"slot {slot!r:.40} is not one of {', '.join(Slot)}") from None
    return _SlotFence((own,), token, token, token)
