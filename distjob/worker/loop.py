"""Find the jobs that wait for a worker, and adopt them within the bound on concurrency.

The store wakes only the sessions that are in a record, so a worker scans the busy VMs. It keeps the
list of the last scan, and takes the next job from it as soon as a handler returns. Workers do not
coordinate: an adoption is a compare-and-set, which only one of them wins.

A job keeps its permits while it has no owner. Handlers that wait for those permits could fill the
bound and never return, so they do not count against a job that has permits.

This is written once, as coroutines. With a blocking client they never suspend.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from functools import partial
from typing import Any, NamedTuple, Protocol

from distjob._util import clock
from distjob._validation import parse_enum
from distjob.drivers import arguments
from distjob.errors import BadRequest, ClientClosed, DistjobError, LeaseLost, NotOwner, WrongJob
from distjob.history.protocol import buffer_of
from distjob.limits import protocol as limits_ops
from distjob.rules.jobs import AsyncJob
from distjob.rules.status import JobStatus
from distjob.worker import protocol
from distjob.worker.attempt import Attempt, result_of, step_for
from distjob.worker.rules import backoff

log = logging.getLogger("distjob")

SCAN_INTERVAL, MAX_SCAN_INTERVAL = 0.5, 5.0
"""Seconds between two scans. Within these bounds, scans take a tenth of a worker's time."""
STOP_WAIT = 10.0
"""Seconds for which a stopped worker waits for its handlers."""

Handler = Callable[[Any], Any]


class Runtime(Protocol):
    """The parts of a worker that differ between threads and tasks."""

    def is_stopping(self) -> bool: ...

    def new_lease(self, runner: Any, client: Any) -> Any:
        """Return a lease that is not granted yet."""

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start ``work`` in a new thread or task."""

    def call(self, handler: Handler, lease: Any) -> Awaitable[object]:
        """Call the handler, and interrupt it at a stop or at the loss of the lease."""

    def wake(self) -> None:
        """End the current or the next `wait`."""

    async def wait(self, seconds: float) -> None: ...

    async def stop(self, seconds: float) -> None:
        """Interrupt the handlers, and wait for all spawned work for at most ``seconds``."""


class _Candidate(NamedTuple):
    vm: str
    job: JobStatus
    kind: AsyncJob
    pool: AsyncJob | None
    """The bound that the job counts against: that of its type, or None if it needs no handler."""
    due: float
    """When the job's backoff ends, on the local clock."""
    has_permits: bool


