"""The functions of `distjob.worker` for a blocking client. Each handler runs in its own thread."""

from __future__ import annotations

import inspect
import secrets
import threading
from collections.abc import Callable, Coroutine, Mapping
from contextvars import ContextVar
from typing import Any, TypeVar, cast

from distjob._util import clock
from distjob._validation import Limits, Seconds, check_wait
from distjob.backend.interrupts import ThreadEvent, start_thread
from distjob.backend.runtime import run_sync
from distjob.client import Client
from distjob.drivers.blocking import Cancellation, Runner
from distjob.errors import BadRequest
from distjob.lease import AsyncJobLease, Lease
from distjob.protocol import async_job as async_job_ops
from distjob.protocol.effects import Op
from distjob.rules.jobs import AsyncJobLike
from distjob.rules.ticket import AbortRequest
from distjob.worker import delegation, protocol
from distjob.worker.loop import Handler, Worker
from distjob.worker.rules import JobOutcome

T = TypeVar("T")
K = TypeVar("K", bound=AsyncJobLike | str)

STOP_POLL_INTERVAL = 0.1
"""Seconds between two looks at the caller's ``stop`` event, which cannot wake the worker."""

_handled: ContextVar[_HandlerLease | None] = ContextVar("distjob_handled", default=None)
"""The job of the handler that runs in this thread."""


def accept(
    jobs: Client,
    vm: str,
    kind: AsyncJobLike,
    *,
    name: str | None = None,
    labels: Mapping[str, str] | None = None,
    key: str | None = None,
    api: str = "",
    wait: Seconds | None = None,
) -> str:
    """Reserve a VM for a long job that a worker will carry out, and return the job's ticket.

    The job has the default mask, and holds no permit: its handler calls
    `~distjob.AsyncJobLease.add_limits`. Cancel it with ``jobs.abort(vm, ticket=ticket)``.

    Args:
        jobs: The client.
        vm: The VM's name, or any other name, such as that of a host to drain.
        kind: An `~distjob.AsyncJob` or its string value.
        name: The key of the job's handler in `run`, such as "resize". The default is ``kind``.
        labels: The handler's arguments, with the limits of `~distjob.Client.begin`.
        key: An idempotency key. A repeated call for this VM returns the same ticket, for as long as
            the job exists or the history has it.
        api: A description of your operation, as for `~distjob.Client.begin`.
        wait: The timeout for reserving the VM, as for `~distjob.Client.begin`.

    Returns:
        The ticket, for `outcome` and `~distjob.Client.abort`.

    Raises:
        JobTimeout: The VM is busy. The job was not accepted.
        BadRequest: An argument is invalid, or ``key`` was used with another type, name or labels.
        OutcomeUnknown: The job may have been accepted, as after LeaseLost or an interruption. With
            ``key``, it is safe to call this again.
        DistjobError: Any other error of `~distjob.Client.begin`. The job was not accepted.
    """
    request = protocol.request_for(vm, kind, labels, key_or_random(key), api, name=name)
    shard = _checked(jobs)._router.route(vm)  # noqa: SLF001
    operation = protocol.accept(shard.state, vm, request, wait, has_key=key is not None)
    return _run(shard.runner, operation)


