"""Let a worker end a long call's work before the call's block ends, as the end of a step needs."""

from __future__ import annotations

import libvirt

from distjob.errors import BadRequest
from distjob.libvirt._calls.plan import LongHeld
from distjob.libvirt._calls.proxy import DomainSettings, PlannedCall
from distjob.libvirt._long import effects
from distjob.libvirt._long.job_monitor import monitor_of
from distjob.libvirt._long.long_jobs import LongJob


class LeftCall:
    """Implements `LongCall`. It keeps no libvirt object, which would keep a connection open."""

    def __init__(
        self, settings: DomainSettings, call: PlannedCall, held: LongHeld, *, can_abort: bool
    ) -> None:
        self._settings, self._held, self._monitor = settings, held, monitor_of(held)
        self._is_pull_backup = effects.is_pull_backup(call)
        self.can_abort = can_abort

    def _job(self) -> LongJob | None:
        """Return the job of the call's block, or None if that block has ended."""
        if self._monitor.conn is None:
            return None
        return LongJob(self._settings, self._held.long.vm, self._monitor.domain)

    async def finish(self) -> None:
        if (job := self._job()) is None:
            return
        if self._is_pull_backup and await job.is_working(self._held):
            await job.abort(self._held)
            raise BadRequest(
                f"VM {job.vm!r}: a step has left a pull-mode backup running, which a retry could"
                " not continue; begin it, copy the data and call abortJob in one step"
            )
        try:
            await job.finish(self._held)
        except libvirt.libvirtError:
            await job.is_over(self._held)
            raise
        await job.require_over(self._held)

    async def abort(self) -> None:
        if job := self._job():
            await job.abort(self._held)

    async def abort_if_interrupted(self) -> None:
        if self._monitor.has_interrupted_call:
            await self.abort()
