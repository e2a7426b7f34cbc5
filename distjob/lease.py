"""What begin returns: the job while it is held.

What is known of it without asking anybody is in facts.py, and the same for leases on asyncio.
"""

from __future__ import annotations

import threading
from types import TracebackType
from typing import Any, Self

from distjob._base import LeaseFacts, LongFacts
from distjob.drivers import arguments
from distjob.drivers.blocking import Runner
from distjob.drivers.cancelling import Cancel, cancel_of
from distjob.errors import DistjobError
from distjob.protocol import async_job as owning
from distjob.protocol import lease as holding
from distjob.protocol.effects import Op
from distjob.protocol.update import GRACE
from distjob.rules.jobs import JobLike
from distjob.rules.ticket import AbortRequest
from distjob.validation import Seconds, check_wait


class Lease(LeaseFacts):
    """A job that you hold until `end`, or until the end of the ``with`` block.

    Thread-safe. A program that was frozen for longer than the TTL has lost the job, and can't know
    it in time. So pass `fence` to a guard with each change that you make to the VM: see
    `distjob.fencing`.
    """

    __slots__ = ()
    _runner: Runner

    def __init__(self, runner: Runner, keeps: object) -> None:
        self._runner = runner
        self._keeps = keeps

    def _begun(self, op: Op[Any], cancel: Cancel | None = None) -> Self:
        """Run ``op``, which takes the job; whatever is raised, even then, nobody holds it."""
        try:
            self._runner.run(op, cancel)
        except BaseException:
            if self._drop():
                del self._held
            raise
        return self

    def check(self, *, ask: bool = False) -> None:
        """Return if you hold the job at this moment, else raise. This takes no round trip.

        With ``ask=True`` it asks the store as well, in two round trips. So it also notices if the
        job was taken away a moment ago, by force or because the store lost its data. On asyncio,
        await it then.

        Raises LeaseLost (somebody else may hold the job by now), NotOwner (it was ended),
        ClientClosed (in a forked child or another event loop, where nobody renews it); with ``ask``
        also BackendUnavailable: then nobody knows.
        """
        super().check()
        if ask:
            self._runner.run(holding.check_in_store(self._runner.state, self._held))

    def end(self) -> None:
        """End the job. The next request gets the VM in the same round trip.

        You do not hold the job afterwards, even if this raises: NotOwner (it was ended before,
        nothing has changed), LeaseLost (it was lost before), ClientClosed (closing the client has
        ended it), OutcomeUnknown (the store did not answer for half a TTL). After that error, or
        Ctrl-C, the client ends the job in the background, at the latest with its session. Source:
        ``virDomainObjEndJob``.
        """
        try:
            self._runner.run(holding.end(self._runner.state, self._held))
        except BaseException:
            self._broken_off(detaches=False)
            raise

    def __enter__(self) -> Self:
        """Enter the block if the job is held. Otherwise raise as `check` does, before the body."""
        self.check()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """End the job, unless the block did. What the block raised is never replaced."""
        if self.ended:
            return
        if error is None:
            self.end()
            return
        try:
            self.end()
        except DistjobError as also:
            error.add_note(f"and then ending the job failed: {also}")


class AsyncJobLease(Lease, LongFacts):
    """A long job that you hold. It runs in nested steps, and others may do what its mask allows."""

    __slots__ = ()

    def nested(
        self,
        *,
        api: str = "",
        wait: Seconds | None = None,
        hold: Seconds | None = None,
        cancel: threading.Event | None = None,
    ) -> Lease:
        """Begin a step of this job. It takes the sync slot, whatever the mask says.

        ``api``: what the step does, for people. ``wait``, ``hold``, ``cancel``: as for
        `Client.begin`; a step ends with its job at the latest. Raises what `Client.begin` raises,
        NotOwner if this job was ended, LeaseLost if it was lost. Source:
        ``virDomainObjBeginNestedJob``.
        """
        self._claim()
        lease = Lease(self._runner, self)
        wish = arguments.step(self._held, api).with_on_granted(lease._take)
        op = arguments.begin(self._runner.state, self.vm, wish, wait, hold)
        return lease._begun(op, cancel_of(cancel, self.vm, wish))

    def allow(self, *jobs: JobLike) -> None:
        """Allow others these sync jobs, and `Job.DESTROY`, from now on. Those that wait start at
        once.

        This replaces the mask, which is ``query, destroy, abort`` at first. If this raises, the
        mask is as before: LeaseLost, NotOwner (the job was ended), ClientClosed, BadRequest (not a
        sync job), BackendUnavailable. Only after OutcomeUnknown it may have changed. Source:
        ``virDomainObjSetAsyncJobMask``.
        """
        mask, state = arguments.mask(self.vm, jobs), self._runner.state
        self._runner.run(owning.update_job(state, self._held, mask=mask, timeout=GRACE))

    def set_phase(self, phase: str) -> None:
        """Say which phase the job has reached. Others see it, and the next owner.

        ``phase``: at most 255 printable characters, which mean nothing to distjob. Raises as
        `allow`. Source: ``qemuDomainObjSetJobPhase``.
        """
        name, state = arguments.phase(phase), self._runner.state
        self._runner.run(owning.update_job(state, self._held, phase=name, timeout=GRACE))

    def set_progress(self, done: float, total: float | None = None, unit: str = "") -> None:
        """Say how far the job has come, for `Client.status`. Call it as often as you like.

        ``total``: None if it is not known. At most once a second this writes the value, and waits
        for the store. Otherwise it returns at once, and the client writes the latest value in the
        background. Raises as `allow`. Source: ``virDomainGetJobStats``.
        """
        progress, state = arguments.progress(self.vm, done, total, unit), self._runner.state
        self._runner.run(owning.set_progress(state, self._held, progress, timeout=GRACE))

    def wait_abort(self, timeout: Seconds | None = None) -> AbortRequest | None:
        """Wait until somebody asks the job to stop. After ``timeout`` seconds, return None.

        This takes no round trip. Raises LeaseLost as soon as the job is lost, NotOwner (another
        thread or task has ended it), ClientClosed.
        """
        seconds = None if timeout is None else check_wait(timeout)
        return self._runner.run(owning.wait_abort(self._runner.state, self._held, seconds))

    def detach(self) -> None:
        """Give the job up without ending it, so that another controller can `Client.adopt` it.

        It keeps its slot, mask, phase and progress. You do not hold it afterwards. Steps that still
        wait are refused. A step that is under way keeps the sync slot until it ends. Raises as
        `end`. Source: ``qemuDomainObjReleaseAsyncJob``.
        """
        try:
            self._runner.run(owning.detach_job(self._runner.state, self._held))
        except BaseException:
            self._broken_off(detaches=True)
            raise