def run(
    jobs: Client,
    handlers: Mapping[K, Callable[[AsyncJobLease], object]],
    *,
    concurrency: int = 10,
    attempts: int = 5,
    stop: threading.Event | None = None,
) -> None:
    """Carry out accepted jobs, oldest first, until the worker is stopped.

    The worker adopts new and interrupted jobs, and survives outages of the store. A handler gets
    the job's lease, and need not end it. It must be safe to start again after any of its lines.

    - If the handler returns, the job is done, even after an abort request.
    - If it raises `JobFailed`, the job has failed. After an abort request, `JobFailed` and
      `~distjob.JobEvicted` mean that the job is aborted.
    - After another exception or a crash, the job is tried again in 1, 4, 16 and then 60 seconds.
    - After the last attempt, the job has failed. But it is *given up*, and kept for an operator, if
      its work may continue: its worker died, or it has a phase or an unfinished libvirt call.

    A stop interrupts the handlers, waits up to 10 seconds for them, and detaches their jobs. On
    asyncio, cancel the task of this call; that cancels the handlers, as a lost lease does. In a
    thread, the lease's ``check``, ``set_progress`` and waiting methods raise
    `~distjob.JobCancelled`, and so do the functions of this module.

    Args:
        jobs: The client.
        handlers: The function for each type of job. On asyncio, they are coroutine functions.
        concurrency: The most handlers that run at once, for each type. A handler that waits for
            permits or in `delegate` counts too. Only a job that holds permits from an earlier
            attempt is started beside handlers that wait for permits, since they may wait for it.
        attempts: How often a job is tried. An attempt that a stop or a lost lease ends is free.
        stop: An event that stops the worker, as Ctrl-C and ``sys.exit()`` in a signal handler do.
            Only the blocking API has this argument.

    Raises:
        BadRequest: An argument is invalid.
        ClientClosed: The client was closed.
    """
    if not (stop is None or callable(getattr(stop, "is_set", None))):
        raise BadRequest(f"stop must be a threading.Event, got {type(stop).__name__}")
    worker = Worker(_checked(jobs), handlers, concurrency, attempts, _Threads(stop))
    if any(map(inspect.iscoroutinefunction, worker.handlers.values())):
        raise BadRequest(_COROUTINE_HANDLER)
    run_sync(worker.run())


def outcome(jobs: Client, vm: str, ticket: str, *, wait: Seconds = 0) -> JobOutcome:
    """Look up how an accepted job has ended, or how far it has got.

    The outcome is in the history by the time the job has ended. Controllers that accept or carry
    out jobs need the ``history`` setting for that.

    Args:
        jobs: The client.
        vm: The VM's name.
        ticket: The result of `accept`.
        wait: How long to wait until the job has ended or is given up, in seconds or as a timedelta.

    Returns:
        The outcome. After ``wait``, its state can be "waiting" or "running".

    Raises:
        WrongJob: The ticket is unknown, or the history no longer has it.
        ConfigError: The job is not there, and the history is off.
        OutcomeUnknown: The job was ended by a controller that is no worker and has no history.
        DistjobError: Any error of `~distjob.Client.status`. The call retries an unreachable store
            until ``wait`` has passed.
    """
    shard = _checked(jobs)._router.route(vm)  # noqa: SLF001
    return _run(shard.runner, protocol.outcome(shard.state, vm, ticket, wait))


def delegate(
    job: AsyncJobLease, kind: AsyncJobLike, vms: Mapping[str, Mapping[str, str] | None]
) -> None:
    """In a handler, accept a job on each of several VMs, and wait until all of them have ended.

    A busy VM gets its job once it is free, and does not delay the others. The call sets the phase
    and the progress of ``job``, and forwards its abort request. In a later attempt, it finds the
    jobs that it has already accepted, and does not wait for those of VMs that it omits. Once a VM's
    job has ended, only a call with other labels or another type accepts a new one.

    Args:
        job: The handler's job, such as the drain of a host.
        kind: The type of the new jobs. It should differ from that of ``job``, because each type
            has its own bound on concurrency.
        vms: The labels of the new job, for each VM name.

    Raises:
        JobFailed: A job has failed, was aborted or was given up. The others have ended too.
        ConfigError: The client lacks the ``history`` setting.
        BadRequest: An argument is invalid.
        LeaseLost: ``job`` was lost. The new jobs go on.
    """
    if not isinstance(job, AsyncJobLease):
        raise BadRequest(f"job must be the lease of a blocking handler, got {type(job).__name__}")
    runner = job._runner  # noqa: SLF001
    _run(runner, delegation.delegate(runner.state, job._held, kind, vms))  # noqa: SLF001


def key_or_random(key: str | None) -> str:
    """Return the caller's idempotency key, or one that no other job has."""
    return secrets.token_hex() if key is None else key


def _checked(jobs: object) -> Client:
    if not isinstance(jobs, Client):
        raise BadRequest(
            f"jobs must be a distjob.Client, got {type(jobs).__name__};"
            " for an AsyncClient, use distjob.worker.aio"
        )
    return jobs


