"""The functions of `distjob.worker` for asyncio. Each handler runs in its own task."""

from __future__ import annotations

import asyncio
import inspect
import logging
import sys
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from typing import Any

from distjob._validation import Limits, Seconds, check_wait
from distjob.aio import AsyncClient, AsyncJobLease
from distjob.aio.opening import copy_doc
from distjob.drivers.aio import AsyncRunner, run_plan
from distjob.errors import BadRequest, JobFailed
from distjob.limits.protocol import add_free_limits
from distjob.protocol.effects import Op
from distjob.rules.jobs import AsyncJobLike
from distjob.worker import blocking, protocol
from distjob.worker.attempt import Attempt, Handler
from distjob.worker.blocking import K
from distjob.worker.delegation import Delegation
from distjob.worker.executor import Steps, watching_executors
from distjob.worker.loop import Worker, check_handlers, check_result
from distjob.worker.rules import JobOutcome

__all__ = ["JobFailed", "JobOutcome", "accept", "delegate", "outcome", "run"]

log = logging.getLogger("distjob")

STEP_POLL_INTERVAL = 0.02
"""Seconds between two looks at the steps that a finished handler has left in threads."""


@copy_doc(blocking.accept)
async def accept(
    jobs: AsyncClient,
    vm: str,
    kind: AsyncJobLike,
    *,
    name: str | None = None,
    labels: Mapping[str, str] | None = None,
    key: str | None = None,
    api: str = "",
    wait: Seconds | None = None,
) -> str:
    """Reserve a VM for a long job that a worker will carry out, and return the job's ticket."""
    request = protocol.request_for(vm, kind, labels, blocking.key_or_random(key), api, name=name)
    router = _checked(jobs)._router  # noqa: SLF001
    shard, wait = await router.route_waiting(vm, wait)
    operation = protocol.accept(shard.state, vm, request, wait, has_key=key is not None)
    return await shard.runner.run(operation)


@copy_doc(blocking.run)
async def run(
    jobs: AsyncClient,
    handlers: Mapping[K, Callable[[AsyncJobLease], Awaitable[object]]],
    *,
    concurrency: int = 10,
    attempts: int = 5,
    hold: Seconds | None = None,
) -> None:
    """Carry out accepted jobs, oldest first, until the worker is stopped."""
    router, state = _checked(jobs)._router, jobs._state  # noqa: SLF001
    named, tasks = check_handlers(handlers), _Tasks(jobs, has_time_limit=hold is not None)
    await Worker(
        router, state, tasks, named, concurrency=concurrency, attempts=attempts, hold=hold
    ).run()


@copy_doc(blocking.outcome)
async def outcome(jobs: AsyncClient, vm: str, ticket: str, *, wait: Seconds = 0) -> JobOutcome:
    """Look up how an accepted job has ended, or how far it has got."""
    router = _checked(jobs)._router  # noqa: SLF001
    shard, rest = await router.route_waiting(vm, check_wait(wait))
    return await shard.runner.run(protocol.outcome(shard.state, vm, ticket, rest or 0))


@copy_doc(blocking.delegate)
async def delegate(
    job: AsyncJobLease,
    kind: AsyncJobLike,
    vms: Mapping[str, Mapping[str, str] | None],
    *,
    name: str | None = None,
) -> None:
    """In a handler, accept a job on each of several VMs, and wait until all of them have ended."""
    if not isinstance(job, AsyncJobLease):
        raise BadRequest(f"job must be the lease of an asyncio handler, got {type(job).__name__}")
    runner, held = job._runner, job._held  # noqa: SLF001
    calls = job._attempt if isinstance(job, _HandlerLease) else None  # noqa: SLF001
    await runner.run(
        (calls or Delegation(runner.state, held)).delegate(kind, vms, name, sys.exception())
    )


def _checked(jobs: object) -> AsyncClient:
    if not isinstance(jobs, AsyncClient):
        raise BadRequest(
            f"jobs must be a distjob.aio.AsyncClient, got {type(jobs).__name__};"
            " for a blocking client, use distjob.worker"
        )
    return jobs


