"""Poll for a condition that has no event to wait on."""

from __future__ import annotations

import threading
from collections.abc import Callable

from distjob._util import clock
from distjob.testing.replay import EVENT_TIMEOUT


def until(condition: Callable[[], object], seconds: float = EVENT_TIMEOUT) -> None:
    """Call ``condition`` every 5 ms until it returns a true value; fail after ``seconds``."""
    deadline = clock.monotonic() + seconds
    pause = threading.Event()
    while not condition():
        assert clock.monotonic() < deadline, "timed out waiting for the condition"
        pause.wait(0.005)
