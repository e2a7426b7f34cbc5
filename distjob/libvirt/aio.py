"""The asyncio wrappers for libvirt domains. Each libvirt call runs in its own thread.

A libvirt call cannot be interrupted. A task that is cancelled during a call therefore keeps holding
the job until libvirt returns, and only then raises CancelledError. Cancellation aborts a long call,
such as a migration, unless it detaches the call's job; see long_jobs.py.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Hashable,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from functools import partial
from typing import Any, Literal, TypeVar, overload

from distjob._util import timeouts
from distjob._util.durations import Seconds
from distjob.aio.client import AsyncClient
from distjob.aio.lease import AsyncJobLease, Lease
from distjob.aio.opening import copy_doc
from distjob.libvirt import blocking
from distjob.libvirt._calls import proxy
from distjob.libvirt._calls.errors import as_libvirt_errors
from distjob.libvirt._calls.plan import AnyClient, Held
from distjob.libvirt._calls.proxy import DomainSettings, GuardLike, Wrapper
from distjob.libvirt._long.orphans import Orphan, reconcile
from distjob.libvirt._process import green, periodic
from distjob.libvirt._process.asyncio_events import allow_threads
from distjob.libvirt._process.native import ConnectionLike, DomainLike
from distjob.libvirt._process.runtime import Condition, Event, Step, Work, Worker
from distjob.libvirt.runner import CallRunner, call_connection, open_block
from distjob.limits.arguments import Limits
from distjob.rules.jobs import (
    AgentJobLike,
    AsyncJobLike,
    JobLike,
    OnOwnerLoss,
    OnOwnerLossLike,
)

T = TypeVar("T")


class AsyncDomains:
    """The asyncio version of `Domains`. Use it only on the event loop of its client."""

    def __init__(
        self,
        jobs: AsyncClient,
        *,
        wait: Seconds | None = None,
        guard: GuardLike | None = None,
        unknown: JobLike | None = None,
        keepalive: tuple[int, int] | None = None,
    ) -> None:
        """Create the wrapper factory.

        Args:
            jobs: The distjob client. The caller remains responsible for closing it.
            wait: The timeout for each job request, in seconds. Default: the client's.
            guard: A guard that must admit the fence after each grant, and again before each call
                that needs a job. It is called in a worker thread, so it may block.
            unknown: The sync job to use for calls that distjob does not know, such as those of a
                newer libvirt. By default, such calls raise BadRequest.
            keepalive: The ``keepalive_interval`` and ``keepalive_count`` of libvirt's daemons,
                which then refuse the call of a process that stalled until its job expired. This
                runs libvirt's event loop unless the program has registered one. Open the
                connections afterwards. Default: that of `install`, or none.

        Raises:
            BadRequest: An argument is invalid, or the TTL is too short for ``keepalive``.
        """
        self._settings = DomainSettings(_Tasks(), jobs, wait, guard, unknown, keepalive=keepalive)

    @copy_doc(blocking.Domains.domain)
    def domain(self, dom: DomainLike) -> AsyncDomain:
        return AsyncDomain(self._settings, dom)

    @copy_doc(blocking.Domains.createXML)
    async def createXML(  # noqa: N802
        self, conn: ConnectionLike, xml: str, flags: int = 0, *, limits: Limits | None = None
    ) -> AsyncDomain:
        return await self._create(conn, "createXML", xml, flags, limits=limits)

    @copy_doc(blocking.Domains.restore)
    async def restore(
        self,
        conn: ConnectionLike,
        file: str,
        dxml: str | None = None,
        flags: int = 0,
        *,
        limits: Limits | None = None,
    ) -> AsyncDomain:
        return await self._create(conn, *proxy.restore_call(file, dxml, flags), limits=limits)

    @copy_doc(blocking.Domains.createXMLWithFiles)
    async def createXMLWithFiles(  # noqa: N802
        self,
        conn: ConnectionLike,
        xml: str,
        files: Sequence[int],
        flags: int = 0,
        *,
        limits: Limits | None = None,
    ) -> AsyncDomain:
        return await self._create(conn, "createXMLWithFiles", xml, files, flags, limits=limits)

    @copy_doc(blocking.Domains.defineXML)
    async def defineXML(self, conn: ConnectionLike, xml: str, flags: int = 0) -> AsyncDomain:  # noqa: N802
        return await self._create(conn, *proxy.define_call(xml, flags))

    @copy_doc(blocking.Domains.restoreParams)
    async def restoreParams(  # noqa: N802
        self,
        conn: ConnectionLike,
        params: Mapping[str, object],
        flags: int = 0,
        *,
        limits: Limits | None = None,
    ) -> AsyncDomain:
        return await self._create(conn, "restoreParams", params, flags, limits=limits)

    @copy_doc(blocking.Domains.saveImageDefineXML)
    async def saveImageDefineXML(  # noqa: N802
        self, conn: ConnectionLike, file: str, dxml: str, flags: int = 0
    ) -> int:
        call = call_connection(self._settings, conn, "saveImageDefineXML", file, dxml, flags)
        return int(await call)

    @copy_doc(blocking.Domains.reconcile)
    async def reconcile(self, *conns: ConnectionLike) -> list[Orphan]:
        return await reconcile(self._settings, conns)

    async def _create(
        self, conn: ConnectionLike, *call: Any, limits: Limits | None = None
    ) -> AsyncDomain:
        raw = await call_connection(self._settings, conn, *call, limits=limits)
        return AsyncDomain(self._settings, raw)


class AsyncPart(Wrapper):
    """A wrapped snapshot or checkpoint, and the base class of `AsyncDomain`. Calls acquire jobs."""

    async def _call(self, name: str, *args: object, **kwargs: object) -> Any:
        with as_libvirt_errors():
            call = self._plan_call(name, args, kwargs)
            result = await CallRunner(self._settings, self.vm, self._domain).call(call)
        return proxy.wrap_result(result, self._wrap)

    def _wrap(self, raw: proxy.Wrappable) -> AsyncPart:
        wrapper = AsyncDomain if proxy.class_name_of(raw) == "virDomain" else AsyncPart
        return wrapper(self._settings, raw)


class AsyncDomain(AsyncPart):
    """The asyncio version of `Domain`: a ``virDomain`` whose methods are coroutines.

    Each method acquires the job that libvirt would, and calls libvirt in a new thread. A task that
    is cancelled during the call keeps the job, and does not finish, until libvirt returns.
    Cancellation aborts a long call, except in a block whose job it detaches.
    """

    @overload
    def job(
        self,
        job: AsyncJobLike | AsyncJobLease,
        *,
        agent: AgentJobLike | None = ...,
        mask: Iterable[JobLike] | None = ...,
        on_owner_loss: OnOwnerLossLike = ...,
        api: str = ...,
        wait: Seconds | None = ...,
        limits: Limits | None = ...,
        labels: Mapping[str, str] | None = ...,
        on_error: Literal["end", "detach"] | None = ...,
        hold: Seconds | None = ...,
    ) -> AbstractAsyncContextManager[Held[AsyncJobLease, AsyncJobLease]]: ...

    @overload
    def job(
        self,
        job: JobLike | None = ...,
        *,
        agent: AgentJobLike | None = ...,
        mask: Iterable[JobLike] | None = ...,
        on_owner_loss: OnOwnerLossLike = ...,
        api: str = ...,
        wait: Seconds | None = ...,
        limits: Limits | None = ...,
        labels: Mapping[str, str] | None = ...,
        on_error: Literal["end", "detach"] | None = ...,
        hold: Seconds | None = ...,
    ) -> AbstractAsyncContextManager[Held[Lease, AsyncJobLease | None]]: ...

    @copy_doc(blocking.Domain.job)
    def job(
        self,
        job: JobLike | AsyncJobLike | AsyncJobLease | None = None,
        *,
        agent: AgentJobLike | None = None,
        mask: Iterable[JobLike] | None = None,
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.ORPHAN,
        api: str = "",
        wait: Seconds | None = None,
        limits: Limits | None = None,
        labels: Mapping[str, str] | None = None,
        on_error: Literal["end", "detach"] | None = None,
        hold: Seconds | None = None,
    ) -> AbstractAsyncContextManager[Held]:
        return open_block(
            self._settings,
            self._domain,
            job,
            agent,
            mask,
            on_owner_loss=on_owner_loss,
            api=api,
            wait=wait,
            limits=limits,
            labels=labels,
            on_error=on_error,
            hold=hold,
        )

    @copy_doc(blocking.Domain.adopt)
    @asynccontextmanager
    async def adopt(
        self,
        kind: AsyncJobLike,
        *,
        api: str = "",
        ticket: str | None = None,
        on_error: Literal["end", "detach"] | None = None,
        hold: Seconds | None = None,
    ) -> AsyncIterator[Held[AsyncJobLease, AsyncJobLease]]:
        options = {"ticket": ticket, "on_error": on_error, "hold": hold}
        runner = CallRunner(self._settings, self.vm, self._domain, options=options)
        async with runner.adopt(kind, api) as held:
            yield held


class _Tasks:
    """The `Runtime` of the asyncio wrappers."""

    client_class: type[AnyClient] = AsyncClient

    def create_event(self) -> asyncio.Event:
        return asyncio.Event()

    def caller(self) -> object:
        return asyncio.current_task()

    async def wait(self, event: asyncio.Event, seconds: float) -> None:
        with suppress(TimeoutError):
            # Before Python 3.12, `wait_for` can lose a cancellation.
            async with timeouts.timeout(seconds):
                await event.wait()

    async def enter(self, stack: AsyncExitStack, manager: AbstractAsyncContextManager[T]) -> T:
        return await stack.enter_async_context(manager)

    async def query(self, function: Callable[..., T], *args: object) -> T:
        worker = Worker(partial(function, *args))
        await _start(worker)
        return worker.result()

    async def call(self, function: Callable[..., T], *args: object) -> T:
        worker = Worker(partial(function, *args))
        await self.repeat_until(worker.is_done, partial(asyncio.wait, [_start(worker)]), proxy.noop)
        return worker.result()

    async def repeat_until(
        self, is_done: Condition, step: Step, stop: Callable[[], object]
    ) -> None:
        # The loop is not in a shielded task, which the event loop would cancel when it shuts down.
        cancelled: asyncio.CancelledError | None = None
        try:
            while True:
                try:
                    if await is_done():
                        break
                    await step()
                except asyncio.CancelledError as error:
                    cancelled = error
                    stop()
            if cancelled is not None:
                raise cancelled
        finally:
            cancelled = None  # a reference cycle would keep the domain's connection open

    async def run_worker(
        self, worker: Worker[T], wakeup: Event, step: Step, stop: Callable[[], object]
    ) -> None:
        _start(worker).add_done_callback(lambda _: wakeup.set())
        await self.repeat_until(worker.is_done, step, stop)

    def spawn(self, work: Work) -> Callable[[], Awaitable[object] | None]:
        task = asyncio.create_task(work())
        _background.add(task)
        task.add_done_callback(_background.discard)
        return lambda: task

    @contextmanager
    def repeating(self, key: Hashable, work: Work) -> Iterator[None]:
        loop, exited = asyncio.get_running_loop(), asyncio.Event()

        async def repeat() -> None:
            while not exited.is_set():
                if key in _repeated:
                    await self.wait(exited, periodic.INTERVAL)
                    continue
                _repeated.add(key)
                try:
                    await work()
                    await self.wait(exited, periodic.INTERVAL)
                finally:
                    _repeated.discard(key)

        timer = loop.call_later(periodic.DELAY, self.spawn, repeat)
        try:
            yield
        finally:
            timer.cancel()
            exited.set()


_background: set[asyncio.Task[object]] = set()
"""The tasks of `_Tasks.spawn`. The event loop keeps only weak references."""
_repeated: set[Hashable] = set()
"""The keys whose work `_Tasks.repeating` has run in the current interval."""


def _start(worker: Worker[T]) -> asyncio.Future[None]:
    """Run ``worker`` in a new thread. Migrations can take hours and would exhaust a pool."""
    loop = asyncio.get_running_loop()
    finished: asyncio.Future[None] = loop.create_future()

    def resolve() -> None:
        if not finished.cancelled():
            finished.set_result(None)

    def run() -> None:
        worker.run()
        with suppress(RuntimeError):  # The event loop has been closed in the meantime.
            loop.call_soon_threadsafe(resolve)

    allow_threads()
    green.start_from_task(threading.Thread(target=run, name="distjob-libvirt", daemon=True))
    return finished
