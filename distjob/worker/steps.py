"""Run the steps of one attempt, and replay those that the job has stored.

Each attempt starts at the top of the handler. A stored step returns its value or raises its
failure, and the first step without a result runs.

A step that starts after an error is a *cleanup*, and may undo earlier steps. Their results are
still stored, so no later attempt may continue from them. Two rules prevent that:

1. A cleanup does not start after a stop, or after an error that will be retried. The attempt then
   cannot end the job, even if the handler catches the error.
2. Any other error is stored before its cleanup starts: as the result of the step that has raised
   it, if any, and under the name of the cleanup. An error from outside of a step need not occur
   again. A later attempt then gets it in place of a new step before that cleanup, and after it.

A step that another task or thread calls cannot see the handler's error, so it may be a cleanup. No
later attempt may run a new step before it.

This is written once, as coroutines. With a blocking client they never suspend.
"""

from __future__ import annotations

import inspect
import threading
from collections.abc import Awaitable, Callable
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from distjob._validation import check_label
from distjob.errors import BadRequest, OutcomeUnknown
from distjob.protocol.effects import Op
from distjob.protocol.state import HeldJob
from distjob.worker import results, rules
from distjob.worker.results import Failure, Results
from distjob.worker.stop import cause_of_timeout, follows_timeout, is_cancellation

if TYPE_CHECKING:
    from distjob.worker.attempt import Attempt


def check_arguments(name: object, function: object) -> str:
    """Validate the arguments of ``step``, and return the name. Raises `BadRequest`."""
    if not (name := check_label("a step's name", name)):
        raise BadRequest("a step's name must not be empty")
    if not callable(function):
        if inspect.iscoroutine(function):
            function.close()
        raise BadRequest(
            f"the step {name!r} needs a function, got {type(function).__name__};"
            " write step(job, name, function, argument), without calling the function"
        )
    return name


def error_for_running_step(name: str) -> BadRequest:
    """Return the error for a handler that has not waited for a step."""
    return BadRequest(f"the handler has returned during its step {name!r}; wait for each step")


class Caller(NamedTuple):
    """The task or the thread that calls a step."""

    handling: BaseException | None
    """The exception that it is handling, as in a ``finally`` block."""
    is_handler: bool
    """Whether it runs the handler itself, and so sees the handler's exceptions."""


class _Unfinished(NamedTuple):
    """A step that has raised an error, and has no result."""

    name: str
    error: BaseException
    is_cleanup: bool


