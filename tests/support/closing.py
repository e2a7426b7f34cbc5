"""Close the stores that a test has opened through a fixture."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from typing import Any


def closing_all(connect: Callable[..., Any]) -> Iterator[Callable[..., Any]]:
    """Yield ``connect`` for a fixture, and afterwards close its results in reverse order."""
    with ExitStack() as stack:
        yield lambda *args, **kwargs: stack.enter_context(closing(connect(*args, **kwargs)))
