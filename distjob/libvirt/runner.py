"""Acquire the jobs for a libvirt call or a block, make the call, and monitor libvirt's work.

The blocking and the asyncio wrappers both run these coroutines; see runtime.py.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any

import libvirt

from distjob._validation import Limits, Seconds
from distjob.errors import BackendUnavailable, BadRequest, DistjobError, OutcomeUnknown
from distjob.libvirt import blocks, proxy, tracking
from distjob.libvirt.hosts import LEFT_BY_MIGRATION, is_active
from distjob.libvirt.job_monitor import JobMonitor
from distjob.libvirt.plan import Held, check_limits, plan_requests
from distjob.libvirt.proxy import ConnectionCall, DomainSettings, PlannedCall
from distjob.libvirt.runtime import Condition, Worker, result_of
from distjob.rules.jobs import AsyncJobLike, OnOwnerLoss, OnOwnerLossLike


async def call_connection(
    settings: DomainSettings,
    planned: ConnectionCall,
    convert: Callable[[Any], Any],
    limits: Limits | None = None,
) -> Any:
    """Make the call, and apply ``convert`` to its result while the job is still held."""
    runner, call = CallRunner(settings, planned.vm, None), planned.call._replace(limits=limits)
    with blocks.calling(settings, planned.vm) as block:
        async with runner.hold(call, block) as held:
            return await settings.runtime.query(convert, await runner.run(call, held))


class CallRunner:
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
        self._runtime = settings.runtime
        self._vm = vm
        self._domain = domain
        self._on_owner_loss = on_owner_loss
        self._wait = settings.wait if wait is None else wait
        self._own_monitor: JobMonitor | None = None
        """The monitor of the async job that this runner has begun, and not adopted or inherited."""

    async def call(self, call: PlannedCall) -> Any:
        """Acquire the jobs that ``call`` needs, make the call, and return libvirt's result."""
        if call.needs == proxy.NO_JOB:
            blocks.held_now(self._settings, self._vm).check(ended_ok=True)
            return await self._runtime.query(call.invoke)
        with blocks.calling(self._settings, self._vm) as block:
            if proxy.is_destroy(call):
                return await self._destroy(call, block)
            call = await self._for_daemon(call, block)
            async with self.hold(call, block) as held:
                return await self.run(call, held)

    def block(self, call: PlannedCall) -> AbstractAsyncContextManager[Held]:
        """Hold the jobs of the block ``call``, and run the caller's calls under them."""
        return blocks.entered(self._settings, self._vm, partial(self.hold, call), self._abort)

    def _abort(self, error: BaseException | None = None) -> bool:
        """Abort the work of this runner's own async job, and return whether that was requested.

        If ``error`` is a failure of the store, an orphaning job keeps its work for the next owner.
        """
        orphans = self._on_owner_loss == OnOwnerLoss.ORPHAN
        if self._own_monitor is None or (
            orphans and isinstance(error, BackendUnavailable | OutcomeUnknown)
        ):
            return False
        self._own_monitor.stop()
        return True

    async def _for_daemon(self, call: PlannedCall, block: Held) -> PlannedCall:
        """Return ``call`` with the jobs that it needs in the version of its daemon.

        A block that covers the call on an older daemon also does so on a newer one, so that an
        upgrade of libvirt breaks no program.
        """
        if call.newer is None:
            return call
        with suppress(BadRequest):
            if not plan_requests(self._vm, call.label, call.needs, block):
                return call
        version, needs = call.newer
        is_newer = await self._runtime.query(call.conn.getLibVersion) >= version
        return call._replace(needs=needs) if is_newer else call

    async def _destroy(self, call: PlannedCall, block: Held) -> Any:
        """Kill the domain, acquire the destroy job, and kill the domain again if it restarted.

        libvirt's daemon does the same (qemuProcessBeginStopJob). The first kill makes the calls in
        progress fail and end their jobs, so the destroy job never waits for a hung guest.
        """
        # Before killing anything, raise BadRequest if the enclosing block's job is too weak.
        plan_requests(self._vm, call.label, call.needs, block)
        result = not_running = None
        try:
            result = await self.run(call, block)
        except libvirt.libvirtError as error:
            if not proxy.has_error_code(error, "VIR_ERR_OPERATION_INVALID"):
                raise
            not_running = error  # The domain may be about to start.

        def kill_again(held: Held) -> Any:
            if is_active(self._domain):
                return proxy.guarded(self._settings, self._vm, held, call.invoke)()
            if not_running is not None:
                raise not_running
            return result

        try:
            # Without a domain, the runner reads no state: a transient domain is gone by now.
            async with CallRunner(self._settings, self._vm, None).hold(call, block) as held:
                held.check()
                return await self._runtime.call(kill_again, held)
        except DistjobError as error:
            if not_running is None:
                error.add_note("the domain was already killed, but the destroy job was not granted")
            raise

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
                current = await self._with_state(held)
                await tracking.refuse_leftover(self._settings.jobs, self._vm, call, current)
            yield held
            return
        options = {
            "api": call.api or call.label,
            "wait": self._wait,
            "labels": await tracking.labels_for(self._runtime, call),
            "limits": call.limits,
            "on_owner_loss": self._on_owner_loss,
        }
        may_move = (is_checked or call.is_block) and await tracking.may_move(
            self._settings, self._vm, self._domain, held
        )
        async with AsyncExitStack() as stack:
            for request in requests:
                opening = request.open(self._settings.jobs, self._vm, held, options)
                held = held.plus(request, await self._runtime.enter(stack, opening))
                if request.kind is not None:
                    held = await stack.enter_async_context(self._monitored(held))
            held.check()  # The enclosing block's job may have been lost during the wait.
            if call.is_block or call.is_for_the_guest:  # other calls are their own first read
                await self._present_fence(held)
            current = await self._with_state(held)
            if may_move and list(current.state) == LEFT_BY_MIGRATION:
                current = current._replace(moved=True)
            if is_checked:
                await tracking.refuse_leftover(self._settings.jobs, self._vm, call, current)
            current.check()
            if requests[0].kind is not None:  # set last, so that a failed entry leaves no orphan
                held.watch.in_block = call.is_block
            yield current

    async def _present_fence(self, held: Held) -> None:
        """Make the guard refuse all former holders, so that they cannot change what is read."""
        if self._settings.guard is not None:
            await self._runtime.call(proxy.admit, self._settings, self._vm, held)

    async def _with_state(self, held: Held) -> Held:
        """Return ``held`` with the domain's current state. Raises libvirtError if it is gone."""
        if self._domain is None:
            return held
        return held._replace(state=await self._runtime.query(self._domain.state))

    def _attach_monitor(self, held: Held) -> Held:
        admit = partial(proxy.admit, self._settings, self._vm, held)
        monitor = JobMonitor(self._domain, self._runtime.create_event(), held, admit)
        held.long.on_abort(monitor.stop)
        held.long.on_lost(monitor.wakeup.set)
        return held._replace(watch=monitor)

    @asynccontextmanager
    async def _monitored(self, held: Held) -> AsyncIterator[Held]:
        """Attach a `JobMonitor` to the async job of ``held``, so that abort requests reach libvirt.

        On exit, wait for a libvirt job that still runs in the background. If the body raised, abort
        that job first, unless the store has failed. If libvirt may still be working after that,
        detach an orphaning job.
        """
        held = self._attach_monitor(held)
        self._own_monitor = held.watch
        try:
            try:
                yield held
            except BaseException as error:
                if self._abort(error):
                    await self._await_background(held)
                raise
            if await self._await_background(held):
                await self._runtime.query(held.watch.raise_if_failed)
        except BaseException as error:
            tracking.note_error(held, error)
            raise
        finally:
            if self._on_owner_loss == OnOwnerLoss.ORPHAN:
                await tracking.detach_if_unfinished(held)
                await tracking.discard_if_finished(self._settings.jobs, held)

    def adopt(self, kind: AsyncJobLike, api: str) -> AbstractAsyncContextManager[Held]:
        """Adopt the VM's async job, and run the caller's calls under it until the context exits."""
        return blocks.entered(
            self._settings, self._vm, lambda _: self._adopt(kind, api), self._abort
        )

    @asynccontextmanager
    async def _adopt(self, kind: AsyncJobLike, api: str) -> AsyncIterator[Held]:
        await self._runtime.query(self._domain.state)
        async with AsyncExitStack() as stack:
            adoption = self._settings.jobs.adopt(self._vm, kind, api=api)
            lease = await self._runtime.enter(stack, adoption)
            async with self._adopted(Held(lease=lease, long=lease, newest=lease)) as held:
                yield held

    @asynccontextmanager
    async def _adopted(self, held: Held) -> AsyncIterator[Held]:
        """Monitor the libvirt job of an adopted async job, during the body and after it.

        An exception does not abort work that another controller began: the job is detached again.
        """
        held = self._attach_monitor(held)
        monitor = held.watch
        monitor.in_block = monitor.in_background = True
        monitor.backup_begun = proxy.runs_in_background(held.long.kind)
        try:
            await self._present_fence(held)
            held = await self._with_state(held)
            try:
                async with self._polling(self._attach_monitor(held)):
                    yield held
                await self._await_adopted(held)
            finally:
                # If this fails, the job is detached.
                with suppress(libvirt.libvirtError, DistjobError):
                    await tracking.check_adopted(self._settings, held)
        finally:
            await tracking.detach_if_unfinished(held)

    @asynccontextmanager
    async def _polling(self, held: Held) -> AsyncIterator[None]:
        """Monitor libvirt's current job in the background, until it ends or the context exits."""
        exited = False

        async def is_over() -> bool:
            return exited or await self._runtime.query(held.watch.has_ended)

        async def poll() -> None:
            with suppress(libvirt.libvirtError):  # the block's exit reports a lost connection
                while not await is_over():
                    await self._poll_once(held, is_over)

        join = self._runtime.spawn(poll)
        try:
            yield
        finally:
            exited = True
            held.watch.wakeup.set()
            await result_of(join())

    async def _await_adopted(self, held: Held) -> None:
        """Wait for the libvirt job of an adopted job. An interruption ends only the wait."""
        if not held.watch.in_background or held.long.ended:
            return
        while not await self._runtime.query(held.watch.has_ended):
            if await tracking.abort_needs_the_source(self._runtime, held):
                return
            await self._poll_once(held)
        await self._runtime.query(held.watch.raise_if_failed)

    async def _await_background(self, held: Held) -> bool:
        """Wait for libvirt's background job. Return False if there is none to wait for."""
        if not held.watch.in_background or held.long.ended:
            return False
        has_ended = partial(self._runtime.query, held.watch.has_ended)
        poll = partial(self._poll_once, held, has_ended)
        await self._runtime.repeat_until(has_ended, poll, held.watch.stop)
        return True

    async def run(self, call: PlannedCall, held: Held) -> Any:
        """Call libvirt under the jobs in ``held``, and monitor the call if it is a long one."""
        invoke = proxy.guarded(self._settings, self._vm, held, call.invoke)
        if call.needs.kind is None:
            return await self._runtime.call(invoke)
        monitor, labels = held.watch, held.long.labels
        await tracking.before_call(self._settings, self._vm, call, held)
        worker = Worker(monitor.follow(self._domain, call, invoke))
        poll = partial(self._poll_once, held, worker.is_done)
        try:
            await self._runtime.run_worker(worker, monitor.wakeup, poll, monitor.stop)
        finally:
            if worker.returned:
                await tracking.after_call(self._runtime, held, labels, worker.error)
            elif not await worker.is_done():
                monitor.outcome_unknown = True
        return worker.result()

    async def _poll_once(self, held: Held, is_over: Condition | None = None) -> None:
        """Wait for a wake-up or one poll interval, then forward an abort or report progress."""
        await self._runtime.wait(held.watch.wakeup, held.watch.interval)
        held.watch.wakeup.clear()
        if is_over is not None and await is_over():
            return
        if progress := await self._runtime.query(held.watch.poll):
            await tracking.report_progress(self._settings.jobs, held, progress)
