"""Compare one attempt with the stored steps, and decide what it may do, without I/O.

steps.py states the rules, and carries out these decisions.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from distjob._util.cached import cached_property
from distjob._util.failures import causes, describe, is_failure, leaves
from distjob.errors import BadRequest
from distjob.worker import results
from distjob.worker.failures import Failure
from distjob.worker.results import Results
from distjob.worker.stop import cause_of_timeout, follows_timeout, is_cancellation

if TYPE_CHECKING:
    import msgspec

EXTRA_CHECKS = 100
"""A replay that makes this many more abort checks than any earlier attempt is polling."""
_UNDONE = "the work cannot continue after its cleanup"


class Caller(NamedTuple):
    """The task or the thread that calls a step."""

    handling: BaseException | None
    """The exception that it is handling, as in a ``finally`` block."""
    is_handler: bool
    """Whether it runs the handler itself, and so sees the handler's exceptions."""
    is_marked: bool = False
    """Whether it has passed ``cleanup=True``."""

    @property
    def is_cleanup(self) -> bool:
        """Whether the step may undo earlier steps."""
        return self.is_marked or self.handling is not None


class Replay:
    """The position of one attempt among the steps that its job has stored."""

    def __init__(self, more: msgspec.Raw, phase: str) -> None:
        self._more = more
        self._resumed = phase
        """The name of the last step that an earlier attempt has started."""
        self._reached: dict[str, Caller] = {}
        self.has_caught_up = False
        """The handler has reached that step, or has started a new one."""
        self.refusal: BaseException | None = None
        """The stop or the error because of which no further step starts, and the job cannot end."""
        self.difference = ""
        """How this attempt differs from the earlier ones, if that keeps the job from ending."""
        self._absent: Failure | None = None
        """An error that has not occurred again, although a cleanup had started after it."""
        self.errors: dict[str, BaseException] = {}
        """The own error of each step that has raised one."""
        self.unfinished = ""
        """The step that has raised an error, and has no result."""
        self._stored_errors: list[BaseException] = []
        self._substitutes: list[BaseException] = []
        """The errors that were raised in place of a step, to lead the handler to a cleanup."""
        self._started: list[str] = []
        """The steps that this attempt has started."""
        self._last_work: float = -1
        """The highest of the `_positions` of the reached steps that are no cleanups."""
        self._checks = 0
        """The abort checks since the last step."""
        self._has_seen_abort = False

    @cached_property
    def stored(self) -> Results:
        """The job's steps, with the changes of this attempt. Raises `RecordError`."""
        stored = results.decode(self._more)
        while stored.to_repeat:
            stored.ended.pop(stored.to_repeat.pop(), None)
        if (stored.ended or stored.cleanups) and not stored.latest:
            # Stored steps can lack `latest`. The phase then names that step, and the handler has
            # seen an abort request at every check.
            stored.latest = [self._resumed] if self._resumed else []
            stored.most_checks = -EXTRA_CHECKS
        return stored

    @cached_property
    def _used(self) -> int:
        """The bytes of the steps that have ended."""
        return sum(results.size_of(name, result) for name, result in self.stored.ended.items())

    @cached_property
    def _positions(self) -> dict[str, int]:
        """The order in which steps have ended in the earlier attempts."""
        return {name: position for position, name in enumerate(self.stored.ended)}

    def room(self, name: str) -> int:
        """Return the bytes that remain for the result of a new step."""
        return results.MAX_STORED - self._used - len(name.encode())

    def _missed(self) -> list[str]:
        """Return the steps that this attempt must reach before it can end the job."""
        stored = self.stored
        required = [*stored.failed_cleanups, *stored.after_failed_cleanup, *stored.latest]
        return [name for name in dict.fromkeys(required) if name not in self._reached]

    # -- what the handler sees (rule 3) --------------------------------------------------------

    def shows_abort(self, *, is_requested: bool) -> bool:
        """Count an abort check between two steps, and return whether it sees a request."""
        self._checks += 1
        if self._has_seen_abort or not is_requested:
            return self._has_seen_abort
        check = next(reversed(self._reached), ""), self._checks
        # One new step may be a deploy's addition. More suggest that the missed step is gone.
        is_replaying = bool(self._missed()) and len(self._started) <= 1
        is_polling = self._checks > self.stored.most_checks + EXTRA_CHECKS
        if not is_replaying or is_polling or check == self.stored.abort_seen:
            self._has_seen_abort, self.stored.abort_seen = True, check
        return self._has_seen_abort

    def answer(self, name: str, cause: BaseException | None) -> Any:
        """Return the value of a step that has a result, or raise its error."""
        result, caller = self.stored.ended[name], self._reached[name]
        # The error that had led to this cleanup came from outside of a step, and has not recurred.
        absent = self.stored.cleanups.get(name) if caller.handling is None else None
        if absent is not None and name not in self.stored.after_failed_cleanup:
            if not caller.is_marked:
                raise self._exception(absent)
            self._absent = absent  # to raise it would skip the other cleanups of this block
        if isinstance(result, str):
            return results.value_of(result)
        self.errors[name] = error = self._exception(result)
        if cause is None:
            raise error
        raise error from cause

    def _exception(self, failure: Failure) -> Exception:
        self._stored_errors.append(error := failure.exception())
        return error

    def is_stored(self, error: BaseException | None) -> bool:
        """Return whether each later attempt would get ``error`` too."""
        return self._is_stored(error, ())

    def _is_stored(self, error: BaseException | None, seen: tuple[BaseException, ...]) -> bool:
        if _is_among(error, self._stored_errors):
            return True
        if error is None or _is_among(error, seen):  # `raise error from error` makes a cycle
            return False
        sources = self._sources(error)
        return bool(sources) and all(self._is_stored(each, (*seen, error)) for each in sources)

    def _sources(self, error: BaseException) -> Sequence[BaseException]:
        """Return the exceptions for which ``error`` stands. A new error has none."""
        if isinstance(error, BaseExceptionGroup):
            return error.exceptions
        # `asyncio.timeout` converts the cancellation.
        if isinstance(error, TimeoutError) and (cause := cause_of_timeout(error)) is not None:
            return [cause]
        # The handler ends a rollback with `raise ... from error`. `from None` does not count,
        # because libraries use it for their own errors. An unfinished step still gets its attempts.
        last = next(reversed(self._reached.values()), None)
        if error.__cause__ is not None and last and last.is_cleanup and not self.unfinished:
            return [each for each in (error.__cause__, error.__context__) if each is not None]
        return []

    # -- whether a step starts (rules 1 and 2) -------------------------------------------------

    def has_reached(self, name: str) -> bool:
        """Return whether the handler has called this step in this attempt."""
        return name in self._reached

    def reach(self, name: str, caller: Caller) -> None:
        """Note the call of a step. Raise the caller's error if the step must be skipped."""
        if caller.handling is not None and self._missed():
            self._compare_error(name, caller.handling)
        position = self._positions.get(name, math.inf)
        # In an unchanged handler, all work so far precedes a stored cleanup.
        if caller.is_marked and not self._last_work < position < math.inf:
            self._compare_order(name)
        if not caller.is_cleanup:
            self._last_work = max(self._last_work, position)
        self._reached[name] = caller
        if name not in self.stored.ended:
            self.stored.most_checks = max(self.stored.most_checks, self._checks)
        self._checks = 0
        if name == self._resumed:
            self.has_caught_up = True

    def _compare_error(self, name: str, error: BaseException) -> None:
        """Check that the earlier attempts have reached this step through an error too."""
        stored = self.stored
        is_substitute = _is_among(error, self._substitutes)
        if name in stored.cleanups or (is_substitute and name in stored.possible_cleanups):
            self._stored_errors.append(error)
            self._substitutes.clear()
            return
        if is_substitute and not self.has_caught_up:
            raise error  # no attempt has done the work of this cleanup's block
        came_without_error = name in stored.ended or name in stored.latest
        is_new_error = not (self.has_caught_up or self.is_stored(error))
        # The error has skipped finished work, on which the later steps rely.
        work = {*stored.ended} - {*stored.cleanups, *stored.possible_cleanups}
        skips_work = self.has_caught_up and work - {*self._reached, *stored.latest}
        if came_without_error or is_new_error or skips_work:
            self.difference = f"the handler has reached its step {name!r} with a new error"
            self.refuse(error)

    def _compare_order(self, cleanup: str) -> None:
        """Check that no work of a cleanup's block has run after that cleanup."""
        stored, reached = self.stored, self._reached
        order = [*stored.ended] if cleanup in stored.ended else stored.latest
        if cleanup not in order:
            return
        position = order.index(cleanup)
        late = [name for name in (*order[position:], *self._started) if name in reached]
        if all(reached[name].is_cleanup for name in late):
            return
        # A deploy may add a step at the top, so only these two signs count.
        ends_block = next(reversed(reached)) in late
        is_renamed = any(name not in reached for name in order[:position])
        if ends_block or is_renamed:
            self.difference = _UNDONE
            self.refuse(BadRequest(f"the step {late[0]!r} has run after the cleanup {cleanup!r}"))

    def refuse(self, error: BaseException) -> None:
        """Let no further step start, and keep this attempt from ending the job."""
        if self.refusal is None:
            self.refusal = error

    def new_error(self, name: str) -> BaseException | None:
        """Return the error that precedes a step, unless the job has stored it."""
        handling = self._reached[name].handling
        if self.is_stored(handling):
            handling = None
        # No step has raised. If this one has started before, a refusal would come too late.
        if not self.unfinished:
            return None if name == self._resumed else handling
        error = self.errors[self.unfinished]
        # The handler has caught the step's error, and has gone on.
        if handling is None:
            return error
        # Either a timeout has cancelled the step, or the error of another task in its group.
        if is_cancellation(error):
            return error if all(map(follows_timeout, leaves(handling))) else handling
        # The handler may have converted the step's error.
        return handling if is_failure(handling) else error

    def note_final(self, error: BaseException) -> None:
        """Note that a cleanup follows ``error``, which no attempt will therefore retry."""
        self.unfinished = ""
        self._stored_errors.append(error)

    def start(self, name: str) -> None:
        """Note that a step without a result starts, or raise an error in its place."""
        stored, caller = self.stored, self._reached[name]
        if caller.handling is not None:
            stored.cleanups.setdefault(name, Failure.of(caller.handling))
        elif later := self._started_after_skipping(name):
            self.difference = f"the handler has not reached its step {later!r}"
            refusal = BadRequest(
                f"the step {name!r} was not started again, because an attempt has skipped it, and"
                f" has gone on to {later!r}; check the VM, and discard the job"
            )
            self.refuse(refusal)
            raise refusal
        elif failure := self._reason_not_to_start(name):
            self._substitutes.append(error := self._exception(failure))
            raise error
        elif not caller.is_handler:
            stored.possible_cleanups.add(name)
        stored.latest = [*self._missed(), name]
        self._started.append(name)
        self.has_caught_up = True

    def position_of_new_cleanup(self, name: str) -> int:
        """Return the position of a step that starts, if it gets its own attempts, or else 0.

        Cleanups are told apart by their position among the handler's steps. A name could differ in
        each attempt, and the job would then be retried without end.
        """
        position = len(self._reached)
        is_new = position > results.last_cleanup(self._more)
        return position if is_new and self._reached[name].is_cleanup else 0

    def _reason_not_to_start(self, name: str) -> Failure | None:
        """Return why a step that follows no error must not start, or None."""
        stored = self.stored
        if name == self._resumed or name in stored.cleanups:  # an earlier attempt has started it
            return None
        if self._reached[name].is_marked:
            follows_retried_cleanup = not stored.repeats.keys().isdisjoint(self._reached)
            is_needed = self.has_caught_up or follows_retried_cleanup or self._absent
            return None if is_needed else self._error_of_later_cleanup()
        # A retry has repaired a cleanup, but its failure had already started further cleanups.
        for cleanup in stored.after_failed_cleanup:
            if cleanup not in self._reached:
                self._absent = stored.cleanups[cleanup]
        if self._absent is not None:
            return self._absent
        if not self.has_caught_up and (failure := self._reason_not_to_insert(name)):
            return failure
        if self.room(name) < 0:
            return Failure(
                "invalid",
                f"the step {name!r} was not started, because the job's steps have used their"
                f" {results.MAX_STORED:,} bytes; return smaller results, or split the job",
            )
        return None

    def _started_after_skipping(self, name: str) -> str:
        """Return a later step that an attempt has started after it skipped the step ``name``."""
        latest = self.stored.latest
        if name not in latest:
            return ""
        # An operator's retry repeats a failed cleanup, even after the outer cleanups.
        if self._reached[name].is_marked or name in self.stored.cleanups:
            return ""
        started_since = latest[latest.index(name) + 1 :]
        return next((each for each in started_since if each not in self._reached), "")

    def _reason_not_to_insert(self, name: str) -> Failure | None:
        """Return why new work must not run before steps that have already started, or None."""
        stored = self.stored
        if failure := self._error_of_later_cleanup():
            return failure
        if name in stored.latest:
            return None
        if later := stored.possible_cleanups - {*self._reached}:
            return Failure(
                "invalid",
                f"the step {name!r} was not started, because {min(later)!r} has already run,"
                " and may be its cleanup; call steps in the handler's own task or thread",
            )
        if stored.abort_seen and not self._has_seen_abort and self._missed():
            return Failure(
                "invalid",
                f"the step {name!r} was not started, because an earlier attempt may have skipped"
                " it after the abort request; check the VM, and discard the job",
            )
        return None

    def _error_of_later_cleanup(self) -> Failure | None:
        """Return the error that has led an earlier attempt to a cleanup beyond this point."""
        stored, missed = self.stored, self._missed()
        has_gone_on = bool(missed) and stored.cleanups.keys().isdisjoint(missed)
        for cleanup, failure in stored.cleanups.items():
            # The handler has recovered from a step's failure, which that step will raise again.
            is_fallback = has_gone_on and failure in stored.ended.values()
            if cleanup not in self._reached and not is_fallback:
                return failure
        return None

    def note_result(self, name: str, result: str | Failure) -> None:
        """Note that a step has ended."""
        stored = self.stored
        self._used += results.size_of(name, result)
        stored.ended[name] = result
        if isinstance(result, str):
            return
        if self._reached[name].is_cleanup:
            stored.failed_cleanups.append(name)
        # A check that a deploy has added has failed. A retry with the old handler may omit it.
        elif self._started == [name] and len(stored.latest) > 1:
            stored.latest = self._missed()

    def note_unfinished(self, name: str, error: BaseException) -> None:
        """Note that a step has raised an error that is not its result."""
        self.unfinished, self.errors[name] = name, error

    @property
    def has_unfinished_cleanup(self) -> bool:
        """Whether a cleanup has raised an error that another attempt could overcome."""
        return bool(self.unfinished) and self._reached[self.unfinished].is_cleanup

    @property
    def was_cancelled(self) -> bool:
        """Whether the latest step was cancelled."""
        return bool(self.unfinished) and is_cancellation(self.errors[self.unfinished])

    # -- whether the attempt can end the job (rule 4) ------------------------------------------

    def note_end_of_handler(self, error: BaseException | None) -> None:
        """Keep the job from ending if the handler has left the path of the earlier attempts."""
        missed = self._missed()
        if error is None and not missed:
            missed = self._skipped_before_cleanups()
        if self._absent is not None:
            self.difference = _UNDONE
            self.refuse(self._absent.exception())
        elif missed:
            self.difference = f"the handler has not reached its step {missed[0]!r}"
            early_return = Failure("invalid", "the handler has returned early")
            self.refuse(self.stored.cleanups.get(missed[0], early_return).exception())

    def _skipped_before_cleanups(self) -> list[str]:
        """Return the last finished step before the final cleanups, if this attempt has skipped it.

        An early return passes through ``finally``, where it can reach the latest started step.
        """
        for name, result in reversed(self.stored.ended.items()):
            caller = self._reached.get(name)
            if caller is None and isinstance(result, str):
                return [name]
            if caller is not None and not caller.is_marked:
                break
        return []

    # -- errors of steps (rule 5) --------------------------------------------------------------

    def _failed_steps(self, error: BaseException | None) -> list[str]:
        """Return the steps whose errors have led to ``error``, in the order of their calls."""
        if error is None:
            return []
        errors = list(causes(error))
        return [name for name, each in self.errors.items() if _is_among(each, errors)]

    def failed_cleanups(self, error: BaseException | None) -> list[str]:
        """Return the cleanups through which the handler has ended with ``error``."""
        failed = self._failed_steps(error)
        # An error that is raised again, as by another task's future, can lose its context.
        if self.unfinished and self.unfinished not in failed:
            failed.append(self.unfinished)
        if self._has_only_refusals():  # with nothing to undo, an unmarked step is a second choice
            return [name for name in failed if self._reached[name].is_marked]
        return [name for name in failed if self._reached[name].is_cleanup]

    def broken_rollback(self, error: BaseException | None) -> str:
        """Return the cleanup after which the handler's own code has failed, if any."""
        for each in () if error is None else causes(error):
            is_intended = is_failure(each) or each.__suppress_context__  # raise ... from
            if is_intended or each.__context__ is None or _is_among(each, self.errors.values()):
                continue
            if isinstance(each, TimeoutError) and cause_of_timeout(each):  # from `asyncio.timeout`
                continue
            for name, caller in reversed(self._reached.items()):
                if caller.handling is each.__context__:
                    return name
        return ""

    def step_without_rollback(self, error: BaseException) -> str:
        """Return the last work before ``error``, unless a marked cleanup has followed the error."""
        errors = list(causes(error))  # the rollback may end with another error
        handlers = {name for name, by in self._reached.items() if _is_among(by.handling, errors)}
        # A cleanup in another task does not see the error, so the order of the steps decides.
        signs, has_failed = {*handlers, *self._failed_steps(error)}, False
        for name, caller in self._reached.items():
            has_failed |= name in signs
            if has_failed and caller.is_marked:
                return ""
        # A step in ``except`` has followed the handled error, but precedes any new one.
        later = {name for name in handlers if _is_same(self._reached[name].handling, error)}
        return next((name for name in reversed(self._work()) if name not in later), "")

    def _work(self) -> list[str]:
        """Return the steps that may have changed the VM. An invalid result follows the change."""
        ended = self.stored.ended.items()
        finished = [name for name, each in ended if isinstance(each, str) or each.kind == "invalid"]
        return finished + sorted(self.stored.timed_out - {*finished})

    def _has_only_refusals(self) -> bool:
        """Return whether every step has raised `JobFailed`."""
        ended = self.stored.ended.values()
        if self.unfinished or self._work():
            return False
        return all(isinstance(each, Failure) and each.is_refusal for each in ended)

    def failed_last_step(self, error: BaseException | None) -> list[str]:
        """Return the handler's last step if ``error`` comes from it, as after an invalid result."""
        last = next(reversed(self._reached), "")
        return [last] if last in self._failed_steps(error) else []

    def prepare_retry(self, failed: list[str]) -> None:
        """Let the next attempt run these steps again."""
        stored = self.stored
        for name in failed:
            stored.to_repeat.add(name)
            if self._reached[name].is_cleanup:
                stored.repeats[name] = stored.repeats.get(name, 0) + 1
        for name, caller in self._reached.items():
            is_consequence = not set(failed).isdisjoint(self._failed_steps(caller.handling))
            if is_consequence and name in stored.cleanups.keys() - stored.after_failed_cleanup:
                stored.after_failed_cleanup.append(name)

    def cleanup_number(self, name: str) -> int:
        """Return 1 plus the retries of a cleanup that an abort must not stop, and otherwise 0.

        An unmarked cleanup may be another way to do the work, so only an operator's retry exempts
        it from an abort.
        """
        repeats = self.stored.repeats.get(name, 0)
        if repeats or (name in self._reached and self._reached[name].is_marked):
            return 1 + repeats
        return 0

    def error_after_abort(self, error: BaseException | None) -> str:
        """Return the error of a step for the outcome, unless the abort request explains it."""
        for name in reversed(self._failed_steps(error)):
            if name not in self.stored.aborted:
                return describe(self.errors[name])
        return ""


def _is_same(handled: BaseException | None, error: BaseException) -> bool:
    """Return whether ``error`` is ``handled`` again, perhaps in a new group or as a timeout."""
    if handled is None:
        return False
    is_timeout = is_cancellation(handled) and isinstance(error, TimeoutError)
    return is_timeout or all(_is_among(each, leaves(error)) for each in leaves(handled))


def _is_among(error: BaseException | None, errors: Iterable[BaseException]) -> bool:
    return any(error is each for each in errors)  # a class may define its own equality
