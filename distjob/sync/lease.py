"""The leases of the blocking API. A lease represents a job for as long as you hold it.

The attributes and checks that need no request to the store are inherited from
`distjob._clients.base`.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Mapping
from types import TracebackType
from typing import Any, Self, cast

from distjob._clients.base import (
    BaseAsyncJobLease,
    BaseLease,
    BaseLeases,
    BaseResourceLease,
    BaseStepLease,
    OpenBlocks,
)
from distjob._util import clock
from distjob._util.durations import Seconds, check_wait
from distjob._util.labels import check_label
from distjob.drivers import arguments
from distjob.drivers.blocking import Cancellation, Runner, run_plan
from distjob.drivers.callers import ThreadCaller
from distjob.errors import DistjobError, JobCancelled
from distjob.limits import protocol as limits_ops
from distjob.limits.arguments import Limits
from distjob.protocol import async_job as async_job_ops
from distjob.protocol import lease as lease_ops
from distjob.protocol.begin_many import end_many
from distjob.protocol.effects import Op
from distjob.protocol.requests import JobRequest
from distjob.protocol.retry import GRACE
from distjob.rules.jobs import JobLike
from distjob.rules.ticket import AbortRequest


class Lease(BaseLease):
    """A job that you hold until you call `end` or leave its outermost ``with`` block.

    `Client.begin` and related methods return leases; do not create one yourself. A lease is
    thread-safe. Keep a reference to it, because a garbage-collected lease ends its job.

    While the lease is valid, its calls retry an unreachable store, for at most 12 TTLs.

    A process that is paused for longer than the TTL loses its job and may not notice in time. To be
    safe against that, pass `fence` to a guard with each change to the VM; see `distjob.fencing`.
    """

    __slots__ = ()
    _runner: Runner
    _current_caller = staticmethod(ThreadCaller.current)

    def __init__(self, runner: Runner, keeps: object) -> None:
        self._runner = runner
        self._parent = keeps
        self._blocks = OpenBlocks()

    def _begin(
        self,
        vm: str,
        request: JobRequest,
        wait: Seconds | None,
        hold: Seconds | None,
        cancel: threading.Event | None,
    ) -> Self:
        """Request the job described by ``request``, wait for the grant, and return this lease."""
        op = arguments.begin(
            self._runner.state, vm, request.with_on_granted(self._attach), wait, hold
        )
        return self._acquire(
            op, None if cancel is None else Cancellation.for_job(cancel, vm, request)
        )

    def _acquire(self, op: Op[Any], cancellation: Cancellation | None = None) -> Self:
        """Run ``op``, which acquires the job. If anything raises after the grant, end the job."""
        try:
            self._runner.run(op, cancellation)
        except BaseException:
            if self._drop():
                del self._held  # so that the finalizer does not warn
            raise
        return self

    def check(self, *, ask: bool = False) -> None:
        """Raise an error unless the job is held now.

        Args:
            ask: If false, check only local state, without a round trip. If true, also ask the
                store, in two round trips. This detects a very recent eviction, or a store that has
                lost its data. On asyncio, await the call if ``ask`` is true.

        Raises:
            LeaseLost: The job was lost. Another controller may already hold it.
            NotOwner: The job was ended.
            ClientClosed: Called in a forked child or in another event loop.
            BackendUnavailable: ``ask`` is true and the store has not answered for 12 TTLs, so it
                is unknown whether the job is held.
        """
        super().check()
        if ask:
            self._runner.run(lease_ops.check_in_store(self._runner.state, self._held))

    def end(self) -> None:
        """End the job. The next waiter is granted its job in the same round trip.

        You no longer hold the job afterwards, even if this raises. After OutcomeUnknown or Ctrl-C,
        the client ends the job in the background, at the latest when its session ends. The libvirt
        equivalent is ``virDomainObjEndJob``.

        Raises:
            NotOwner: The job was already ended. Nothing has changed.
            LeaseLost: The job was lost before this call.
            ClientClosed: Closing the client has already ended the job.
            OutcomeUnknown: The store did not confirm the end while the lease was valid, or is full.
        """
        try:
            self._runner.run(lease_ops.end(self._runner.state, self._held))
        except BaseException:
            self._finish_in_background(detach=False)
            raise

    def __enter__(self) -> Self:
        """Call `check`, so that the block runs only if the job is held."""
        self._enter_block(self._current_caller())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """End the job, or detach it as `AsyncJobLease` describes. Never replace an exception.

        If another block of this lease is still open, only raise LeaseLost if the job is lost.
        """
        if not self._leave_block(self._current_caller(), error):
            return
        detaches = self._held.must_detach
        try:
            (cast("AsyncJobLease", self).detach if detaches else self.end)()
        except DistjobError as end_error:
            if error is None:
                raise
            action = "detaching" if detaches else "ending"
            error.add_note(f"{action} the job also failed: {end_error}")


class ResourceLease(Lease, BaseResourceLease):
    """A permit in a resource, or the whole resource. `Client.acquire` returns it.

    It is checked, lost and ended like the lease of a job. Its ``job`` is ``shared`` or
    ``exclusive``, and its ``token`` is larger than that of every earlier holder of the resource.
    """

    __slots__ = ()


class AsyncJobLease(Lease, BaseAsyncJobLease):
    """The lease of an async job, such as a migration or a backup.

    `Client.begin_async` and `Client.adopt` return it. Do the work in `nested` jobs. Between
    them, other callers can begin the sync jobs that the mask allows.

    Leaving the block ends the job. But an exception detaches the job, so that the VM stays locked,
    once the work has begun: a nested job has ended without an error or with a timeout, a phase was
    set, or the job was adopted. SystemExit, KeyboardInterrupt, a cancellation, LeaseLost and errors
    of the store detach it at any time. The options ``on_owner_loss`` and ``on_error`` override this
    rule. `JobStatus.interruption` then has the exception's type and text.
    """

    __slots__ = ()

    def nested(
        self,
        *,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> Lease:
        """Begin a nested job, which does a part of the work of this async job.

        It takes the sync slot regardless of the mask. It keeps the slot until you end it, even
        if the async job ends first. The libvirt equivalent is ``virDomainObjBeginNestedJob``.

        Args:
            api: A description of the nested job, for display.
            wait: The timeout, as for `Client.begin`.
            hold: The time limit of the nested job, as for `Client.begin`.
            cancel: An event that cancels the wait, as for `Client.begin`.

        Returns:
            The lease of the nested job.

        Raises:
            NotOwner: The async job was ended.
            LeaseLost: The async job was lost.
            DistjobError: Any error of `Client.begin`. The nested job is not held.
        """
        self._require_held()
        request = arguments.nested_request(self._held, api)
        self._held.used = True
        try:
            lease = Lease(self._runner, self)._begin(self.vm, request, wait, hold, cancel)
        except JobCancelled as error:
            self._blocks.cancelled_wait = weakref.ref(error)
            raise
        lease._held.count_as_change_of(self._held)
        return lease

    def add_limits(
        self, limits: Limits, wait: Seconds | None = None, *, cancel: threading.Event | None = None
    ) -> None:
        """Take permits for this job, waiting until all are granted.

        The permits then belong to the job as if they had been given to `Client.begin_async`. Those
        that the job has already are skipped, whatever their limits, so an adopter can repeat the
        call. If this raises, the job has no new permit, and is still held unless it was lost.

        Args:
            limits: The resources, as for `Client.begin`.
            wait: The timeout, as for `Client.begin`.
            cancel: An event that cancels the wait, as for `Client.begin`.

        Raises:
            JobTimeout: A permit was not granted in time.
            JobEvicted: The job was asked to abort, or an operator removed the request.
            LeaseLost: The job was lost.
            NotOwner: The job was ended.
            BadRequest: An argument is invalid, another call is adding limits to this job, or the
                job shares permits with other jobs of one `Client.begin_many`.
            DistjobError: Any other error of `Client.begin`.
        """
        started, runner, held = clock.monotonic(), self._runner, self._held
        timeout = runner.state.wait if wait is None else check_wait(wait)
        cancellation = None if cancel is None else self._limits_cancellation(cancel)
        runner.check_process()  # the client itself would connect in a forked child
        client = cast("Any", self._parent)
        permits = client._route_permits(limits, held.ticket.api, started + timeout, cancellation)
        run_plan(limits_ops.add_limits(runner, held, permits, started, timeout), cancellation)

    def _limits_cancellation(self, cancel: threading.Event) -> Cancellation:
        key = self._held.key
        text = f"{key}: adding limits was cancelled by its caller; the job is still held"
        return Cancellation(cancel, text, job=self.job, **key.fields)

    def allow(self, *jobs: JobLike) -> None:
        """Replace the mask, which lists the sync jobs that others can begin during this job.

        Waiting requests that the new mask allows can start immediately. If this raises, the mask is
        unchanged, except after OutcomeUnknown or LeaseLost. The libvirt equivalent is
        ``qemuDomainObjSetAsyncJobMask``.

        Args:
            *jobs: The sync jobs to allow. `Job.DESTROY` is always allowed. The default mask is
                ``query, destroy, abort``.

        Raises:
            BadRequest: An argument is not a sync job.
            LeaseLost: The job was lost, for example because the store stays unreachable.
            NotOwner: The job was ended.
            ClientClosed: The client is closed.
            BackendUnavailable: The store is full, or has refused the change for 12 TTLs.
            OutcomeUnknown: The store has not confirmed the change for 12 TTLs. It may be in effect.
        """
        mask, state = arguments.parse_mask(self.vm, jobs), self._runner.state
        self._runner.run(async_job_ops.update_job(state, self._held, mask=mask))

    def set_phase(self, phase: str) -> None:
        """Record the job's current phase, for `Client.status` and for a later owner.

        The libvirt equivalent is ``qemuDomainObjSetJobPhase``.

        Args:
            phase: At most 255 printable characters. distjob does not interpret them.

        Raises:
            BadRequest: ``phase`` is invalid.
            DistjobError: Any other error of `allow`, with the same meaning.
        """
        phase, state = check_label("phase", phase), self._runner.state
        self._runner.run(async_job_ops.update_job(state, self._held, phase=phase))

    def _set_call_as_phase(self, call: str) -> None:
        """Make the name of a libvirt call the phase, unless an owner has set a phase."""
        op = async_job_ops.update_job(self._runner.state, self._held, call=call)
        self._runner.run(op)

    def set_labels(self, labels: Mapping[str, str]) -> None:
        """Replace the job's labels, for `Client.status` and for a later owner.

        Args:
            labels: All of the new labels, with the limits of `Client.begin`.

        Raises:
            BadRequest: ``labels`` is invalid.
            DistjobError: Any other error of `allow`, with the same meaning.
        """
        more, state = arguments.parse_labels(self.vm, labels), self._runner.state
        self._runner.run(async_job_ops.update_job(state, self._held, more=more))

    def set_progress(self, done: float, total: float | None = None, unit: str = "") -> None:
        """Record the job's progress, for `Client.status`.

        You can call this as often as you like. At most once a second, it writes to the store and
        waits for the reply. Otherwise it returns immediately, and the client writes the latest
        value in the background. It does the same if the store fails, so an outage raises no error
        while the job is held. The libvirt counterpart is ``virDomainGetJobStats``.

        Args:
            done: The amount of work completed, a finite number of 0 or more.
            total: The total amount of work, or None if it is unknown.
            unit: The unit of both numbers, such as "bytes", for display.

        Raises:
            BadRequest: An argument is invalid.
            LeaseLost: The job was lost.
            NotOwner: The job was ended.
            ClientClosed: The client is closed.
        """
        progress, state = arguments.parse_progress(self.vm, done, total, unit), self._runner.state
        self._runner.run(async_job_ops.set_progress(state, self._held, progress, timeout=GRACE))

    def wait_abort(self, timeout: Seconds | None = None) -> AbortRequest | None:
        """Wait until the job is asked to stop with `Client.abort`. Does not poll the store.

        Args:
            timeout: The longest time to wait, in seconds or as a timedelta. None means no limit.

        Returns:
            The abort request, or None after the timeout.

        Raises:
            LeaseLost: The job was lost. This is raised as soon as the client notices.
            NotOwner: Another thread or task ended the job.
            ClientClosed: The client is closed.
        """
        seconds = None if timeout is None else check_wait(timeout)
        return self._runner.run(async_job_ops.wait_abort(self._runner.state, self._held, seconds))

    def detach(self) -> None:
        """Give up ownership without ending the job, so that it can be taken with `Client.adopt`.

        The job keeps its slot, mask, phase and progress, but you no longer hold it. Waiting nested
        jobs fail. A running one keeps the sync slot until it ends. The libvirt equivalent
        is ``qemuDomainObjReleaseAsyncJob``.

        Raises:
            DistjobError: Any error of `end`. After OutcomeUnknown, the client detaches the job in
                the background.
        """
        try:
            self._runner.run(async_job_ops.detach_job(self._runner.state, self._held))
        except BaseException:
            self._finish_in_background(detach=True)
            raise


class _StepLease(AsyncJobLease, BaseStepLease):
    """The lease that ``begin_step`` returns."""

    __slots__ = ()

    def end(self) -> None:
        """End the step. The VM stays reserved."""
        self.detach()


class Leases(BaseLeases[Lease]):
    """The jobs from `Client.begin_many`, as a read-only mapping from VM name to `Lease`.

    Leaving the ``with`` block ends all of the jobs. The object is thread-safe.
    """

    __slots__ = ()

    def end(self) -> None:
        """End all of the jobs that have not been ended yet.

        An error for one job does not prevent the others from being ended.

        Raises:
            NotOwner: All of the jobs were already ended.
            DistjobError: Any error of `Lease.end`. If there are several, LeaseLost takes priority
                and the others are attached as notes.
        """
        self._release(may_detach=False)

    def _release(self, *, may_detach: bool) -> None:
        held = [(lease._runner, lease._held) for _, lease in sorted(self._leases.items())]
        try:
            run_plan(end_many(held, may_detach=may_detach))
        except BaseException:
            self._drop()
            raise

    def __enter__(self) -> Self:
        """Call `check`, so that the block runs only if all of the jobs are held."""
        self._enter_block(ThreadCaller.current())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """End or detach each remaining job, as its own block would. Never replace an exception."""
        self._leave_block(ThreadCaller.current(), error)._finish(error)
        if error is None and not self.ended:  # an outer block has the remaining jobs
            self.check()

    def _finish(self, error: BaseException | None) -> None:
        if self.ended:
            return
        has_failed = any(lease._blocks.failed for lease in self._not_ended())
        try:
            self._release(may_detach=has_failed)
        except DistjobError as end_error:
            if error is None:
                raise
            error.add_note(f"ending the jobs also failed: {end_error}")
