"""The monotonic clock for deadlines and the wall clock for display and heuristics.

All other modules read the time through this one. Deadlines use CLOCK_BOOTTIME on Linux.
Unlike CLOCK_MONOTONIC it advances while the host is suspended, so a holder sees that its lease has
expired as soon as the host resumes.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from functools import partial

_CLOCK_BOOTTIME = 7  # a Python that was built with old headers, as by conda-forge, lacks the name
_DEADLINE_CLOCK = _CLOCK_BOOTTIME if sys.platform == "linux" else time.CLOCK_MONOTONIC

# Both clocks are bound directly, because one begin and end reads them about 20 times.
monotonic: Callable[[], float] = partial(time.clock_gettime, _DEADLINE_CLOCK)
"""Return the seconds since the host booted. All processes on the host share this clock."""
wall: Callable[[], float] = time.time  # noqa: TID251  the only allowed use
"""Return the seconds since the Unix epoch. Safety never depends on it."""


def boot_id() -> str:
    """Return a unique id of this boot of the host.

    Values of `monotonic` are only comparable within one boot.

    Raises:
        OSError: The system does not provide /proc/sys/kernel/random/boot_id, as Linux does.
    """
    with open("/proc/sys/kernel/random/boot_id", encoding="ascii") as file:  # noqa: PTH123
        return file.read().strip()