def _run(runner: Runner, operation: Op[T]) -> T:
    """Run ``operation``. In a handler, the stop of its worker interrupts it."""
    lease = _handled.get()
    return runner.run(operation, None if lease is None else lease.cancellation())


_COROUTINE_HANDLER = "a handler of a blocking worker cannot be async; use distjob.worker.aio"


class _AnyEvent:
    """Is set if one of several events is. `Cancellation` needs no other method of an event."""

    def __init__(self, *events: Any) -> None:
        self._events = [event for event in events if event is not None]

    def is_set(self) -> bool:
        return any(event.is_set() for event in self._events)


class _HandlerLease(AsyncJobLease):
    """The lease of a handler. A thread cannot be cancelled, so it learns of a stop from this.

    The worker detaches the job only after the handler has returned. Otherwise, the next worker's
    handler could run at the same time.
    """

    __slots__ = ("_stop",)

    def __init__(self, runner: Runner, keeps: object, stop: _AnyEvent) -> None:
        super().__init__(runner, keeps)
        self._stop = stop

    def cancellation(self) -> Cancellation:
        message = f"{self._held.key}: the worker is stopping, and will detach {self.job}"
        return Cancellation(self._or_stop(None), message, job=self.job, vm=self.vm)

    def _or_stop(self, cancel: threading.Event | None) -> threading.Event:
        return cast("threading.Event", _AnyEvent(self._stop, cancel))

    def check(self, *, ask: bool = False) -> None:
        super().check(ask=ask)
        self.cancellation().check()

    def _check_in_any_thread(self) -> None:
        super()._check_in_any_thread()
        self.cancellation().check()

    def set_progress(self, done: float, total: float | None = None, unit: str = "") -> None:
        super().set_progress(done, total, unit)
        self.cancellation().check()

    def nested(
        self,
        *,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> Lease:
        return super().nested(api=api, wait=wait, hold=hold, cancel=self._or_stop(cancel))

    def add_limits(
        self, limits: Limits, wait: Seconds | None = None, *, cancel: threading.Event | None = None
    ) -> None:
        super().add_limits(limits, wait, cancel=self._or_stop(cancel))

    def wait_abort(self, timeout: Seconds | None = None) -> AbortRequest | None:
        seconds = None if timeout is None else check_wait(timeout)
        operation = async_job_ops.wait_abort(self._runner.state, self._held, seconds)
        return self._runner.run(operation, self.cancellation())


class _Threads:
    """The `Runtime` of a blocking worker."""

    def __init__(self, stop: threading.Event | None) -> None:
        self._stopped, self._wakeup = ThreadEvent(), ThreadEvent()
        self._stop = _AnyEvent(self._stopped, stop)
        self._threads: list[threading.Thread] = []

    def is_stopping(self) -> bool:
        return self._stop.is_set()

    def new_lease(self, runner: Runner, client: Client) -> AsyncJobLease:
        return _HandlerLease(runner, client, self._stop)

    def spawn(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        # A daemon, so that a handler that hangs does not keep the process from exiting.
        thread = threading.Thread(
            target=lambda: run_sync(work()), name="distjob-handler", daemon=True
        )
        self._threads = [*filter(threading.Thread.is_alive, self._threads), thread]
        start_thread(thread)

    async def call(self, handler: Handler, lease: _HandlerLease) -> None:
        _handled.set(lease)
        if inspect.iscoroutine(result := handler(lease)):
            result.close()
            raise BadRequest(_COROUTINE_HANDLER)

    def wake(self) -> None:
        self._wakeup.set()

    async def wait(self, seconds: float) -> None:
        self._wakeup.wait(min(seconds, STOP_POLL_INTERVAL))
        self._wakeup.clear()

    async def stop(self, seconds: float) -> None:
        self._stopped.set()
        deadline = clock.monotonic() + seconds
        for thread in filter(threading.Thread.is_alive, self._threads):
            thread.join(max(0.0, deadline - clock.monotonic()))
