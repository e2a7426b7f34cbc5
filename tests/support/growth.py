"""Check that the work of an operation grows linearly, by counting the lines that it executes."""

from __future__ import annotations

import sys
from collections.abc import Callable
from itertools import pairwise


def count_lines(operation: Callable[[], object], *modules: str) -> int:
    """Return the lines that ``operation`` executes in this thread, in modules of these prefixes."""
    count = 0

    def on_line(_frame, event, _argument):
        nonlocal count
        count += event == "line"
        return on_line

    def on_call(frame, _event, _argument):
        return on_line if frame.f_globals.get("__name__", "").startswith(modules) else None

    previous = sys.gettrace()
    sys.settrace(on_call)
    try:
        operation()
    finally:
        sys.settrace(previous)
    return count


def assert_linear(prepare: Callable[[int], Callable[[], object]], *modules: str, step: int = 20):
    """Assert that each further ``step`` of size adds about as many lines as the one before.

    ``prepare`` sets up a size, and returns the operation.
    """
    prepare(1)()  # imports and caches
    counts = [count_lines(prepare(step * factor), *modules) for factor in (1, 2, 3)]
    first, second = (larger - smaller for smaller, larger in pairwise(counts))
    assert 0 < second <= 1.1 * first, counts
