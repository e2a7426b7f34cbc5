"""Find the jobs that wait for a worker, and adopt them within the bound on concurrency.

The store wakes only the sessions that are in a record, so a worker scans the busy VMs. It keeps the
list of the last scan, and takes the next job from it as soon as a handler returns. Workers do not
coordinate: an adoption is a compare-and-set, which only one of them wins.

A job that has found its permits taken is started again when the scan shows them free, or when its
handler may wait for them (pool.py).

This is written once, as coroutines. With a blocking client they never suspend.
"""

from __future__ import annotations

import inspect
import logging
import math
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from enum import Enum
from typing import Any, NamedTuple, Protocol

from distjob._util.durations import Seconds, check_hold
from distjob.drivers import arguments
from distjob.errors import BadRequest, ClientClosed, DistjobError, LeaseLost, NotOwner, WrongJob
from distjob.limits import protocol as limits_ops
from distjob.protocol.state import ClientState
from distjob.rules.job_names import parse_enum
from distjob.rules.jobs import AsyncJob
from distjob.worker import protocol
from distjob.worker.attempt import Attempt, Context, Handler, result_of, step_for
from distjob.worker.pool import Pool
from distjob.worker.rules import backoff, check_name
from distjob.worker.scan import Scan, WaitingJob

log = logging.getLogger("distjob")

SCAN_INTERVAL, MAX_SCAN_INTERVAL = 0.5, 5.0
"""Seconds between two scans. Within these bounds, scans take a tenth of a worker's time."""
STOP_WAIT = 10.0
"""Seconds for which a stopped worker waits for the attempts whose handlers are not working."""
STOP_INTERVAL = 0.1
"""Seconds between two looks at the handlers that work after a stop. A lease expires silently."""
MAX_HUNG = 100
"""The most handlers that run past their time limit, outside the bound on concurrency."""
_ABORTED = ""
"""The pool for jobs that were aborted during a wait for permits, whose handlers only clean up."""


class Router(Protocol):
    """Finds a client's connections. On asyncio, the connections must be awaited."""

    def route(self, vm: str, /) -> Any: ...

    def connectors(self) -> list[Callable[[], Any]]: ...


class Runtime(Protocol):
    """The parts of a worker that differ between threads and tasks."""

    def is_stopping(self) -> bool: ...

    def new_lease(self, runner: Any) -> Any:
        """Return a lease that is not granted yet."""

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Start ``work`` in a new thread or task."""

    async def call(self, handler: Handler, lease: Any) -> BaseException | None:
        """Call the handler, and return its exception. A stop or a lost lease interrupts it."""

    def wake(self) -> None:
        """End the current or the next `wait`."""

    async def wait(self, seconds: float) -> None: ...

    async def stop(self, seconds: float) -> None:
        """Interrupt the handlers, and wait for all spawned work for at most ``seconds``."""


def check_handlers(handlers: object) -> dict[str, Handler]:
    """Validate the ``handlers`` of ``run``, and return them by name. Raises `BadRequest`."""
    if not (isinstance(handlers, Mapping) and handlers and all(map(callable, handlers.values()))):
        raise BadRequest(
            "handlers must map job types or names to functions, such as {'backup': back_up},"
            f" got {handlers!r:.80}"
        )
    for name, handler in handlers.items():
        if isinstance(name, Enum) and type(name).__module__ == AsyncJob.__module__:
            parse_enum(AsyncJob, name, "*")
        if inspect.isgeneratorfunction(handler) or inspect.isasyncgenfunction(handler):
            raise BadRequest(f"the handler for {check_name(name)!r} {_GENERATOR}")
    named = {check_name(name): handler for name, handler in handlers.items()}
    if len(named) < len(handlers):
        raise BadRequest(f"handlers has two spellings of one job type in {[*handlers]}; remove one")
    return named


def check_result(result: object, subject: str = "the handler") -> None:
    """Raise `BadRequest` if a handler or a step has returned code that it has not run."""
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise BadRequest(f"{subject} {_GENERATOR}")
    if inspect.iscoroutine(result):
        result.close()
        raise BadRequest(
            f"{subject} has returned a coroutine, which nothing would run;"
            " await it, in a handler of distjob.worker.aio"
        )


_GENERATOR = "is a generator, whose code would never run; remove its yield"


class _Candidate(NamedTuple):
    job: WaitingJob
    pool: str | None
    """The bound that the job counts against: that of its name, or None if it needs no handler."""
    due: float
    """When the job's backoff ends, on the local clock."""
    waits_for: tuple[str, ...]
    """The resources for which its handler would wait."""


