"""``Guard.admit`` and ``Guard.exclusively`` with ``(vm, slot, token)``, as in 0.1.0."""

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