class Steps:
    """The `step` calls of one attempt."""

    def __init__(self, attempt: Attempt, held: HeldJob) -> None:
        self._attempt, self._held = attempt, held
        self._lock = threading.Lock()
        self._resumed = held.phase
        """The name of the last step that an earlier attempt has started."""
        self._reached: set[str] = set()
        self.running = ""
        self.has_caught_up = False
        """The handler has got as far as the earlier attempts, so it knows all of its cleanups."""
        self.refusal: BaseException | None = None
        """The stop or the error because of which no further step starts."""
        self._unfinished: _Unfinished | None = None
        self._stored_errors: list[BaseException] = []
        self._has_unsaved_results = False
        self._has_ended_call = False

    @cached_property
    def _results(self) -> Results:
        return results.decode(self._held.more)

    @property
    def has_failed_cleanup(self) -> bool:
        """Whether a cleanup has raised an error that another attempt could overcome."""
        return self._unfinished is not None and self._unfinished.is_cleanup

    @property
    def was_cancelled(self) -> bool:
        """Whether the latest step was cancelled."""
        return self._unfinished is not None and is_cancellation(self._unfinished.error)

    def is_stored(self, error: BaseException | None) -> bool:
        """Return whether each later attempt would get ``error`` too."""
        if error in self._stored_errors:
            return True
        if isinstance(error, BaseExceptionGroup):
            return all(map(self.is_stored, error.exceptions))
        # `asyncio.timeout` converts the cancellation.
        return isinstance(error, TimeoutError) and cause_of_timeout(error) in self._stored_errors

    def note_end_of_handler(self) -> None:
        """Keep the job from ending if the handler has missed a cleanup that had started."""
        if self.refusal is None and not self.has_caught_up:
            failure = self._results.cleanups.get(self._resumed)
            self.refusal = None if failure is None else failure.exception()

    async def run(self, name: str, call: Callable[[], Awaitable[object]], caller: Caller) -> Any:
        """Run or replay a step."""
        self._enter(name)
        try:
            cause, is_cleanup = None, caller.handling is not None
            if name not in self._results.ended:
                await self._admit(name, caller)
                cause = await self._execute(name, call, is_cleanup=is_cleanup)
            result = self._results.ended[name]
            if not is_cleanup:  # the error that has led to a cleanup need not occur again
                result = self._results.cleanups.get(name, result)
            if isinstance(result, str):
                return results.value_of(result)
            if cause is None:
                raise self._exception(result)
            raise self._exception(result) from cause
        finally:
            self._attempt.stop.is_in_step = False
            self.running = ""

    def _enter(self, name: str) -> None:
        with self._lock:
            if self.running:
                raise BadRequest(
                    f"the step {name!r} was called while the step {self.running!r} is running;"
                    " steps cannot be nested or concurrent, so call its function directly"
                )
            if name in self._reached:
                raise BadRequest(
                    f"the handler has already called a step named {name!r}; give each step its"
                    " own name, in a loop by adding the item or its number"
                )
            self.running = name
        self._reached.add(name)
        self._attempt.delegation.has_steps = True
        if name == self._resumed:
            self.has_caught_up = True

    def _exception(self, failure: Failure) -> Exception:
        self._stored_errors.append(error := failure.exception())
        return error

    # -- before a step -------------------------------------------------------------------------

    async def _admit(self, name: str, caller: Caller) -> None:
        """Raise unless a step without a result may start, and note whether it is a cleanup."""
        try:
            await self._attempt.check_next_step()
            if self.refusal is not None:
                raise self.refusal
            if (error := self._new_error(name, caller.handling)) is not None:
                await self._admit_cleanup(name, error)
        except BaseException as refusal:
            self.refusal = refusal
            raise
        if name == self._resumed:
            return  # an earlier attempt has admitted it
        if caller.handling is not None:
            self._results.cleanups.setdefault(name, Failure.of(caller.handling))
            self._has_unsaved_results = True
        elif failure := self._reason_to_refuse(name):
            raise self._exception(failure)
        elif not caller.is_handler:
            self._results.possible_cleanups.add(name)
            self._has_unsaved_results = True

    def _reason_to_refuse(self, name: str) -> Failure | None:
        """Return why a new step that is no cleanup must not start, or None."""
        if name in self._results.cleanups:
            return None  # it has started before, and has then set another phase
        if not self.has_caught_up:
            for cleanup, failure in self._results.cleanups.items():
                if cleanup not in self._reached:
                    return failure
            if later := self._results.possible_cleanups - self._reached:
                return Failure(
                    "invalid",
                    f"the step {name!r} was not started, because {min(later)!r} has already run,"
                    " and may be its cleanup; call steps in the handler's own task or thread",
                )
        if self._results.room(name) < 0:
            return Failure(
                "invalid",
                f"the step {name!r} was not started, because the job's steps have used their"
                f" {results.MAX_STORED:,} bytes; return smaller results, or split the job",
            )
        return None

    def _new_error(self, name: str, handling: BaseException | None) -> BaseException | None:
        """Return the error that precedes a step, unless the job has stored it."""
        if self.is_stored(handling):
            handling = None
        # No step has raised. If this one has started before, a refusal would come too late.
        if self._unfinished is None:
            return None if name == self._resumed else handling
        error = self._unfinished.error
        # The handler has caught the step's error, and has gone on.
        if handling is None:
            return error
        # Either a timeout has cancelled the step, or the error of another task in its group.
        if is_cancellation(error):
            return error if all(map(follows_timeout, rules.leaves(handling))) else handling
        # The handler may have converted the step's error.
        return handling if rules.is_failure(handling) else error

    async def _admit_cleanup(self, name: str, error: BaseException) -> None:
        await self._attempt.work.after_error(error)
        if not self._attempt.would_end_job(error):
            error.add_note(
                f"The step {name!r} was not started, because the job has not ended with this error."
                " To go on after an error, catch it inside a step"
            )
            raise error
        if self._unfinished is not None:
            self._set_result(self._unfinished.name, Failure.of(error))
        self._unfinished = None
        self._stored_errors.append(error)

    # -- the step ------------------------------------------------------------------------------

    async def _execute(
        self, name: str, call: Callable[[], Awaitable[object]], *, is_cleanup: bool
    ) -> BaseException | None:
        """Call the function, and store its result. Return its `JobFailed`, if any."""
        attempt = self._attempt
        self.has_caught_up = attempt.stop.is_in_step = True
        try:
            await self.save(next_step=name)
            await attempt.show_step(name)
            result, cause = await self._call(name, call)
            # A function that has caught the interruption may not have done its work.
            if attempt.work.is_handing_on:
                await attempt.check_next_step()
        except BaseException as error:
            self._unfinished = _Unfinished(name, error, is_cleanup)
            if attempt.work.is_handing_on:
                self.refusal = error
            raise
        self._set_result(name, result)
        await self.save()
        return cause

    async def _call(
        self, name: str, call: Callable[[], Awaitable[object]]
    ) -> tuple[str | Failure, BaseException | None]:
        work = self._attempt.work
        try:
            value = await call()
            await work.finish_step(name)
        except GeneratorExit:
            raise
        except BaseException as error:
            await work.after_error(error, name)
            if not rules.is_failure(error) or work.may_continue(name):
                raise
            return Failure.of(error), error
        return self._results.result_for(name, value), None

    def _set_result(self, name: str, result: str | Failure) -> None:
        self._results.ended[name], self._has_unsaved_results = result, True
        self._has_ended_call |= self._attempt.work.has_long_call(name)

    async def save(self, *, next_step: str = "") -> None:
        """Store the new results, and wait until the replicas have them.

        ``next_step`` is the step that starts after this write, and becomes the phase with it.
        """

        def store() -> Op[None]:
            delegation, steps = self._attempt.delegation, self._results
            try:
                yield from delegation.store_steps(
                    steps.encode(), steps.ended, ends_call=self._has_ended_call, phase=next_step
                )
            except OutcomeUnknown:
                # An aborted job must end without the replicas, but only they make a cleanup safe.
                if next_step or self._held.abort is None:
                    raise
            else:
                self._has_unsaved_results = self._has_ended_call = False

        if self._has_unsaved_results:
            with self._attempt.stop.short_call():
                await self._attempt.persist(store)
