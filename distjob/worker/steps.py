"""Run the steps of one attempt, and replay those that the job has stored.

Each attempt starts at the top of the handler. A stored step returns its value or raises its
failure, and the first step without a result runs. A *cleanup* is a step that may undo earlier ones:
it starts after an error, or is *marked* with ``cleanup=True``. Only a marked one is a *rollback*.

A job frees its VM only when its work or the rollback in its handler has finished, as in one
uninterrupted run of that handler, or when the handler itself ends the job. Otherwise it is given
up, and says why. A worker cannot know whether a rollback undoes enough. These are the rules:

1. A cleanup does not start after a stop, or after an error that will be retried.
2. No attempt continues work that a cleanup may have undone. So an error is stored before its
   cleanup starts, and a later attempt gets it in place of any new step before that cleanup. A step
   in another task or thread cannot see the handler's error, and counts as a cleanup for this rule.
   A cleanup that follows no error stores none, so a step that a deploy adds before it runs late.
3. A replay sees what the first run saw. An error has the same class. Between steps, an abort
   request shows from the check that first saw it, or once the replay has caught up.
4. An attempt that has missed the latest started step, or whose cleanup was refused, cannot end the
   job, even if the handler returns. Neither can a return that skips the step before a ``finally``.
   A missed step does not start again once the steps after it have started.
5. A job that would end through the error of a cleanup is given up, and a retry runs that step
   again. But if every step has raised `JobFailed`, an unmarked one had nothing to undo.
   An abort does not apply to a marked cleanup's delegated jobs, and hides no step's error.
6. Each cleanup has its own attempts: when it first starts, the count of attempts returns to 1.
7. A maintenance job that would end through an error after a step has finished or timed out is given
   up, unless a rollback has followed that error, or the error is the handler's own `JobFailed`.
   Other jobs fail. In a handler without steps, a phase or a change under a nested job counts as a
   finished step, as it counts in a block.

replay.py makes these decisions. This module calls the steps, and writes to the store.

This is written once, as coroutines. With a blocking client they never suspend.
"""

from __future__ import annotations

import inspect
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from distjob._util.failures import is_failure, is_timeout
from distjob._util.labels import check_label
from distjob.errors import BadRequest, JobEvicted, OutcomeUnknown
from distjob.protocol.effects import Op
from distjob.protocol.state import HeldJob
from distjob.rules.ticket import AbortRequest
from distjob.worker import results
from distjob.worker.failures import Failure
from distjob.worker.replay import Caller, Replay
from distjob.worker.stop import is_cancellation

if TYPE_CHECKING:
    from distjob.worker.attempt import Attempt


def _check_arguments(name: object, function: object, cleanup: object) -> str:
    if not (name := check_label("a step's name", name)):
        raise BadRequest("a step's name must not be empty")
    if not callable(function):
        if inspect.iscoroutine(function):
            function.close()
        raise BadRequest(
            f"the step {name!r} needs a function, got {type(function).__name__};"
            " write step(job, name, function, argument), without calling the function"
        )
    if not isinstance(cleanup, bool):
        raise BadRequest(
            f"the step {name!r} takes cleanup=True or False, got {type(cleanup).__name__};"
            " write a cleanup as a step of its own, in except or finally"
        )
    return name


def error_for_running_step(name: str) -> BadRequest:
    """Return the error for a handler that has not waited for a step."""
    return BadRequest(f"the handler has returned during its step {name!r}; wait for each step")


