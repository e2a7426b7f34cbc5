"""The steps of a worker for one job that it has adopted.

The attempt is counted in the job before the handler starts, so that a crash counts too. It is taken
back after a stop or the loss of the lease, for which the job is not to blame.

This is written once, as coroutines. With a blocking client they never suspend.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, TypeVar, cast

from msgspec.structs import replace

from distjob._base import is_interruption
from distjob._util import clock
from distjob.errors import (
    ClientClosed,
    ConfigError,
    DistjobError,
    JobEvicted,
    JobFailed,
    LeaseLost,
    OutcomeUnknown,
    RecordError,
)
from distjob.history.rules import Outcome, error_fields
from distjob.limits.permit_set import PermitSet
from distjob.protocol.effects import Op
from distjob.protocol.state import HeldJob
from distjob.rules.labels import as_label, has_call, is_tracked
from distjob.rules.ownerless import Acceptance
from distjob.rules.status import JobStatus
from distjob.worker import protocol
from distjob.worker.rules import Step, backoff, next_step

T = TypeVar("T")
log = logging.getLogger("distjob")

RETRY_INTERVAL = 0.25
"""Seconds between two tries of a write while the store is unreachable."""


async def result_of(value: Any) -> Any:
    """Return the result of a method of a client or a lease, awaiting it on asyncio."""
    return await value if inspect.isawaitable(value) else value


def step_for(job: JobStatus, attempts: int) -> Step:
    """Return what a worker will do with ``job``, unless that changes before the adoption."""
    accepted = cast("Acceptance", job.accepted)
    return next_step(accepted, attempts, aborting=bool(job.abort), in_progress=_in_progress(job))


def _in_progress(job: Any) -> bool:
    """Return whether a status or a lease shows work that may be running."""
    # The libvirt wrapper sets the phase itself, and leaves it after the call.
    return has_call(job.labels) if is_tracked(job.labels) else bool(job.phase)


class Attempt:
    """One adoption of an accepted job, until the job is ended, detached or lost."""

    def __init__(
        self, lease: Any, job: JobStatus, attempts: int, is_stopping: Callable[[], bool]
    ) -> None:
        self._lease = lease
        self._held: HeldJob = lease._held  # noqa: SLF001
        self._runner = lease._runner  # noqa: SLF001
        self._state = self._runner.state
        self._accepted_at = clock.monotonic() - job.seconds
        self._attempts = attempts
        self._is_stopping = is_stopping
        self._name = f"{self._held.key}: {lease.job}"

    @property
    def _accepted(self) -> Acceptance:
        return cast("Acceptance", self._lease.accepted)

    @property
    def waits_for_permits(self) -> bool:
        """Whether the handler is in ``add_limits``."""
        return isinstance(permits := self._held.dependency, PermitSet) and permits.adding

    async def run(self, handler: Callable[[], Awaitable[object]] | None) -> None:
        """Carry out the job. Without ``handler``, only end it or give it up."""
        try:
            if self._accepted.attempts and await self._has_outcome():
                await result_of(self._lease.end())
            elif not await self._conclude() and handler and not self._is_stopping():
                await self._start(handler)
            if not (self._lease.ended or self._lease.lost):
                await result_of(self._lease.detach())
        except (LeaseLost, ClientClosed):
            pass  # the client logs a loss, and the next worker continues
        except DistjobError as error:
            log.warning("%s is left for the next worker: %s", self._name, error)
        finally:
            self._lease._finish_in_background(detach=True)  # noqa: SLF001

    async def _conclude(self) -> bool:
        """End the job or give it up, if its handler is not to run again. Return whether so."""
        accepted, lease = self._accepted, self._lease
        aborting, in_progress = lease.abort_requested is not None, _in_progress(lease)
        step = next_step(accepted, self._attempts, aborting=aborting, in_progress=in_progress)
        if step == "abort":
            await self._end_as_aborted()
        elif step == "fail":
            await self._end_as_failed(accepted.error)
        elif step == "give up":
            error = accepted.error or "Interrupted: the worker died, or did not finish the attempt"
            await self._update(error=error, given_up=True)
            log.error(
                "%s is given up after %d attempts (%s). It is kept, because its work may continue:"
                " check the VM, and then discard the job",
                self._name,
                accepted.attempts,
                error,
            )
        return step != "run"

    async def _start(self, handler: Callable[[], Awaitable[object]]) -> None:
        lease, count = self._lease, self._accepted.attempts + 1
        await self._update(attempts=count, interrupted=False, error="")
        error: BaseException | None = None
        try:
            lease.check()
            await handler()
        except GeneratorExit:
            raise
        except BaseException as raised:  # noqa: BLE001  a handler must not end its worker
            error = raised
        if not (lease.lost or has_call(lease.labels)) and await self._obey(error):
            return
        if lease.lost or self._is_stopping():
            if isinstance(error, Exception) and not is_interruption(error):
                log.warning("%s was interrupted: %s", self._name, _describe(error))
            await self._update(attempts=count - 1, interrupted=True)
            return
        log.warning(
            "%s: attempt %d of %d has %s%s",
            self._name,
            count,
            self._attempts,
            "failed" if error else "returned before its work was over",
            f"; the next is in {backoff(self._accepted):g} s" if count < self._attempts else "",
            exc_info=error,
        )
        is_unknown = isinstance(error, OutcomeUnknown)  # `next_step` never fails such a job
        if lease.ended and not self._held.detaches:
            await self._end_as_failed(_describe(cast("BaseException", error)))
        elif error is not None and not lease.ended and (is_unknown or not is_interruption(error)):
            await self._update(error=_describe(error))
            await self._conclude()

    async def _obey(self, error: BaseException | None) -> bool:
        """End the job if the handler has said how it ended. Return whether so."""
        if self._lease.ended and self._held.detaches:
            return False
        while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
            error = error.exceptions[0]
        if error is None:
            await self._end(Outcome.ENDED)
        elif isinstance(error, JobEvicted | JobFailed) and self._lease.abort_requested:
            await self._end_as_aborted()
        elif isinstance(error, JobFailed):
            await self._end_as_failed(_describe(error))
        else:
            return False
        return True

    async def _end_as_aborted(self) -> None:
        abort = self._lease.abort_requested
        await self._end(Outcome.ENDED, by=abort.by, reason=abort.reason or None)

    async def _end_as_failed(self, error: str) -> None:
        log.warning("%s has failed: %s", self._name, error)
        self._held.error = error_fields(error)["error"]
        await self._end(Outcome.FAILED, **error_fields(error))

    async def _end(self, outcome: Outcome, **fields: Any) -> None:
        """Write the outcome, and only then end the job."""

        def write() -> Op[None]:
            age = clock.monotonic() - self._accepted_at
            return protocol.write_outcome(self._state, self._held, age, outcome, fields)

        try:
            await self._persist(write)
        except (RecordError, ConfigError) as error:  # a retry would fail too
            log.warning("%s: its outcome is not recorded: %s", self._name, error)
        if not self._lease.ended:
            await result_of(self._lease.end())

    async def _has_outcome(self) -> bool:
        vm, ticket = self._lease.vm, self._accepted.ticket
        with suppress(RecordError):  # `_end` reports an unreadable history
            return await self._persist(lambda: protocol.has_outcome(self._state, vm, ticket))
        return False

    async def _update(self, **changes: Any) -> None:
        accepted = replace(self._accepted, **changes)
        await self._persist(lambda: protocol.update(self._state, self._held, accepted))

    async def _persist(self, operation: Callable[[], Op[T]]) -> T:
        """Run an operation, and repeat it during an outage until the worker is stopped."""
        while True:
            try:
                return cast("T", await result_of(self._runner.run(operation())))
            except protocol.OUTAGE:
                if self._is_stopping():
                    raise
            await result_of(self._runner.run(protocol.sleep(RETRY_INTERVAL)))


def _describe(error: BaseException) -> str:
    """Return the type and the text of ``error``, in one printable line of limited length."""
    return as_label(" ".join(f"{type(error).__name__}: {error}".split()).removesuffix(":"))
