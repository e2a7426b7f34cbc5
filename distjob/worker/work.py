"""End the libvirt calls and the delegated jobs that a step or a handler leaves.

What becomes of that work depends on why it was left:

- After a stop or a lost lease it continues, and the next worker follows it.
- After a `JobFailed` it is aborted.
- A call that the handler has cancelled, as its timeout does, is aborted.
- After any other error it continues, because the next attempt follows it.

This is written once, as coroutines. With a blocking client they never suspend.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from distjob._clients.owner import LongCall, Owner
from distjob._util.failures import is_failure
from distjob.rules.optional_formats.work_labels import has_call
from distjob.worker.parts import Call
from distjob.worker.stop import follows_timeout, is_cancellation

if TYPE_CHECKING:
    from distjob.worker.attempt import Attempt


class Work(Owner):
    """The work of one attempt. A ``step`` of None selects the work of the whole handler."""

    def __init__(self, attempt: Attempt, lease: Any) -> None:
        self._attempt, self._lease = attempt, lease
        self._call: LongCall | None = None
        """The latest long call. libvirt runs only one at a time."""
        self._step_of_call = ""

    # -- for the libvirt wrapper ---------------------------------------------------------------

    @property
    def is_handing_on(self) -> bool:
        attempt = self._attempt
        return bool(attempt.stop.was_interrupted() or attempt.deferred_for or self._lease.lost)

    def abandons_work(self, error: BaseException) -> bool:
        return not self.is_handing_on and (is_failure(error) or is_cancellation(error))

    def check_stop(self) -> None:
        self._lease._check_stop()  # noqa: SLF001

    def short_call(self) -> AbstractContextManager[None]:
        return self._attempt.stop.short_call()

    def note_long_call(self, call: LongCall) -> None:
        self._call, self._step_of_call = call, self._lease._step_of_caller()  # noqa: SLF001

    # -- for the worker ------------------------------------------------------------------------

    def _call_of(self, step: str | None) -> LongCall | None:
        return self._call if step in (None, self._step_of_call) else None

    def has_long_call(self, step: str) -> bool:
        """Return whether ``step`` has made the latest long call."""
        return self._call_of(step) is not None

    def forwards_abort(self, step: str) -> bool:
        """Return whether an abort request stops a long call or the delegated jobs of ``step``."""
        if (call := self._call_of(step)) and call.can_abort:
            return True
        return self._attempt.delegation.has_call_of(step)

    def may_continue(self, step: str) -> bool:
        """Return whether libvirt may still be working for ``step``."""
        return self.has_long_call(step) and has_call(self._lease.labels)

    async def finish_step(self, step: str) -> None:
        """Wait for the work of a step whose function has returned, and raise its error."""
        if self.is_handing_on:
            return
        if call := self._call_of(step):
            await call.finish()
        delegation = self._attempt.delegation
        await self.abort_cancelled(step)
        if delegation.unanswered(step):
            await self._attempt.wait_for(delegation.finish(step))

    async def after_error(self, error: BaseException, step: str | None = None) -> None:
        """Abort the work that no attempt must continue after ``error``, and wait for its end."""
        if self.is_handing_on or self._lease.ended:
            return
        delegation, call = self._attempt.delegation, self._call_of(step)
        if call:
            await (call.abort() if self.abandons_work(error) else call.abort_if_interrupted())
        if is_failure(error):
            await self._abort(delegation.unanswered(step))
        elif is_cancellation(error) and step is not None:
            # A delegated job cannot be repeated, and the cause may be an error that is retried.
            delegation.cancel(step)
        elif is_cancellation(error) or follows_timeout(error):
            await self.abort_cancelled(step)

    async def abort_cancelled(self, step: str | None = None) -> None:
        """Abort the delegated jobs whose wait the handler has cancelled, and wait for their end."""
        await self._abort(self._attempt.delegation.cancelled(step))

    async def _abort(self, calls: list[Call]) -> None:
        if calls:
            await self._attempt.wait_for(self._attempt.delegation.abort(calls))