class Steps:
    """The `step` calls of one attempt."""

    def __init__(self, attempt: Attempt, held: HeldJob) -> None:
        self._attempt, self._held = attempt, held
        self._lock = threading.Lock()
        self.replay = Replay(held.more, held.phase)
        self._compressor = results.Compressor()
        self.running = ""
        self._saw_abort = ""
        """The latest step that has seen the abort request."""
        self._has_unsaved_results = False
        self._has_ended_call = False
        self._new_cleanup = 0
        """The position of a cleanup whose own attempts the next write stores, or 0."""

    def check_abort(self) -> AbortRequest | None:
        """Return the abort request, if the handler sees it at this point."""
        request = self._held.abort
        with self._lock:
            if not self.running:
                is_shown = self.replay.shows_abort(is_requested=request is not None)
                return request if is_shown else None
            if request is not None:
                self._saw_abort = self.running
            return request

    def check_arguments(self, name: object, function: object, caller: Caller) -> str:
        """Validate the arguments of ``step``, and return the name. Raises `BadRequest`."""
        with self._validating(caller):
            return _check_arguments(name, function, caller.is_marked)

    @contextmanager
    def _validating(self, caller: Caller) -> Iterator[None]:
        """Keep the job from ending if the block rejects the call of a cleanup."""
        try:
            yield
        except BadRequest as error:
            if caller.is_cleanup:
                self.replay.refuse(error)
            raise

    async def run(self, name: str, call: Callable[[], Awaitable[object]], caller: Caller) -> Any:
        """Run or replay a step."""
        with self._lock:
            with self._validating(caller):
                self._check_order(name)
            self.replay.reach(name, caller)
            self.running = name
        self._attempt.delegation.has_steps = True
        try:
            cause = None
            if name not in self.replay.stored.ended:
                await self._admit(name, caller)
                cause = await self._execute(name, call)
            return self.replay.answer(name, cause)
        finally:
            self._attempt.stop.is_in_step = False
            self.running = ""

    async def prepare_retry(self, failed: list[str]) -> None:
        """Store that the next attempt runs these steps again."""
        self.replay.prepare_retry(failed)
        self._has_unsaved_results = True
        await self.save()

    async def note_change_without_steps(self) -> None:
        """Store that a handler without steps has changed the VM, for the later attempts."""
        if not self.replay.stored.has_changed_vm:
            self.replay.stored.has_changed_vm = self._has_unsaved_results = True
            await self.save()

    # -- before a step -------------------------------------------------------------------------

    def _check_order(self, name: str) -> None:
        if self.running:
            raise BadRequest(
                f"the step {name!r} was called while the step {self.running!r} is running;"
                " steps cannot be nested or concurrent, so call its function directly"
            )
        if self.replay.has_reached(name):
            raise BadRequest(
                f"the handler has already called a step named {name!r}; give each step its"
                " own name, in a loop by adding the item or its number"
            )

    async def _admit(self, name: str, caller: Caller) -> None:
        """Raise unless a step without a result may start."""
        replay = self.replay
        try:
            await self._attempt.check_next_step()
            if replay.refusal is not None:
                raise replay.refusal
            if (error := replay.new_error(name)) is not None:
                await self._admit_cleanup(name, error)
        except BaseException as refusal:
            replay.refusal = refusal
            raise
        replay.start(name)
        if name != self._held.phase and (caller.is_cleanup or not caller.is_handler):
            self._has_unsaved_results = True  # that a cleanup starts is as important as a result
        self._new_cleanup = replay.position_of_new_cleanup(name) or self._new_cleanup

    async def _admit_cleanup(self, name: str, error: BaseException) -> None:
        await self._attempt.work.after_error(error)
        if not self._attempt.would_end_job(error):
            error.add_note(
                f"The step {name!r} was not started, because the job has not ended with this error."
                " To go on after an error, catch it inside a step"
            )
            raise error
        if self.replay.unfinished:
            self._set_result(self.replay.unfinished, Failure.of(error))
        self.replay.note_final(error)

    # -- the step ------------------------------------------------------------------------------

    async def _execute(
        self, name: str, call: Callable[[], Awaitable[object]]
    ) -> BaseException | None:
        """Call the function, and store its result. Return its `JobFailed`, if any."""
        attempt = self._attempt
        attempt.stop.is_in_step = True
        try:
            await self.save(next_step=name)
            await attempt.show_step(name)
            result, cause = await self._call(name, call)
            # A function that has caught the interruption may not have done its work.
            if attempt.work.is_handing_on:
                await attempt.check_next_step()
        except BaseException as error:
            self.replay.note_unfinished(name, error)
            if attempt.work.is_handing_on:
                self.replay.refusal = error
            raise
        self._set_result(name, result)
        await self.save()
        return cause

    async def _call(
        self, name: str, call: Callable[[], Awaitable[object]]
    ) -> tuple[str | Failure, BaseException | None]:
        work, earlier = self._attempt.work, id(sys.exception())
        try:
            value = await call()
            await work.finish_step(name)
        except GeneratorExit:
            raise
        except BaseException as error:
            if self._held.abort is not None:
                self._note_error_after_abort(name, error)
            # The handler's own `asyncio.timeout` reaches the step as a cancellation.
            if not work.is_handing_on and (is_timeout(error, earlier) or is_cancellation(error)):
                self.replay.stored.timed_out.add(name)
                self._has_unsaved_results = True
            await work.after_error(error, name)
            if not is_failure(error) or work.may_continue(name):
                raise
            return Failure.of(error), error
        return results.result_for(name, value, self.replay.room(name)), None

    def _note_error_after_abort(self, name: str, error: BaseException) -> None:
        """Note whether the abort request explains the error of a step."""
        was_told = self._saw_abort == name or self._attempt.work.forwards_abort(name)
        if was_told or isinstance(error, JobEvicted) or is_cancellation(error):
            self.replay.stored.aborted.add(name)
        else:
            self.replay.stored.aborted.discard(name)

    def _set_result(self, name: str, result: str | Failure) -> None:
        self.replay.note_result(name, result)
        self._has_unsaved_results = True
        self._has_ended_call |= self._attempt.work.has_long_call(name)

    async def save(self, *, next_step: str = "") -> None:
        """Store the new results, and wait until the replicas have them.

        ``next_step`` is the step that starts after this write, and becomes the phase with it.
        """

        def store() -> Op[None]:
            delegation, steps = self._attempt.delegation, self.replay.stored
            try:
                yield from delegation.store_steps(
                    steps.encode(self._compressor),
                    steps.ended,
                    ends_call=self._has_ended_call,
                    phase=next_step,
                    new_cleanup=self._new_cleanup,
                )
            except OutcomeUnknown:
                # An aborted job must end without the replicas, but only they make a cleanup safe.
                if self._held.abort is None or (next_step and self._has_unsaved_results):
                    raise
            else:
                self._has_unsaved_results = self._has_ended_call = False
                if self._new_cleanup:
                    self._new_cleanup = 0
                    self._attempt.count_as_first()

        if self._has_unsaved_results or next_step:
            with self._attempt.stop.short_call():
                await self._attempt.persist(store)
