"""Monitor libvirt's work under an async job, and decide what becomes of it when the owner leaves.

If the job is detached, its work continues, and nothing waits for it. If the job is ended, its work
is aborted first. If libvirt may still be working after that, the job is detached instead.

A call that is interrupted cannot know which of these follows: the same cancellation can be a stop
of the process or a timeout that the block handles. So it leaves its work running. That work is
aborted when the block turns out to go on, at its next change of the guest or at its exit.

A migration that is not peer to peer cannot continue without its controller, and is always aborted.

A worker's job is never ended by its block, so there its `Owner` decides: a handler's own timeout or
failure aborts the work, and a stop aborts nothing, not even for the calls of a cleanup.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

import libvirt

from distjob._clients.base import is_interruption
from distjob._util.failures import describe
from distjob.errors import (
    BackendUnavailable,
    DistjobError,
    JobEvicted,
    NotOwner,
    OutcomeUnknown,
    WrongHost,
)
from distjob.libvirt._calls import proxy
from distjob.libvirt._calls.plan import Held, LongHeld, LongLease, abort_of
from distjob.libvirt._calls.proxy import DomainSettings, PlannedCall
from distjob.libvirt._long import effects, tracking
from distjob.libvirt._long.evidence import State
from distjob.libvirt._long.hosts import operation_of, postcopy_has_failed, state_of
from distjob.libvirt._long.job_monitor import JobMonitor, Progress, monitor_of, operation_for
from distjob.libvirt._long.job_state import Background
from distjob.libvirt._process.native import Direct
from distjob.libvirt._process.runtime import Condition, Worker, result_of
from distjob.protocol.state.held import OnError
from distjob.rules.optional_formats.work_labels import (
    CALL,
    CONTINUED,
    evidence_in,
    has_call,
    own_labels,
)

_CAPTURES = ("virDomainSnapshotCreate", "virDomainBackupBegin")
"""The calls that capture a guest's disks at one point in time."""


