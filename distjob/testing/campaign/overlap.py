"""Finds two leases for one slot that were valid at the same time.

Unlike the search for an order of all calls, this check also covers the time around a fail-over.
All players run on one host, so their monotonic clocks can be compared.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from distjob.testing.campaign.history import Fact

_GRANTS = ("begin", "try", "step", "several", "adopt")


class _Lease(NamedTuple):
    """A lease was valid at least from the return of its begin to its last successful check."""

    granted: float
    checked: float
    asked: float
    token: int
    who: str


def overlaps(calls: Sequence[Fact]) -> Iterator[str]:
    """Describe each overlap. An evicted holder is exempt: it cannot know at once."""
    checked = {
        (call["vm"], call["who"], call["of"]): call["at"]
        for call in calls
        if call["what"] == "holds" and "error" not in call["told"]
    }
    evictions = [call for call in calls if call["what"] == "evict"]
    leases: defaultdict[tuple[str, str], list[_Lease]] = defaultdict(list)
    for call in calls:
        vm, told = call["vm"], call["told"]
        last = checked.get((vm, call["who"], told.get("token")))
        if call["what"] in _GRANTS and last is not None:
            for slot in call["slots"]:
                lease = _Lease(told["at"], last, call["at"], told["token"], call["who"])
                leases[vm, slot].append(lease)
    for (vm, slot), found in leases.items():
        valid: list[_Lease] = []
        for lease in sorted(found):
            valid = [other for other in valid if other.checked > lease.granted]
            for other in valid:
                if not any(_evicts(call, vm, one) for call in evictions for one in (lease, other)):
                    seconds = min(lease.checked, other.checked) - lease.granted
                    yield (
                        f"{vm} {slot}: {other.who} (token {other.token}) and {lease.who} (token"
                        f" {lease.token}) for {seconds:.2f} s, from {lease.granted:.2f}"
                    )
            valid.append(lease)


def _evicts(call: Fact, vm: str, lease: _Lease) -> bool:
    """Return whether this eviction took the job, or may have because its outcome is unknown."""
    told = call["told"]
    if call["vm"] != vm:
        return False
    if told.get("error") in ("OutcomeUnknown", "killed"):
        return bool(call["at"] < lease.checked and told["at"] > lease.asked)
    return any(token == lease.token for _, token, _ in told.get("took", ()))
