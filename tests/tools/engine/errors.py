"""Exceptions used by both simulators."""

from __future__ import annotations


class InvariantViolation(AssertionError):
    """A checker found that an invariant does not hold. ``invariant`` is the invariant's name."""

    def __init__(self, invariant: str, message: str) -> None:
        super().__init__(message)
        self.invariant = invariant


class Cancelled(BaseException):
    """Thrown into an operation to simulate `KeyboardInterrupt` or `asyncio.CancelledError`."""