class LongJob:
    """libvirt's work for one call or block. ``domain`` is None while a call creates the domain."""

    def __init__(self, settings: DomainSettings, vm: str, domain: Direct | None) -> None:
        self.settings = settings
        self.runtime = settings.runtime
        self.vm = vm
        self.domain = domain
        self._own: LongHeld | None = None
        """The async job of this call or block. None if an enclosing block has it."""
        self._is_adopted = False
        self._orphans = True

    # -- the three ways to hold the job -----------------------------------------------------------

    @asynccontextmanager
    async def begun(self, held: LongHeld, *, orphans: bool) -> AsyncIterator[LongHeld]:
        """Monitor the async job that ``held`` has just begun.

        On exit, wait for a libvirt job that still runs in the background. If libvirt may still be
        working after that, detach the job if it ``orphans``.
        """
        self._own = held = self._with_monitor(held)
        self._orphans, failure = orphans, None
        try:
            async with self._finishing(held):
                yield held
        except BaseException as error:
            failure = describe(error)
            tracking.note_error(held, error)
            raise
        finally:
            monitor_of(held).close()
            if orphans:
                await tracking.detach_if_unfinished(held, failure)
                await tracking.discard_if_finished(self.settings.jobs, held)

    def enter(self, *, in_block: bool) -> None:
        """Note that the call or the block of the job in `begun` starts."""
        if self._own is None:
            return
        if in_block:
            survives_stop = self._detaches(self._own, KeyboardInterrupt())
            monitor_of(self._own).state.enter_block(survives_stop=survives_stop)
        else:
            # A closed client need not keep the job of a single call: its orphan locks the VM too,
            # and only an orphan gets its abort request forwarded once the lease is lost.
            self._own.long._held.blocks = None  # noqa: SLF001

    @asynccontextmanager
    async def adopted(self, lease: LongLease, wait: float) -> AsyncIterator[LongHeld]:
        """Monitor the libvirt job of an adopted async job, during the body and after it.

        An exception does not abort work that another controller began: the job is detached again.
        """
        held, self._is_adopted = self._take_over(lease, wait), True
        monitor, is_stopped, failure = monitor_of(held), False, None
        is_backup = proxy.runs_in_background(lease.kind)
        monitor.state.expect(Background.BACKUP if is_backup else Background.JOB)
        try:
            # A poll before the fence would miss work that the former owner can still begin.
            await proxy.present_fence(self.settings, self.vm, held)
            async with _continued(held), self._finishing(held), self._polling(held):
                yield held
        except BaseException as error:
            is_stopped, failure = is_interruption(error), describe(error)
            raise
        finally:
            try:
                if has_call(lease.labels) and is_stopped:
                    monitor.state.doubt()
                elif has_call(lease.labels) or monitor.state.resuming:
                    with suppress(libvirt.libvirtError, DistjobError):  # the job is detached then
                        await tracking.check_adopted(self.settings, held)
            finally:
                monitor.close()
                await tracking.detach_if_unfinished(held, failure)

    @asynccontextmanager
    async def borrowed(self, lease: LongLease, wait: float) -> AsyncIterator[LongHeld]:
        """Monitor an async job that the caller holds. Only its recorded call counts as its work.

        If that work may continue after the exit, an exception leaves the block, and makes the
        lease's own block detach the job. Work that an abort request has stopped raises JobEvicted,
        as a wait for permits does.
        """
        held = self._take_over(lease, wait)
        try:
            await proxy.present_fence(self.settings, self.vm, held)
            monitor_of(held).state.observe(is_running=await self.is_working(held))
            async with self._finishing(held):
                yield held
            await self.require_over(held)
        except BaseException as error:
            is_over = False
            try:
                if monitor_of(held).owner.abandons_work(error):
                    await self.abort(held)
                # After WrongHost, the recorded migration may have succeeded.
                is_open = is_interruption(error) or isinstance(error, WrongHost)
                is_over = not is_open and await self.is_over(held)
            finally:
                if not is_over and has_call(lease.labels):
                    lease._held.on_error = OnError.DETACH  # noqa: SLF001
            if is_over and isinstance(error, libvirt.libvirtError) and (request := abort_of(lease)):
                raise JobEvicted(
                    f"VM {self.vm!r}: {lease.job} was aborted",
                    vm=self.vm,
                    job=lease.job,
                    by=request.by,
                    reason=request.reason,
                ) from error
            raise
        finally:
            monitor_of(held).close()

    def _take_over(self, lease: LongLease, wait: float) -> LongHeld:
        self._own = held = self._with_monitor(Held(lease=lease, long=lease, newest=lease), wait)
        monitor_of(held).state.take_over(survives_stop=self._detaches(held, KeyboardInterrupt()))
        return held

    def _with_monitor(self, held: LongHeld, wait: float = 0.0) -> LongHeld:
        admit = partial(proxy.admit, self.settings, self.vm, held)
        monitor = JobMonitor(self.domain, self.runtime.create_event(), held, admit, wait)
        held.long.on_abort(monitor.stop)
        held.long.on_lost(monitor.wakeup.set)
        return held._replace(watch=monitor)

    async def is_working(self, held: LongHeld) -> bool:
        """Return whether libvirt runs the kind of job that the recorded call of ``held`` begins."""
        call, domain = own_labels(held.long.labels).get(CALL), monitor_of(held).domain
        if call is None or await self.runtime.query(state_of, domain) is not State.BUSY:
            return False
        expected = operation_for(held.long.kind, call)
        # The target of a migration reports no operation, and neither does a job that just starts.
        running = await self.runtime.query(operation_of, domain)
        return expected is None or running in (expected, None)

    async def is_over(self, held: LongHeld) -> bool:
        """Return whether the work of the recorded call is certainly over, and record it if so."""
        if held.long.ended or not has_call(held.long.labels):
            return True
        with suppress(libvirt.libvirtError, DistjobError):
            await tracking.check_adopted(self.settings, held)
            if not monitor_of(held).state.may_be_working:
                await tracking.forget_call(held)
                return True
        return False

    async def require_over(self, held: LongHeld) -> None:
        """Raise libvirtError unless `is_over`."""
        if not await self.is_over(held):
            held.check()
            raise libvirt.libvirtError(
                f"VM {self.vm!r}: libvirt may still be working on"
                f" {own_labels(held.long.labels)[CALL]}. Detach the job, and adopt it again"
            )

    # -- leaving ----------------------------------------------------------------------------------

    @staticmethod
    def _detaches(held: LongHeld, error: BaseException) -> bool:
        """Return whether the block of the job's lease detaches the job after ``error``."""
        return held.long._held.is_detached_by(interruption=is_interruption(error))  # noqa: SLF001

    def stop(self, error: BaseException | None = None) -> bool:
        """Abort or leave the work of this block's own job, because ``error`` leaves the block.

        None stands for an interruption. Return whether the work is being aborted.
        """
        if self._own is None:
            return False
        error = KeyboardInterrupt() if error is None else error
        monitor = monitor_of(self._own)
        is_outage = self._orphans and isinstance(error, BackendUnavailable | OutcomeUnknown)
        is_kept = self._detaches(self._own, error) and not monitor.owner.abandons_work(error)
        is_detached = monitor.may_leave and is_kept
        aborts = not (is_outage or is_detached or self._is_adopted)
        if aborts:
            monitor.stop()
        elif monitor.may_leave and is_interruption(error):
            monitor.leave()
        return aborts

    @asynccontextmanager
    async def _finishing(self, held: LongHeld) -> AsyncIterator[None]:
        """After the body, wait for the work that remains, or abort or leave it as `stop` says."""
        try:
            yield
        except BaseException as error:
            aborts = self.stop(error)
            if aborts or not is_interruption(error):
                await self.abort_interrupted(held)
            if aborts:
                await self.await_background(held)
            raise
        await self.finish(held)

    async def finish(self, held: LongHeld) -> None:
        """Abort the work of an interrupted call, wait for any other, and raise its error."""
        await self.abort_interrupted(held)
        if await self.await_background(held):
            await self.runtime.query(monitor_of(held).raise_if_failed)
        elif monitor_of(held).in_background and not held.long.ended:
            await self.refuse_failed_postcopy()

    async def refuse_failed_postcopy(self) -> None:
        """Raise libvirtError if the guest's post-copy migration waits for its recovery."""
        if await self.runtime.query(postcopy_has_failed, self.domain):
            raise libvirt.libvirtError(
                f"VM {self.vm!r}: the post-copy migration is interrupted, and the guest may hang."
                " Repeat the call on the source with VIR_MIGRATE_POSTCOPY_RESUME"
            )

    async def abort_interrupted(self, held: Held) -> None:
        """Abort the work that an interrupted call has left running, and wait for its end."""
        if (monitor := held.watch) is None:
            return
        if monitor.state.stopping or not monitor.owner.is_handing_on:
            await monitor.abort_interrupted()

    async def await_capture(self, held: Held) -> None:
        """Wait for a snapshot that a stop has interrupted, because a thaw would spoil it."""
        if (monitor := held.watch) is None or not monitor.owner.is_handing_on:
            return
        if own_labels(held.long.labels).get(CALL, "").startswith(_CAPTURES):
            await monitor.await_interrupted()

    async def abort(self, held: LongHeld) -> None:
        """Abort the work of the recorded call, also in another task, and wait for its end.

        The call stays recorded unless its work is certainly over.
        """
        monitor = monitor_of(held)
        with monitor.aborting(), suppress(libvirt.libvirtError):
            await monitor.await_interrupted()
            while monitor.calls and monitor.still_held():
                await self.runtime.wait(self.runtime.create_event(), monitor.interval)
            await self.await_background(held)
        if monitor.conn is not None:  # otherwise the block has ended in another task
            await self.is_over(held)

    async def await_background(self, held: LongHeld) -> bool:
        """Wait for libvirt's background job. Return whether it was there and has ended."""
        monitor = monitor_of(held)
        if not monitor.in_background or held.long.ended:
            return False
        has_ended = partial(self.runtime.query, monitor.has_ended)
        if not (monitor.may_leave or monitor.taken_over):
            poll = partial(self.poll_once, held, has_ended)
            await self.runtime.repeat_until(has_ended, poll, monitor.stop)
            return True
        since_failure: list[Progress | None] = []
        while not await has_ended():  # an interruption ends only this wait
            monitor.owner.check_stop()
            if monitor.state.leaving or await tracking.abort_needs_the_source(self.runtime, held):
                return False
            progress = await self.poll_once(held)
            # libvirt also reports a failure if only its own connection broke, and QEMU goes on.
            has_failed = await self.runtime.query(postcopy_has_failed, monitor.domain)
            if has_failed and since_failure == [progress]:
                return False
            since_failure = [progress] if has_failed else []
        return True

    # -- calls ------------------------------------------------------------------------------------

    async def run(self, call: PlannedCall, held: LongHeld, invoke: Callable[[], Any]) -> Any:
        """Make a long call in another thread. Report its progress, and forward an abort request."""
        monitor_of(held).calls += 1
        try:
            return await self._run(call, held, invoke)
        finally:
            monitor_of(held).calls -= 1

    async def _run(self, call: PlannedCall, held: LongHeld, invoke: Callable[[], Any]) -> Any:
        lease, monitor = held.long, monitor_of(held)
        before, is_repeated = own_labels(lease.labels), monitor.state.repeating
        await tracking.before_call(self.settings, self.vm, call, held)
        worker = Worker(monitor.follow(self.domain, call, invoke))
        continues_alone = not proxy.is_connection(call.target)

        def interrupt() -> None:
            if monitor.may_leave and continues_alone:
                worker.abandon()
            else:
                monitor.stop()

        async def poll() -> None:
            await self.poll_once(held, worker.is_done)
            if continues_alone and worker.running and monitor.must_leave():
                worker.abandon()

        try:
            await self.runtime.run_worker(worker, monitor.wakeup, poll, interrupt)
        finally:
            returned = worker.returned
            if returned:
                await tracking.after_call(self.runtime, held, before, worker.error)
            elif worker.running:
                finish = partial(
                    self._await_call, held, worker, before, monitor.state.outcome_unknown
                )
                monitor.state.doubt()
                if monitor.state.survives_stop:
                    monitor.note_interrupted(finish)
        if not returned:
            raise self.not_held(held, call)
        try:
            return worker.result()
        except libvirt.libvirtError as error:
            if not is_repeated or monitor.state.stopping:
                raise
            facts = call, self.domain, evidence_in(before), str(error)
            if not await self.runtime.query(effects.refusal_shows_success, *facts):
                raise effects.unknown_outcome(self.vm, lease.job, error) from error
        await tracking.forget_call(held)
        return 0

    async def _await_call(
        self, held: LongHeld, worker: Worker[Any], before: dict[str, str], was_unknown: bool
    ) -> None:
        """Wait for a call that was abandoned, for as long as the job is held."""

        async def is_done() -> bool:
            return worker.returned or not monitor_of(held).still_held()

        await self.runtime.repeat_until(is_done, partial(self.poll_once, held, is_done), proxy.noop)
        if worker.returned:
            if not was_unknown or worker.error is None:
                monitor_of(held).state.settle()
            await tracking.after_call(self.runtime, held, before, worker.error)

    def not_held(self, held: LongHeld, call: PlannedCall) -> DistjobError:
        """Return the error for a call that no longer waits for its work."""
        try:
            held.check()
            monitor_of(held).owner.check_stop()
        except DistjobError as error:
            return error
        return NotOwner(f"VM {self.vm!r}: the job is being detached; {call.label} continues")

    @asynccontextmanager
    async def _polling(self, adopted: LongHeld) -> AsyncIterator[None]:
        """Monitor libvirt's current job in the background, until a long call or the exit."""
        held, exited = self._with_monitor(adopted), False

        async def is_over() -> bool:
            is_replaced = exited or not monitor_of(adopted).state.resuming
            return bool(is_replaced or await self.runtime.query(monitor_of(held).has_ended))

        async def poll() -> None:
            with suppress(libvirt.libvirtError):  # the block's exit reports a lost connection
                while not await is_over():
                    await self.poll_once(held, is_over)

        join: Callable[[], Awaitable[object] | None] = self.runtime.spawn(poll)
        try:
            yield
        finally:
            exited = True
            monitor_of(held).close()
            monitor_of(held).wakeup.set()
            await result_of(join())

    async def poll_once(self, held: LongHeld, is_over: Condition | None = None) -> Progress | None:
        """Wait for a wake-up or one poll interval, then forward an abort or report progress."""
        await self.runtime.wait(monitor_of(held).wakeup, monitor_of(held).interval)
        monitor_of(held).wakeup.clear()
        if is_over is not None and await is_over():
            return None
        progress = await self.runtime.query(monitor_of(held).poll)
        if progress is not None:
            await tracking.report_progress(self.settings.jobs, held, progress)
        return progress


@asynccontextmanager
async def _continued(held: LongHeld) -> AsyncIterator[None]:
    """Keep a reconciliation from ending an adopted job whose block does not reach its end.

    The orphan of a single call has no label for that. A job without a recorded call needs none.
    """
    lease, own = held.long, own_labels(held.long.labels)
    if CONTINUED in own or CALL not in own or lease._held.on_error is OnError.END:  # noqa: SLF001
        yield
        return
    await tracking.record(lease, own | {CONTINUED: "yes"})
    yield
    if monitor_of(held).state.resuming and not lease.ended:  # only the earlier call can remain
        own = {key: value for key, value in own_labels(lease.labels).items() if key != CONTINUED}
        with suppress(DistjobError):  # the end of the job reports a lost lease
            await tracking.record(lease, own)