class Worker:
    """The state of one call of ``run``. ``state`` is that of any connection of the client."""

    def __init__(
        self,
        router: Router,
        state: ClientState,
        runtime: Runtime,
        handlers: Mapping[str, Handler],
        *,
        concurrency: int,
        attempts: int,
        hold: Seconds | None = None,
    ) -> None:
        for name, number in ("concurrency", concurrency), ("attempts", attempts):
            if type(number) is not int or number < 1:
                raise BadRequest(f"{name} must be a whole number of 1 or more, got {number!r:.60}")
        seconds = math.inf if hold is None else check_hold(hold)
        self._context = Context(attempts, seconds, runtime.is_stopping, runtime.call, runtime.wake)
        self._router, self._state, self._runtime, self._handlers = router, state, runtime, handlers
        self._now = state.clock.monotonic
        self._pools = {name: Pool(concurrency) for name in (None, _ABORTED, *handlers)}
        self._running: dict[Attempt, str] = {}
        """The VM of each attempt. An attempt's thread removes its own entry."""
        self._hung: list[Attempt] = []
        self._last_scan = Scan()
        self._candidates = {name: deque[_Candidate]() for name in self._pools}
        """The jobs of the last scan that were not tried yet, for each pool, oldest first."""
        self._seen: dict[tuple[str, object], float] = {}
        """When each job was first seen without an owner. Backoffs need no other machine's clock."""
        self._capacities: dict[str, Mapping[str, int]] = {}
        """The `Attempt.deferred_for` of each waiting job's last attempt in this worker, by VM."""
        self._is_failing = False

    async def run(self) -> None:
        """Start attempts until the worker is stopped."""
        runtime, scan_at = self._runtime, 0.0
        try:
            while not runtime.is_stopping():
                await self._release_hung()
                if (now := self._now()) >= scan_at:
                    await self._scan()
                    interval = 10 * (self._now() - now) if self._last_scan.is_complete else 0.0
                    await self._abort_unwanted()
                    scan_at = self._now() + min(max(interval, SCAN_INTERVAL), MAX_SCAN_INTERVAL)
                await self._start_jobs(until=scan_at)
                await runtime.wait(max(0.0, scan_at - self._now()))
        finally:
            await self._stop()

    async def _stop(self) -> None:
        """Interrupt the handlers, and wait for each of them for as long as its job is held."""
        await self._runtime.stop(STOP_WAIT)
        # After a return, the program exits, and the next worker would start beside a subprocess.
        if names := self._vms_with_work():
            log.warning("the worker stops once the handlers for %s have ended", ", ".join(names))
            while self._vms_with_work():
                await self._runtime.wait(STOP_INTERVAL)
            await self._runtime.stop(STOP_WAIT)  # the attempts store their results, and detach

    def _vms_with_work(self) -> list[str]:
        running = self._running.copy()
        return sorted(repr(vm) for attempt, vm in running.items() if attempt.is_working)

    async def _scan(self) -> None:
        """List the jobs that wait, oldest first."""
        scan, failure, deferred = Scan(), None, set(self._capacities.copy())
        for connect in self._router.connectors():
            try:
                shard = await result_of(connect())
                await result_of(shard.runner.run(scan.read(shard.state)))
            except ClientClosed:
                raise
            except DistjobError as error:
                failure = error
        if failure is not None and not self._is_failing:
            log.warning("the worker cannot look for jobs, and keeps trying: %s", failure)
        self._is_failing, scan.is_complete = failure is not None, failure is None
        for vm in deferred.difference(job.vm for job in scan.waiting):
            del self._capacities[vm]
        now, seen, self._seen = self._now(), self._seen, {}
        self._candidates = {name: deque() for name in self._pools}
        self._last_scan = scan
        scan.waiting.sort(key=lambda job: (not job.status.abort, -job.status.seconds, job.vm))
        for job in scan.waiting:
            if job.name in self._handlers:
                since = self._seen[job.vm, job.accepted] = seen.get((job.vm, job.accepted), now)
                candidate = self._candidate(job, since)
                self._candidates[candidate.pool].append(candidate)

    def _candidate(self, job: WaitingJob, since: float) -> _Candidate:
        has_lost_parent = self._last_scan.has_lost_parent(job.accepted)
        if step_for(job.status, self._context.attempts, has_lost_parent=has_lost_parent) != "run":
            return _Candidate(job, None, since, ())
        waits_for = tuple(name for name in job.accepted.waits_for if name not in job.permits)
        if job.accepted.waits_for and (job.status.abort or has_lost_parent):
            return _Candidate(job, _ABORTED, since, ())
        return _Candidate(job, job.name, since + backoff(job.accepted), waits_for)

    async def _release_hung(self) -> None:
        """Stop counting the handlers that have passed their time limit."""
        self._hung = [attempt for attempt in self._hung if not attempt.is_finished]
        for attempt in filter(lambda each: each.is_hung, self._running.copy()):
            with suppress(DistjobError):  # the attempt is counted already
                await attempt.report_timeout()
            if len(self._hung) < MAX_HUNG:
                self._hung.append(attempt)
                self._release(attempt)
                if len(self._hung) == MAX_HUNG:
                    log.error(
                        "%d handlers have not returned at their time limit, and further ones count"
                        " against the concurrency; restart this worker",
                        MAX_HUNG,
                    )

    async def _abort_unwanted(self) -> None:
        """End the waits for permits of the jobs whose parent has ended, or was asked to abort."""
        for attempt in self._running.copy():
            if attempt.accepted.waits_for and self._last_scan.has_lost_parent(attempt.accepted):
                with suppress(DistjobError):  # the next scan tries again
                    await attempt.abort_if_unwanted()

    async def _start_jobs(self, until: float) -> None:
        """Start the candidates that have room. Return at ``until``, when the list is too old."""
        for name, pool in self._pools.items():
            now, has_tried = self._now(), False
            candidates, skipped = self._candidates[name], []
            # Thousands of jobs can wait for the same permits, and then get the same answer.
            blocked: set[object] = set()
            while candidates:
                job, _, due, waits_for = candidates[0]
                capacities = self._capacities.get(job.vm, {})
                need = waits_for, job.permits, *capacities.items()
                if due > now or need in blocked:
                    skipped.append(candidates.popleft())
                    continue
                is_late = has_tried and self._now() > until
                if is_late or self._runtime.is_stopping() or not pool.has_room():
                    break
                may_wait = pool.has_room_to_wait(waits_for, has_permits=bool(job.permits))
                if not (may_wait or self._last_scan.are_free(waits_for, capacities)):
                    blocked.add(need)
                    skipped.append(candidates.popleft())
                elif job.vm in self._running.copy().values():
                    skipped.append(candidates.popleft())
                else:
                    has_tried = True
                    candidates.popleft()
                    self._last_scan.add_requests(waits_for)
                    await self._start(job, name)
            candidates.extendleft(reversed(skipped))

    async def _start(self, job: WaitingJob, name: str | None) -> None:
        vm, status = job.vm, job.status
        try:
            shard = await result_of(self._router.route(vm))
            state, runner = shard.state, shard.runner
            if not await result_of(runner.run(protocol.is_unchanged(state, vm, status.ticket))):
                return
            lease = self._runtime.new_lease(runner)
            request = arguments.adopt_request(vm, status.kind, status.ticket, status.api, "detach")
            request = request.with_on_granted(lease._attach)  # noqa: SLF001
            await result_of(lease._acquire(limits_ops.adopt(state, vm, request)))  # noqa: SLF001
        except (NotOwner, WrongJob, LeaseLost):
            return  # another worker was faster
        except ClientClosed:
            raise
        except DistjobError as error:  # the next scan finds the job again
            log.debug("VM %r: the worker could not adopt %s: %s", vm, status.job, error)
            return
        attempt = Attempt(lease, status, self._context, self._pools[name])
        lease._attempt = attempt  # noqa: SLF001

        async def work() -> None:
            try:
                await attempt.run(None if name is None else self._handlers[job.name])
            finally:
                if attempt.deferred_for:
                    self._capacities[vm] = attempt.deferred_for
                self._release(attempt)

        self._running[attempt] = vm
        attempt.pool.add(attempt, job.accepted.waits_for, has_permits=bool(job.permits))
        try:
            self._runtime.spawn(work)
        except RuntimeError as error:  # too many threads
            self._release(attempt)
            lease._finish_in_background(detach=True)  # noqa: SLF001
            log.warning("VM %r: %s is left for the next worker: %s", vm, status.job, error)

    def _release(self, attempt: Attempt) -> None:
        attempt.pool.remove(attempt)
        self._running.pop(attempt, None)
        self._runtime.wake()
