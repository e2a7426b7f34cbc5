"""The functions of `distjob.worker` for asyncio. Each handler runs in its own task."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from typing import Any

from distjob._validation import Seconds
from distjob.aio import AsyncClient, AsyncJobLease
from distjob.aio.opening import copy_doc
from distjob.drivers.aio import AsyncRunner
from distjob.errors import BadRequest, JobFailed
from distjob.rules.jobs import AsyncJobLike
from distjob.worker import blocking, delegation, protocol
from distjob.worker.blocking import K
from distjob.worker.loop import Handler, Worker
from distjob.worker.rules import JobOutcome

__all__ = ["JobFailed", "JobOutcome", "accept", "delegate", "outcome", "run"]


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
    shard = await _checked(jobs)._router.route(vm)  # noqa: SLF001
    operation = protocol.accept(shard.state, vm, request, wait, has_key=key is not None)
    return await shard.runner.run(operation)


@copy_doc(blocking.run)
async def run(
    jobs: AsyncClient,
    handlers: Mapping[K, Callable[[AsyncJobLease], Awaitable[object]]],
    *,
    concurrency: int = 10,
    attempts: int = 5,
) -> None:
    """Carry out accepted jobs, oldest first, until the worker is stopped."""
    await Worker(_checked(jobs), handlers, concurrency, attempts, _Tasks()).run()


@copy_doc(blocking.outcome)
async def outcome(jobs: AsyncClient, vm: str, ticket: str, *, wait: Seconds = 0) -> JobOutcome:
    """Look up how an accepted job has ended, or how far it has got."""
    shard = await _checked(jobs)._router.route(vm)  # noqa: SLF001
    return await shard.runner.run(protocol.outcome(shard.state, vm, ticket, wait))


@copy_doc(blocking.delegate)
async def delegate(
    job: AsyncJobLease, kind: AsyncJobLike, vms: Mapping[str, Mapping[str, str] | None]
) -> None:
    """In a handler, accept a job on each of several VMs, and wait until all of them have ended."""
    if not isinstance(job, AsyncJobLease):
        raise BadRequest(f"job must be the lease of an asyncio handler, got {type(job).__name__}")
    runner = job._runner  # noqa: SLF001
    await runner.run(delegation.delegate(runner.state, job._held, kind, vms))  # noqa: SLF001


def _checked(jobs: object) -> AsyncClient:
    if not isinstance(jobs, AsyncClient):
        raise BadRequest(
            f"jobs must be a distjob.aio.AsyncClient, got {type(jobs).__name__};"
            " for a blocking client, use distjob.worker"
        )
    return jobs


class _Tasks:
    """The `Runtime` of an asyncio worker."""

    def __init__(self) -> None:
        self._owner = asyncio.current_task()
        self._cancellations = self._owner.cancelling() if self._owner else 0
        self._stopped = False
        self._wakeup = asyncio.Event()
        self._attempts: set[asyncio.Task[None]] = set()
        self._handlers: set[asyncio.Task[None]] = set()

    def is_stopping(self) -> bool:
        return self._stopped

    def new_lease(self, runner: AsyncRunner, client: AsyncClient) -> AsyncJobLease:
        return AsyncJobLease(runner, client)

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self._attempts.add(task := asyncio.create_task(work(), name="distjob-attempt"))
        task.add_done_callback(self._attempts.discard)

    async def call(self, handler: Handler, lease: AsyncJobLease) -> None:
        async def call() -> None:
            async with lease.cancel_if_lost():
                if not inspect.isawaitable(result := handler(lease)):
                    raise BadRequest("a handler of an asyncio worker must be an async function")
                await result

        if self._stopped:
            raise asyncio.CancelledError
        # A stop cancels only this task, and not the writes before and after it.
        self._handlers.add(task := asyncio.create_task(call(), name="distjob-handler"))
        task.add_done_callback(self._handlers.discard)
        try:
            await task
        finally:
            # `asyncio.run` cancels all tasks at its end, in any order.
            if self._owner is not None and self._owner.cancelling() > self._cancellations:
                self._stop_handlers()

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

    def _stop_handlers(self) -> None:
        self._stopped = True
        for task in self._handlers:
            if not task.cancelling():
                task.cancel()
