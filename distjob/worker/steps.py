"""Run the steps of one attempt, and replay those that the job has stored.

Each attempt starts at the top of the handler. A stored step returns its value or raises its
failure, and the first step without a result runs.

A step that starts after an error is a *cleanup*, and may undo earlier steps. Their results are
still stored, so no later attempt may continue from them. Two rules prevent that:

1. A cleanup does not start after a stop, or after an error that will be retried. The attempt then
   cannot end the job, even if the handler catches the error.
2. Any other error is stored before its cleanup starts, so that each later attempt gets it too. It
   becomes the result of the step that has raised it. If no step has, it is stored under the name
   of the cleanup, and replaces the new steps that a later attempt reaches before that one.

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
from distjob.worker.stop import is_cancellation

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


def left_running(name: str) -> BadRequest:
    """Return the error for a handler that has not waited for a step."""
    return BadRequest(f"the handler has returned during its step {name!r}; wait for each step")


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
        self.reached: set[str] = set()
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

    def is_stored(self, error: BaseException | None) -> bool:
        """Return whether each later attempt would get ``error`` too."""
        if isinstance(error, TimeoutError) and error not in self._stored_errors:
            error = error.__cause__  # `asyncio.timeout` converts the cancellation
        return error in self._stored_errors

    async def run(
        self, name: str, call: Callable[[], Awaitable[object]], handling: BaseException | None
    ) -> Any:
        """Run or replay a step. ``handling`` is the exception that the handler is handling."""
        self._enter(name)
        try:
            cause = None
            if name not in self._results.ended:
                await self._admit(name, handling)
                cause = await self._execute(name, call, is_cleanup=handling is not None)
            result = self._results.ended[name]
            if handling is None:  # the error that has led to a cleanup need not occur again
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
            if name in self.reached:
                raise BadRequest(
                    f"the handler has already called a step named {name!r}; give each step its"
                    " own name, in a loop by adding the item or its number"
                )
            self.running = name
        self.reached.add(name)
        self._attempt.delegation.has_steps = True
        if name == self._resumed:
            self.has_caught_up = True

    def _exception(self, failure: Failure) -> Exception:
        self._stored_errors.append(error := failure.exception())
        return error

    # -- before a step -------------------------------------------------------------------------

    async def _admit(self, name: str, handling: BaseException | None) -> None:
        """Raise unless a step without a result may start."""
        try:
            await self._attempt.check_next_step()
            if self.refusal is not None:
                raise self.refusal
            if (error := self._new_error(name, handling)) is not None:
                await self._admit_cleanup(name, error)
        except BaseException as refusal:
            self.refusal = refusal
            raise
        if handling is not None or name in self._results.cleanups:
            return
        for cleanup, failure in self._results.cleanups.items():
            if cleanup not in self.reached:
                raise self._exception(failure)
        if self._results.room(name) < 0:
            text = (
                f"the step {name!r} was not started, because the job's steps have used their"
                f" {results.MAX_STORED:,} bytes; return smaller results, or split the job"
            )
            raise self._exception(Failure("invalid", text))

    def _new_error(self, name: str, handling: BaseException | None) -> BaseException | None:
        """Return the error that precedes a step, unless the job has stored it."""
        if self.is_stored(handling):
            handling = None
        if self._unfinished is None:
            # An earlier attempt has already admitted the step that it has started.
            return None if name == self._resumed else handling
        error = self._unfinished.error
        if handling is not None and rules.is_failure(handling) and not is_cancellation(error):
            return handling  # the handler has converted the step's error
        return error

    async def _admit_cleanup(self, name: str, error: BaseException) -> None:
        await self._attempt.work.after_error(error)
        if not self._attempt.would_end_job(error):
            error.add_note(
                f"The step {name!r} was not started, because the job has not ended with this error."
                " To go on after an error, catch it inside a step"
            )
            raise error
        if self._unfinished is None:
            self._results.cleanups[name] = Failure.of(error)
            self._has_unsaved_results = True
        else:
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
            await self.save(precedes_step=True)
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

    async def save(self, *, precedes_step: bool = False) -> None:
        """Store the new results, and wait until the replicas have them."""

        def store() -> Op[None]:
            delegation, steps = self._attempt.delegation, self._results
            try:
                yield from delegation.store_steps(
                    steps.encode(), steps.ended, ends_call=self._has_ended_call
                )
            except OutcomeUnknown:
                # An aborted job must end without the replicas, but only they make a cleanup safe.
                if precedes_step or self._held.abort is None:
                    raise
            else:
                self._has_unsaved_results = self._has_ended_call = False

        if self._has_unsaved_results:
            with self._attempt.stop.short_call():
                await self._attempt.persist(store)
