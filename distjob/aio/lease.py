"""Leases on asyncio: those of `distjob.lease`, whose methods that take time are awaited."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from types import TracebackType
from typing import Any, Generic, Literal, Protocol, Self, TypeVar, overload

from distjob import lease as blocking
from distjob._base import LeaseFacts, LongFacts
from distjob.aio.opening import like, opens
from distjob.drivers import arguments
from distjob.drivers.aio import AsyncRunner
from distjob.errors import DistjobError, LeaseLost
from distjob.protocol import async_job as owning
from distjob.protocol import lease as holding
from distjob.protocol.effects import Op
from distjob.protocol.update import GRACE
from distjob.rules.jobs import JobLike
from distjob.rules.ticket import AbortRequest
from distjob.validation import Seconds, check_wait


class Lease(LeaseFacts):
    """A job that you hold until `end`, or until the end of the ``async with`` block.

    For the tasks of one event loop. A program that was frozen for longer than the TTL has lost the
    job, and can't know it in time. So pass `fence` to a guard with each change that you make to the
    VM: see `distjob.fencing`.
    """

    __slots__ = ()
    _runner: AsyncRunner

    def __init__(self, runner: AsyncRunner, keeps: object) -> None:
        self._runner = runner
        self._keeps = keeps

    async def _begun(self, op: Op[Any]) -> Self:
        """Run ``op``, which takes the job; whatever is raised, even then, nobody holds it."""
        try:
            await self._runner.run(op)
        except BaseException:
            if self._drop():
                del self._held
            raise
        return self

    @overload
    def check(self, *, ask: Literal[False] = False) -> None: ...

    @overload
    def check(self, *, ask: Literal[True]) -> Coroutine[Any, Any, None]: ...

    @like(blocking.Lease.check)
    def check(self, *, ask: bool = False) -> Coroutine[Any, Any, None] | None:
        """Return if you hold the job at this moment, else raise. This takes no round trip."""
        super().check()
        if not ask:
            return None
        return self._runner.run(holding.check_in_store(self._runner.state, self._held))

    @like(blocking.Lease.end)
    async def end(self) -> None:
        """End the job. The next request gets the VM in the same round trip."""
        try:
            await self._runner.run(holding.end(self._runner.state, self._held))
        except DistjobError:
            raise
        except BaseException:
            self._broken_off(detaches=False)
            raise

    def cancel_if_lost(self) -> AbstractAsyncContextManager[Lease]:
        """Cancel the task that is in this block if the job is lost; the block raises LeaseLost::

            async with jobs.begin("vm-42", Job.MODIFY) as lease, lease.cancel_if_lost():
                ...

        As `asyncio.timeout` does with its deadline: the body sees CancelledError at its next
        await, and the block turns that into LeaseLost. A cancellation by anybody else stays one.
        Raises LeaseLost at once if the job is lost already, NotOwner (it was ended).
        """
        return CancelIfLost(self, f"the lease of {self.job}")

    @like(blocking.Lease.__enter__)
    async def __aenter__(self) -> Self:
        """Enter the block if the job is held; else raise as `check` does, before the body."""
        self.check()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """End the job, unless the block did. What the block raised is never replaced."""
        if self.ended:
            return
        if error is None:
            await self.end()
            return
        try:
            await self.end()
        except DistjobError as also:
            error.add_note(f"and then ending the job failed: {also}")


class Losable(Protocol):
    """What can be lost."""

    def check(self) -> None: ...

    def on_lost(self, callback: Callable[[], None]) -> None: ...


L = TypeVar("L", bound=Losable)


class CancelIfLost(Generic[L]):
    """A block whose task is cancelled if ``lease`` is lost; ``what`` it is, for the reason."""

    def __init__(self, lease: L, what: str) -> None:
        self._lease = lease
        self._what = what
        self._inside = False
        self._cancelled = False

    async def __aenter__(self) -> L:
        task = asyncio.current_task()
        if task is None:
            raise AssertionError("a coroutine is run by a task")
        self._task = task
        self._before = task.cancelling()
        self._lease.check()
        self._inside = True
        self._lease.on_lost(self._cancel)
        return self._lease

    def _cancel(self) -> None:
        if self._inside and not self._cancelled:
            self._cancelled = True
            self._task.cancel(f"{self._what} is lost")

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._inside = False
        if not self._cancelled:
            return
        late: asyncio.CancelledError | None = None
        if not isinstance(error, asyncio.CancelledError):
            try:
                await asyncio.sleep(0)  # the body never came to see it
            except asyncio.CancelledError as raised:
                late = raised
        others = self._task.uncancel() > self._before
        if others and late is not None:
            raise late  # by somebody else, who must see it
        if others or not (error is None or isinstance(error, asyncio.CancelledError)):
            return
        try:
            self._lease.check()
        except LeaseLost as lost:
            raise lost from error


class AsyncJobLease(Lease, LongFacts):
    """A long job that is held: it runs in nested steps, and lets in what its mask allows."""

    __slots__ = ()

    @opens
    @like(blocking.AsyncJobLease.nested)
    async def nested(
        self, *, api: str = "", wait: Seconds | None = None, hold: Seconds | None = None
    ) -> Lease:
        """Begin a step of this job. It takes the sync slot, whatever the mask says."""
        self._claim()
        lease = Lease(self._runner, self)
        wish = arguments.step(self._held, api).with_on_granted(lease._take)
        return await lease._begun(arguments.begin(self._runner.state, self.vm, wish, wait, hold))

    @like(blocking.AsyncJobLease.allow)
    async def allow(self, *jobs: JobLike) -> None:
        """Allow others these sync jobs, and `Job.DESTROY`, from now on. Those that wait start at
        once.
        """
        mask, state = arguments.mask(self.vm, jobs), self._runner.state
        await self._runner.run(owning.update_job(state, self._held, mask=mask, timeout=GRACE))

    @like(blocking.AsyncJobLease.set_phase)
    async def set_phase(self, phase: str) -> None:
        """Say which phase the job has reached. Others see it, and the next owner."""
        name, state = arguments.phase(phase), self._runner.state
        await self._runner.run(owning.update_job(state, self._held, phase=name, timeout=GRACE))

    @like(blocking.AsyncJobLease.set_progress)
    async def set_progress(self, done: float, total: float | None = None, unit: str = "") -> None:
        """Say how far the job has come, for `Client.status`. Call it as often as you like."""
        progress, state = arguments.progress(self.vm, done, total, unit), self._runner.state
        await self._runner.run(owning.set_progress(state, self._held, progress, timeout=GRACE))

    @like(blocking.AsyncJobLease.wait_abort)
    async def wait_abort(self, timeout: Seconds | None = None) -> AbortRequest | None:
        """Wait until somebody asks the job to stop. After ``timeout`` seconds, return None."""
        seconds = None if timeout is None else check_wait(timeout)
        return await self._runner.run(owning.wait_abort(self._runner.state, self._held, seconds))

    @like(blocking.AsyncJobLease.detach)
    async def detach(self) -> None:
        """Give the job up without ending it, so that another controller can `Client.adopt` it."""
        try:
            await self._runner.run(owning.detach_job(self._runner.state, self._held))
        except DistjobError:
            raise
        except BaseException:
            self._broken_off(detaches=True)
            raise