class _HandlerLease(AsyncJobLease):
    """The lease of a handler, whose waits for permits are known to its worker."""

    __slots__ = ("_attempt", "_task")
    _outlives_blocks = True
    _attempt: Attempt
    _parent: AsyncClient
    _task: asyncio.Task[BaseException | None]

    async def _run(self, operation: Op[None]) -> None:
        await self._runner.run(operation)

    async def set_phase(self, phase: str) -> None:
        await self._runner.run(self._attempt.delegation.before_phase(sys.exception()))
        await super().set_phase(phase)

    async def end(self) -> None:
        if self._attempt.has_unanswered_calls:
            await self._run(self._attempt.before_end())
        await super().end()

    async def add_limits(self, limits: Limits, wait: Seconds | None = None) -> None:
        limits, wait = blocking.reusable(limits), None if wait is None else check_wait(wait)
        take = partial(super().add_limits, limits, wait=wait)
        if wait == 0:
            await take()
            return
        state, api = self._runner.state, self._held.ticket.api
        deadline = state.clock.monotonic() + (state.wait if wait is None else wait)
        permits = await self._parent._route_permits(limits, api, deadline)  # noqa: SLF001
        take = partial(take, wait=max(0.0, deadline - state.clock.monotonic()))
        missing = await run_plan(add_free_limits(self._runner, self._held, permits))
        if not missing:
            await self._attempt.after_free_permits(item.name for _, item in permits)
        elif not await self._attempt.wait_for_permits(missing, take):
            await self._interrupt()

    async def _interrupt(self) -> None:
        self._task.cancel()
        await asyncio.sleep(0)
        raise asyncio.CancelledError  # in a task that the handler has created


class _Tasks:
    """The `Runtime` of an asyncio worker."""

    def __init__(self, client: AsyncClient, *, has_time_limit: bool) -> None:
        self._client, self._has_time_limit = client, has_time_limit
        self._owner = asyncio.current_task()
        self._cancellations = self._owner.cancelling() if self._owner else 0
        self._stopped = False
        self._wakeup = asyncio.Event()
        self._attempts: set[asyncio.Task[None]] = set()
        self._handlers: set[asyncio.Task[Any]] = set()
        self._steps: dict[Steps, AsyncJobLease] = {}

    def is_stopping(self) -> bool:
        return self._stopped

    def new_lease(self, runner: AsyncRunner) -> AsyncJobLease:
        return _HandlerLease(runner, self._client)

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._attempts.add(task := asyncio.create_task(work(), name="distjob-attempt"))
        task.add_done_callback(self._attempts.discard)

    async def call(self, handler: Handler, lease: _HandlerLease) -> BaseException | None:
        async def call() -> BaseException | None:
            steps.collect()
            try:
                async with lease.cancel_if_lost():
                    if not inspect.isawaitable(result := handler(lease)):
                        raise BadRequest("a handler of an asyncio worker must be an async function")
                    check_result(await result)
            except (SystemExit, GeneratorExit) as error:  # they would end the loop or the attempt
                return error
            return None

        if self._stopped:
            return asyncio.CancelledError()
        self._steps[steps := Steps(has_own_threads=self._has_time_limit)] = lease
        with watching_executors():
            # A stop cancels only this task, and not the writes before and after it.
            task = lease._task = asyncio.create_task(call(), name="distjob-handler")  # noqa: SLF001
            self._handlers.add(task)
            task.add_done_callback(self._handlers.discard)
            try:
                error = await task
            except GeneratorExit:
                raise
            except BaseException as raised:  # noqa: BLE001  a handler must not end its worker
                error = raised
        # `asyncio.run` cancels all tasks at its end, in any order.
        if self._owner is not None and self._owner.cancelling() > self._cancellations:
            self._stop_handlers()
        # A handler that returns or times out has left its step on purpose.
        has_failed = error is not None and not any(
            isinstance(each, TimeoutError) for each in (error, error.__context__)
        )
        is_interrupted = self.is_stopping() or lease.lost or lease._attempt.deferred_for  # noqa: SLF001
        try:
            while (is_interrupted or has_failed) and steps.are_running:
                await asyncio.sleep(STEP_POLL_INTERVAL)
        finally:
            del self._steps[steps]
            steps.close()
        return error

    def wake(self) -> None:
        self._wakeup.set()

    async def wait(self, seconds: float) -> None:
        timer = asyncio.get_running_loop().call_later(seconds, self._wakeup.set)
        try:
            await self._wakeup.wait()
        finally:
            timer.cancel()
        self._wakeup.clear()

    async def stop(self, seconds: float) -> None:
        self._stop_handlers()
        if self._attempts:
            await asyncio.wait(self._attempts, timeout=seconds)
        # Python joins these threads at its exit, so an earlier return would only cause an overlap.
        if names := self._vms_with_steps():
            log.warning("the worker stops once the threads for %s have ended", ", ".join(names))
            while self._vms_with_steps():
                await asyncio.sleep(STEP_POLL_INTERVAL)
            if self._attempts:
                await asyncio.wait(self._attempts, timeout=seconds)

    def _vms_with_steps(self) -> list[str]:
        jobs = (job for steps, job in self._steps.items() if steps.are_running)
        return sorted(repr(job.vm) for job in jobs if job.remaining)

    def _stop_handlers(self) -> None:
        self._stopped = True
        for task in self._handlers:
            if not task.cancelling():
                task.cancel()
