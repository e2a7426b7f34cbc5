"""The interface between the libvirt wrapper and a worker. Neither package imports the other.

An exception does not tell the wrapper whether a worker is stopping or a handler has timed out, so
it asks the `Owner` of the job. A worker in turn must end the `LongCall` that its handler leaves.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import Protocol


class LongCall(Protocol):
    """libvirt's work for one long call. The methods do nothing once the call's block has ended."""

    can_abort: bool
    """Whether an abort request stops the call."""

    async def finish(self) -> None:
        """Wait for the work as the exit of its block would, and raise its error."""

    async def abort(self) -> None:
        """Abort the work, and wait for its end."""

    async def abort_if_interrupted(self) -> None:
        """Abort the work that an interrupted call has left running, and wait for its end."""


class Owner:
    """The code that holds an async job. This base class stands for a program without a worker."""

    @property
    def is_handing_on(self) -> bool:
        """Whether the owner is being interrupted, and the next one will continue its work."""
        return False

    def abandons_work(self, error: BaseException) -> bool:  # noqa: ARG002
        """Return whether the work that ``error`` leaves must be aborted, though the job is kept."""
        return False

    def check_stop(self) -> None:
        """Raise JobCancelled if a thread must end its wait. A task is cancelled instead."""

    def short_call(self) -> AbstractContextManager[None]:
        """Return a context manager for a call that a stop must not interrupt."""
        return nullcontext()

    def note_long_call(self, call: LongCall) -> None:
        """Note that the owner makes or resumes a long call."""


PROGRAM = Owner()
