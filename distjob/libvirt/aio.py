"""The asyncio wrappers for libvirt domains. Each libvirt call runs in its own thread.

A libvirt call cannot be interrupted. A task that is cancelled during a call therefore keeps holding
the job until libvirt returns, and only then raises CancelledError. Cancellation aborts a long call,
such as a migration.

An "async job" is libvirt's term for a long job, and is unrelated to asyncio. A block is the body of
``async with dom.job(...)``. `Held` describes the jobs that are held: ``held.long`` is the lease of
the async job, and ``held.watch`` is its `JobMonitor`.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, TypeVar

import libvirt

from distjob.aio.client import AsyncClient
from distjob.aio.opening import copy_doc
from distjob.errors import BackendUnavailable, DistjobError, OutcomeUnknown
from distjob.libvirt import blocking, proxy, steps, tracking
from distjob.libvirt.destroy import TwoStepDestroy
from distjob.libvirt.hosts import LEFT_BY_MIGRATION
from distjob.libvirt.job_monitor import JobMonitor
from distjob.libvirt.orphans import Orphan, reconcile
from distjob.libvirt.plan import Held, check_limits, plan_requests
from distjob.libvirt.proxy import DomainSettings, GuardLike, PlannedCall, Proxy
from distjob.rules.jobs import (
    AgentJobLike,
    AsyncJobLike,
    JobLike,
    OnOwnerLoss,
    OnOwnerLossLike,
)
from distjob.validation import Limits, Seconds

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
    ) -> None:
        """Create the wrapper factory.

        Args:
            jobs: The distjob client. The caller remains responsible for closing it.
            wait: The timeout for each job request, in seconds. Default: the client's.
            guard: A guard that must admit the held job's fence before each call. It is called in a
                worker thread, so it may block.
            unknown: The sync job to use for calls that distjob does not know, such as those of a
                newer libvirt. By default, such calls raise BadRequest.

        Raises:
            BadRequest: An argument is invalid.
        """
        self._settings = DomainSettings(AsyncClient, jobs, wait, guard, unknown)

    @copy_doc(blocking.Domains.domain)
    def domain(self, dom: Any) -> AsyncDomain:
        return AsyncDomain(self._settings, dom)

    @copy_doc(blocking.Domains.createXML)
    async def createXML(  # noqa: N802
        self, conn: Any, xml: str, flags: int = 0, *, limits: Limits | None = None
    ) -> AsyncDomain:
        return await self._create(proxy.plan_with_xml(conn, "createXML", xml, flags), limits)

    @copy_doc(blocking.Domains.restore)
    async def restore(
        self,
        conn: Any,
        file: str,
        dxml: str | None = None,
        flags: int = 0,
        *,
        limits: Limits | None = None,
    ) -> AsyncDomain:
        return await self._create(
            await _run_in_thread(partial(proxy.plan_restore, conn, file, dxml, flags)), limits
        )

    @copy_doc(blocking.Domains.createXMLWithFiles)
    async def createXMLWithFiles(  # noqa: N802
        self,
        conn: Any,
        xml: str,
        files: Sequence[int],
        flags: int = 0,
        *,
        limits: Limits | None = None,
    ) -> AsyncDomain:
        planned = proxy.plan_with_xml(conn, "createXMLWithFiles", xml, files, flags)
        return await self._create(planned, limits)

    @copy_doc(blocking.Domains.defineXML)
    async def defineXML(self, conn: Any, xml: str, flags: int = 0) -> AsyncDomain:  # noqa: N802
        return await self._create(proxy.plan_define(conn, xml, flags))

    @copy_doc(blocking.Domains.restoreParams)
    async def restoreParams(  # noqa: N802
        self, conn: Any, params: Mapping[str, Any], flags: int = 0, *, limits: Limits | None = None
    ) -> AsyncDomain:
        plan = partial(proxy.plan_restore_params, conn, params, flags)
        return await self._create(await _run_in_thread(plan), limits)

    @copy_doc(blocking.Domains.saveImageDefineXML)
    async def saveImageDefineXML(  # noqa: N802
        self, conn: Any, file: str, dxml: str, flags: int = 0
    ) -> int:
        plan = partial(proxy.plan_with_image, conn, "saveImageDefineXML", file, dxml, flags)
        return int(await self._run(await _run_in_thread(plan), lambda result: result))

    @copy_doc(blocking.Domains.reconcile)
    async def reconcile(self, *conns: Any) -> list[Orphan]:
        return await _run_steps(reconcile(self._settings, conns))

    async def _create(
        self, planned: proxy.ConnectionCall, limits: Limits | None = None
    ) -> AsyncDomain:
        planned = planned._replace(call=planned.call._replace(limits=limits))
        return AsyncDomain(self._settings, await self._run(planned, planned.domain_from))

    async def _run(self, planned: proxy.ConnectionCall, convert: Callable[[Any], Any]) -> Any:
        """Make the call, and apply ``convert`` to its result while the job is still held."""
        runner = _CallRunner(self._settings, planned.vm, None)
        block = proxy.enclosing_block(self._settings, planned.vm)
        async with runner.hold(planned.call, block) as held:
            return await _run_in_thread(partial(convert, await runner.run(planned.call, held)))


class AsyncPart(Proxy):
    """A wrapped snapshot or checkpoint, and the base class of `AsyncDomain`. Calls acquire jobs."""

    async def _call(self, name: str, *args: Any, **kwargs: Any) -> Any:
        call = self._plan_call(name, args, kwargs)
        runner = _CallRunner(self._settings, self.vm, self._domain)
        if call.needs == proxy.NO_JOB:
            self._held.check(ended_ok=True)
            result = await _run_in_thread(call.invoke)
        elif proxy.is_destroy(call):
            result = await self._destroy(call)
        else:
            async with runner.hold(call, self._held) as held:
                result = await runner.run(call, held)
        return proxy.wrap_result(result, self._wrap)

    def _wrap(self, raw: Any) -> AsyncPart:
        wrapper = AsyncDomain if proxy.class_name_of(raw) == "virDomain" else AsyncPart
        return wrapper(self._settings, raw)

    async def _destroy(self, call: PlannedCall) -> Any:
        """Kill the domain, acquire the destroy job, and kill the domain again if it restarted."""
        destroy, block = TwoStepDestroy(self._domain), self._held
        # No domain: the runner must not read its state, because a transient domain is gone by then.
        runner = _CallRunner(self._settings, self.vm, None)
        # Before killing anything, raise BadRequest if the enclosing block's job is too weak.
        plan_requests(self.vm, call.label, call.needs, block)

        async def run_step(step: Callable[[Callable[[], Any]], Any], held: Held) -> Any:
            bound_step = partial(step, proxy.guarded(self._settings, self.vm, held, call.invoke))
            held.check()
            return await _run_uninterrupted(bound_step)

        await run_step(destroy.kill_before_job, block)
        try:
            async with runner.hold(call, block) as held:
                return await run_step(destroy.kill_under_job, held)
        except DistjobError as error:
            destroy.annotate(error)
            raise


class AsyncDomain(AsyncPart):
    """The asyncio version of `Domain`: a ``virDomain`` whose methods are coroutines.

    Each method acquires the job that libvirt would, and calls libvirt in a new thread. A task that
    is cancelled during the call keeps the job, and does not finish, until libvirt returns.
    Cancellation aborts a long call.
    """

    @copy_doc(blocking.Domain.job)
    def job(
        self,
        job: JobLike | AsyncJobLike | None = None,
        *,
        agent: AgentJobLike | None = None,
        mask: Iterable[JobLike] | None = None,
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.ORPHAN,
        api: str = "",
        wait: Seconds | None = None,
        limits: Limits | None = None,
    ) -> AbstractAsyncContextManager[Held]:
        call = self._located(proxy.plan_block(self.vm, job, agent, mask, api))
        return self._block(call._replace(limits=limits), on_owner_loss, wait)

    @asynccontextmanager
    async def _block(
        self, call: PlannedCall, on_owner_loss: OnOwnerLossLike, wait: Seconds | None
    ) -> AsyncIterator[Held]:
        runner = _CallRunner(self._settings, self.vm, self._domain, on_owner_loss, wait)
        async with runner.hold(call, self._held) as held:
            with self._enter_block(held):
                yield held

    @copy_doc(blocking.Domain.adopt)
    @asynccontextmanager
    async def adopt(self, kind: AsyncJobLike, *, api: str = "") -> AsyncIterator[Held]:
        jobs, runner = self._settings.jobs, _CallRunner(self._settings, self.vm, self._domain)
        await _run_in_thread(self._domain.state)
        async with (
            jobs.adopt(self.vm, kind, api=api) as lease,
            runner.adopted(Held(lease=lease, long=lease, newest=lease)) as held,
        ):
            with self._enter_block(held):
                yield held


class _CallRunner:
    """Acquires the jobs for one call or block on one VM, and runs the call.

    ``domain`` is None if the libvirt domain may not exist; it is then never queried.
    """

    def __init__(
        self,
        settings: DomainSettings,
        vm: str,
        domain: Any,
        on_owner_loss: OnOwnerLossLike = OnOwnerLoss.ORPHAN,
        wait: Seconds | None = None,
    ) -> None:
        self._settings = settings
        self._vm = vm
        self._domain = domain
        self._on_owner_loss = on_owner_loss
        self._wait = settings.wait if wait is None else wait

    @asynccontextmanager
    async def hold(self, call: PlannedCall, held: Held) -> AsyncIterator[Held]:
        """Acquire the jobs that ``call`` needs in addition to ``held``, until the context exits.

        If any job had to be acquired, the yielded value has the domain's state after the grant.
        """
        requests = plan_requests(self._vm, call.label, call.needs, held)
        if call.limits:
            check_limits(self._vm, call.label, requests)
        held.check()
        is_checked = self._domain is not None and call.is_for_the_guest
        if not requests:
            if is_checked:
                current = await self.with_state(held)
                await _run_steps(
                    tracking.refuse_leftover(self._settings.jobs, self._vm, call, current)
                )
            yield held
            return
        options = {
            "api": call.api or call.label,
            "wait": self._wait,
            "labels": await _run_steps(tracking.labels_for(call)),
            "limits": call.limits,
            "on_owner_loss": self._on_owner_loss,
        }
        may_move = (is_checked or call.is_block) and await _run_steps(
            tracking.may_move(self._settings.jobs, self._vm, self._domain, held)
        )
        async with AsyncExitStack() as stack:
            for request in requests:
                opening = request.open(self._settings.jobs, self._vm, held, options)
                held = held.plus(request, await stack.enter_async_context(opening))
                if request.kind is not None:
                    held = await stack.enter_async_context(self.monitored(held))
                    held.watch.in_block = call.is_block
            held.check()  # The enclosing block's job may have been lost during the wait.
            current = await self.with_state(held)
            if may_move and list(current.state) == LEFT_BY_MIGRATION:
                current = current._replace(moved=True)
            if is_checked:
                await _run_steps(
                    tracking.refuse_leftover(self._settings.jobs, self._vm, call, current)
                )
            current.check()
            yield current

    async def with_state(self, held: Held) -> Held:
        """Return ``held`` with the domain's current state. Raises libvirtError if it is gone."""
        if self._domain is None:
            return held
        return held._replace(state=await _run_in_thread(self._domain.state))

    def _attach_monitor(self, held: Held) -> Held:
        admit = partial(proxy.admit, self._settings, self._vm, held)
        monitor = JobMonitor(self._domain, asyncio.Event(), held, admit)
        held.long.on_abort(monitor.stop)
        held.long.on_lost(monitor.wakeup.set)
        return held._replace(watch=monitor)

    @asynccontextmanager
    async def monitored(self, held: Held) -> AsyncIterator[Held]:
        """Attach a `JobMonitor` to the async job of ``held``, so that abort requests reach libvirt.

        On exit, wait for a libvirt job that still runs in the background. If the body raised, abort
        that job first, unless the store has failed. If libvirt may still be working after that,
        detach an orphaning job.
        """
        orphans = self._on_owner_loss == OnOwnerLoss.ORPHAN
        held = self._attach_monitor(held)
        try:
            try:
                yield held
            except BaseException as error:
                if not (orphans and isinstance(error, BackendUnavailable | OutcomeUnknown)):
                    held.watch.stop()
                    await self._await_background(held)
                raise
            if await self._await_background(held):
                await _run_in_thread(held.watch.raise_if_failed)
        except BaseException as error:
            tracking.note_error(held, error)
            raise
        finally:
            if orphans:
                await _run_steps(tracking.detach_if_unfinished(held))
                await _run_steps(tracking.discard_if_finished(self._settings.jobs, held))

    @asynccontextmanager
    async def adopted(self, held: Held) -> AsyncIterator[Held]:
        """Monitor the libvirt job of an adopted async job, during the body and after it.

        An exception does not abort work that another controller began: the job is detached again.
        """
        held = self._attach_monitor(held)
        monitor = held.watch
        monitor.in_block = monitor.in_background = True
        monitor.backup_begun = proxy.runs_in_background(held.long.kind)
        try:
            held = await self.with_state(held)
            try:
                async with self._polling(self._attach_monitor(held)):
                    yield held
                await self._await_adopted(held)
            finally:
                # If this fails, the job is detached.
                with suppress(libvirt.libvirtError, DistjobError):
                    await _run_steps(tracking.check_adopted(self._settings.jobs, held))
        finally:
            await _run_steps(tracking.detach_if_unfinished(held))

    @asynccontextmanager
    async def _polling(self, held: Held) -> AsyncIterator[None]:
        """Monitor libvirt's current job in another task, until it ends or the context exits."""
        exited = False

        async def poll() -> None:
            with suppress(libvirt.libvirtError):  # the block's exit reports a lost connection
                while not (exited or await _run_in_thread(held.watch.has_ended)):
                    await self._poll_once(held)

        task = asyncio.create_task(poll())
        try:
            yield
        finally:
            exited = True
            held.watch.wakeup.set()
            await task

    async def _await_adopted(self, held: Held) -> None:
        """Wait for the libvirt job of an adopted job. A cancellation ends only the wait."""
        if not held.watch.in_background or held.long.ended:
            return
        while not await _run_in_thread(held.watch.has_ended):
            if await _run_steps(tracking.abort_needs_the_source(held)):
                return
            await self._poll_once(held)
        await _run_in_thread(held.watch.raise_if_failed)

    async def _await_background(self, held: Held) -> bool:
        """Wait for libvirt's background job. Return False if there is none to wait for."""
        if not held.watch.in_background or held.long.ended:
            return False
        is_done = partial(_run_in_thread, held.watch.has_ended)
        await _repeat_until(is_done, partial(self._poll_once, held), held.watch.stop)
        return True

    async def run(self, call: PlannedCall, held: Held) -> Any:
        """Call libvirt under the jobs in ``held``, and monitor the call if it is a long one."""
        invoke = proxy.guarded(self._settings, self._vm, held, call.invoke)
        # Only a call that needs an async job is monitored.
        if call.needs.kind is None:
            return await _run_uninterrupted(invoke)
        monitor: JobMonitor[asyncio.Event] = held.watch
        labels = held.long.labels
        await _run_steps(tracking.before_call(self._settings.jobs, self._vm, call, held))
        future = _run_in_thread(monitor.follow(self._domain, call, invoke))
        future.add_done_callback(lambda _: monitor.wakeup.set())
        try:
            return await _await_result(future, partial(self._poll_once, held), monitor.stop)
        finally:
            if future.done():
                await _run_steps(tracking.after_call(held, labels, future.exception()))
            else:
                monitor.outcome_unknown = True

    async def _poll_once(self, held: Held) -> None:
        """Wait for a wake-up or one poll interval, then forward an abort or report progress."""
        monitor: JobMonitor[asyncio.Event] = held.watch
        with suppress(TimeoutError):
            # Before Python 3.12, wait_for can lose a cancellation.
            async with asyncio.timeout(monitor.interval):
                await monitor.wakeup.wait()
            monitor.wakeup.clear()
            if not monitor.stopping:
                # Woken because the call returned or the lease was lost: there is nothing to poll.
                return
        if progress := await _run_in_thread(monitor.poll):
            await _run_steps(tracking.report_progress(self._settings.jobs, held, progress))