class Worker:
    """The state of one call of ``run``."""

    def __init__(
        self, jobs: Any, handlers: object, concurrency: int, attempts: int, runtime: Runtime
    ) -> None:
        if not (
            isinstance(handlers, Mapping) and handlers and all(map(callable, handlers.values()))
        ):
            raise BadRequest(
                "handlers must map job types to functions, such as {'backup': back_up},"
                f" got {handlers!r:.80}"
            )
        for name, number in ("concurrency", concurrency), ("attempts", attempts):
            if type(number) is not int or number < 1:
                raise BadRequest(f"{name} must be a whole number of 1 or more, got {number!r:.60}")
        self.handlers = {parse_enum(AsyncJob, kind, "*"): call for kind, call in handlers.items()}
        self._jobs, self._runtime = jobs, runtime
        self._concurrency, self._attempts = concurrency, attempts
        self._running: dict[str, tuple[AsyncJob | None, Attempt]] = {}
        """The pool and the attempt, by VM. An attempt's thread removes its own entry."""
        self._candidates: list[_Candidate] = []
        self._seen: dict[tuple[str, object], float] = {}
        """When each job was first seen without an owner. Backoffs need no other machine's clock."""
        self._is_failing = False

    async def run(self) -> None:
        """Start attempts until the worker is stopped."""
        runtime, scan_at = self._runtime, 0.0
        if buffer_of(self._jobs._state) is None:  # noqa: SLF001
            log.warning("the history is off, so outcomes are not kept; set 'history: true'")
        try:
            while not runtime.is_stopping():
                if (now := clock.monotonic()) >= scan_at:
                    is_complete = await self._scan()
                    interval = 10 * (clock.monotonic() - now) if is_complete else 0.0
                    interval = min(max(interval, SCAN_INTERVAL), MAX_SCAN_INTERVAL)
                    scan_at = clock.monotonic() + interval
                await self._start_jobs(until=scan_at)
                await runtime.wait(max(0.0, scan_at - clock.monotonic()))
        finally:
            await runtime.stop(STOP_WAIT)
            if names := sorted(self._running.copy()):
                log.warning(
                    "the handlers for %s have not stopped within %g s. Their jobs stay held until"
                    " they return, or the client is closed",
                    ", ".join(map(repr, names)),
                    STOP_WAIT,
                )

    async def _scan(self) -> bool:
        """List the jobs that wait, oldest first. Return False if a shard was unreachable."""
        waiting: list[tuple[str, JobStatus, bool]] = []
        failure = None
        for connect in self._jobs._router.connectors():  # noqa: SLF001
            try:
                shard = await result_of(connect())
                waiting += await result_of(shard.runner.run(protocol.waiting_jobs(shard.state)))
            except ClientClosed:
                raise
            except DistjobError as error:
                failure = error
        if failure is not None and not self._is_failing:
            log.warning("the worker cannot look for jobs, and keeps trying: %s", failure)
        self._is_failing = failure is not None
        now, seen, self._seen, self._candidates = clock.monotonic(), self._seen, {}, []
        kinds = {f"async {kind}": kind for kind in self.handlers}
        waiting.sort(key=lambda each: (not each[1].abort, -each[1].seconds, each[0]))
        for vm, job, has_permits in waiting:
            if job.accepted is not None and (kind := kinds.get(job.job)):
                since = self._seen[vm, job.accepted] = seen.get((vm, job.accepted), now)
                runs = step_for(job, self._attempts) == "run"
                pool, due = (kind, since + backoff(job.accepted)) if runs else (None, now)
                self._candidates.append(_Candidate(vm, job, kind, pool, due, has_permits))
        return failure is None

    async def _start_jobs(self, until: float) -> None:
        """Start the candidates that have room. Return at ``until``, when the list is too old."""
        for pool in (None, *self.handlers):
            now = clock.monotonic()
            ready = (each for each in self._candidates if each.pool is pool and each.due <= now)
            tried: set[str] = set()
            is_full = False
            for candidate in ready:
                if is_full and not candidate.has_permits:
                    continue
                if self._runtime.is_stopping() or (tried and clock.monotonic() > until):
                    break
                if not self._has_room_for(candidate):
                    is_full = True
                elif candidate.vm not in self._running:
                    tried.add(candidate.vm)
                    await self._start(candidate)
            if tried:
                self._candidates = [each for each in self._candidates if each.vm not in tried]

    def _has_room_for(self, candidate: _Candidate) -> bool:
        count = sum(
            pool is candidate.pool and not (candidate.has_permits and attempt.waits_for_permits)
            for pool, attempt in self._running.copy().values()
        )
        return count < self._concurrency

    async def _start(self, candidate: _Candidate) -> None:
        vm, job, kind, pool, *_ = candidate
        try:
            shard = await result_of(self._jobs._router.route(vm))  # noqa: SLF001
            state, runner = shard.state, shard.runner
            if not await result_of(runner.run(protocol.is_unchanged(state, vm, job.ticket))):
                return
            lease = self._runtime.new_lease(runner, self._jobs)
            request = arguments.adopt_request(vm, kind, job.ticket, job.api, "detach")
            request = request.with_on_granted(lease._attach)  # noqa: SLF001
            await result_of(lease._acquire(limits_ops.adopt(state, vm, request)))  # noqa: SLF001
        except (NotOwner, WrongJob, LeaseLost):
            return  # another worker was faster
        except ClientClosed:
            raise
        except DistjobError as error:  # the next scan finds the job again
            log.debug("VM %r: the worker could not adopt %s: %s", vm, job.job, error)
            return
        attempt = Attempt(lease, job, self._attempts, self._runtime.is_stopping)
        handler = None if pool is None else partial(self._runtime.call, self.handlers[kind], lease)

        async def work() -> None:
            try:
                await attempt.run(handler)
            finally:
                del self._running[vm]
                self._runtime.wake()

        self._running[vm] = pool, attempt
        try:
            self._runtime.spawn(work)
        except RuntimeError as error:  # too many threads
            del self._running[vm]
            lease._finish_in_background(detach=True)  # noqa: SLF001
            log.warning("VM %r: %s is left for the next worker: %s", vm, job.job, error)