async def _run_steps(generator: steps.Steps[T]) -> T:
    return await steps.run_async(generator, _run_uninterrupted)


async def _run_uninterrupted(function: Callable[[], T]) -> T:
    """Run ``function`` in a thread, and defer a cancellation until it has returned."""
    future = _run_in_thread(function)
    return await _await_result(future, partial(asyncio.wait, (future,)), proxy.noop)


async def _await_result(
    future: asyncio.Future[T], step: Callable[[], Awaitable[Any]], on_cancel: Callable[[], None]
) -> T:
    """Repeat ``step`` until ``future`` is done, as `_repeat_until` does, and return its result."""

    async def is_done() -> bool:
        return future.done()

    try:
        await _repeat_until(is_done, step, on_cancel)
    except asyncio.CancelledError:
        future.exception()  # Mark the exception as retrieved, or asyncio would log it.
        raise
    return future.result()


async def _repeat_until(
    is_done: Callable[[], Awaitable[bool]],
    step: Callable[[], Awaitable[Any]],
    on_cancel: Callable[[], None],
) -> None:
    """Repeat ``step`` until ``is_done``. On cancellation, call ``on_cancel`` and continue.

    The cancellation is re-raised at the end. The loop runs in the caller's task and not in a
    shielded one, because the event loop would cancel that task too when it shuts down.
    """
    cancelled: asyncio.CancelledError | None = None
    while True:
        try:
            if await is_done():
                break
            await step()
        except asyncio.CancelledError as error:
            cancelled = error
            on_cancel()
    if cancelled is not None:
        raise cancelled


def _run_in_thread(function: Callable[[], T]) -> asyncio.Future[T]:
    """Run ``function`` in a new thread. Migrations can take hours and would exhaust a pool."""
    loop = asyncio.get_running_loop()
    future: asyncio.Future[T] = loop.create_future()

    def resolve(result: Any, error: BaseException | None) -> None:
        if future.cancelled():
            return
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)

    def run() -> None:
        result, raised = None, None
        try:
            result = function()
        except BaseException as error:  # noqa: BLE001  re-raised in the awaiting task
            raised = error
        with suppress(RuntimeError):  # The event loop has been closed in the meantime.
            loop.call_soon_threadsafe(resolve, result, raised)

    threading.Thread(target=run, name="distjob-libvirt", daemon=True).start()
    return future
