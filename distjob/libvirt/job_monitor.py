"""Monitor a long libvirt call, such as a migration: read its progress and forward abort requests.

The owner of an async job forwards an abort request to libvirt with ``abortJob``. The request can
arrive before libvirt has started its job, or between two steps of it, so ``abortJob`` is repeated
until the call returns. After the lease is lost, libvirt is not called at all, not even to abort:
libvirt's job may now belong to another controller that adopted it or started a new one.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import libvirt

from distjob.backend.interrupts import ThreadEvent, start_thread
from distjob.errors import DistjobError
from distjob.libvirt.evidence import State
from distjob.libvirt.hosts import state_of
from distjob.libvirt.plan import Held
from distjob.libvirt.proxy import PlannedCall, has_error_code, runs_in_background
from distjob.rules.jobs import AsyncJob

log = logging.getLogger("distjob")

POLL_INTERVAL = 1.0
"""Seconds between polls. A lease does not write its progress more often than this anyway."""
ABORT_INTERVAL = 0.1
"""Seconds between ``abortJob`` calls while an abort is pending."""
WAKE_DELAYS = (1.0, 2.0, 4.0, 8.0, 16.0)
"""Seconds between the extra calls that `_waking` makes while a poll has not returned."""
_OPERATIONS: dict[AsyncJob, tuple[int, str | tuple[str, ...]]] = {
    AsyncJob.MIGRATION_OUT: (libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT, "virDomainMigrate"),
    AsyncJob.MIGRATION_IN: (libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT, "virDomainMigrate"),
    AsyncJob.SAVE: (libvirt.VIR_DOMAIN_JOB_OPERATION_SAVE, ("virDomainSave", "virDomainManaged")),
    AsyncJob.DUMP: (libvirt.VIR_DOMAIN_JOB_OPERATION_DUMP, "virDomainCoreDump"),
    AsyncJob.SNAPSHOT: (libvirt.VIR_DOMAIN_JOB_OPERATION_SNAPSHOT, "virDomainSnapshotCreate"),
    AsyncJob.BACKUP: (libvirt.VIR_DOMAIN_JOB_OPERATION_BACKUP, "virDomainBackup"),
}
"""For each job type that libvirt can abort: its operation on the source, and its calls' prefix."""


def operation_for(kind: AsyncJob, call: str) -> int | None:
    """Return the operation that ``call``, or else a job of type ``kind``, begins on its source.

    The result is None for work that libvirt cannot abort.
    """
    for operation, prefix in _OPERATIONS.values():
        if call.startswith(prefix):
            return operation
    return _OPERATIONS[kind][0] if kind in _OPERATIONS else None


class Progress(NamedTuple):
    """The arguments for `AsyncJobLease.set_progress`."""

    done: float
    total: float | None
    unit: str = "bytes"


@contextmanager
def _waking(conn: Any) -> Iterator[None]:
    """Make extra calls on ``conn`` while the body is slow.

    While one thread waits in a long call, the client of libvirt 9.0 can miss that another thread
    has queued a call on the same connection. That call is then sent only with the next one, so an
    abort would wait for the end of the migration.
    """
    done = ThreadEvent()

    def call() -> None:
        with suppress(libvirt.libvirtError):
            conn.getLibVersion()

    def wake() -> None:
        for delay in WAKE_DELAYS:
            if done.wait(delay):
                return
            # This call can be missed too, so it gets its own thread.
            threading.Thread(target=call, name="distjob-libvirt", daemon=True).start()

    start_thread(threading.Thread(target=wake, name="distjob-libvirt", daemon=True))
    try:
        yield
    finally:
        done.set()


class JobMonitor:
    """Tracks the libvirt job that runs under one async job.

    The thread or task that waits for the libvirt call runs `poll` every `interval` seconds and
    whenever ``wakeup`` is set. The client calls `stop` when it receives an abort request.
    """

    def __init__(self, domain: Any, wakeup: Any, held: Held, admit: Callable[[], None]) -> None:
        """Create a monitor. ``admit`` must raise unless ``held`` may still change the domain."""
        self._held = held
        self._admit = admit
        self._refusal_logged = False
        self.domain = domain
        """The ``virDomain`` of the latest long call; None while that call creates the domain."""
        self.conn = None if domain is None else domain.connect()
        self.wakeup = wakeup
        """A `ThreadEvent` or an `asyncio.Event`."""
        self._supports_stats = self._supports_abort = True
        # Whether `stop` was called, so that each poll tries to abort libvirt's job.
        self.stopping = False
        self.in_background = False
        """Whether libvirt's job keeps running after its call has returned, as a backup does."""
        self.backup_begun = False
        """Whether the latest long call began a backup, whose result is checked at the end."""
        self.outcome_unknown = False
        """Whether libvirt may still be working although the latest long call has failed."""
        self.in_block = False
        """Whether the async job belongs to a block, and not to a single call."""
        self.survives_stop = False
        """Whether an interruption of the owner detaches the job, so that its work continues."""
        self.taken_over = False
        """Whether the job was adopted or passed to the block, so that its calls may be resumed."""
        self.has_called = False
        """Whether a long call was made or resumed since the job was taken over."""
        self.wait = 0.0
        """Seconds for which such a call waits for a libvirt job that is not its own."""
        self.leaving = False
        """Whether the job is about to be detached, so that no call waits for its work any more."""
        self.abort_interrupted: Callable[[], Awaitable[None]] | None = None
        """Aborts the work of a call that was interrupted and has left it running, if any."""
        self.last_call = ""
        """The name of the latest call that was published as the job's phase."""
        self.target_named = False
        """Whether the placement record was read for the target of the latest long call."""

    @property
    def interval(self) -> float:
        """Seconds until the next `poll` is due."""
        return ABORT_INTERVAL if self.stopping else POLL_INTERVAL

    def stop(self, *_: object) -> None:
        """Make the following polls abort libvirt's job. Usable as an `on_abort` callback."""
        self.stopping = True
        self.wakeup.set()

    def leave(self) -> None:
        """End the waits for libvirt's job, and let that job continue."""
        self.leaving = True
        self.wakeup.set()

    @property
    def may_leave(self) -> bool:
        """Whether an interruption leaves libvirt's job running, instead of aborting it."""
        return self.survives_stop and not (self.stopping or self._held.long.abort_requested)

    def poll(self) -> Progress | None:
        """Abort libvirt's job if `stop` was called. Otherwise return its progress, if available."""
        # The domain is None while it is being created.
        if self.domain is None or not self.still_held():
            return None
        with _waking(self.conn):
            if self.stopping:
                self._abort()
                return None
            return self._progress()

    def still_held(self) -> bool:
        """Return whether the owner may still work under the job."""
        try:
            self._held.check()
        except DistjobError:
            return False
        return True

    def _abort(self) -> None:
        if not self._supports_abort:
            return
        try:
            self._admit()
        except Exception as error:  # noqa: BLE001  the job stays held until the call has returned
            if not self._refusal_logged:
                log.warning("distjob: the abort request was not forwarded to libvirt: %s", error)
            self._refusal_logged = True
            return
        try:
            self.domain.abortJob()
        except libvirt.libvirtError as error:
            # "No job is active" means that the job has ended or not yet begun, so retry. The long
            # call itself reports other failures.
            self._supports_abort = not has_error_code(error, "VIR_ERR_NO_SUPPORT")

    def _progress(self) -> Progress | None:
        if not self._supports_stats:
            return None
        try:
            stats = self.domain.jobStats()
        except libvirt.libvirtError as error:
            # Stop polling only if the driver has no statistics. The domain may just be busy or
            # gone.
            self._supports_stats = not has_error_code(error, "VIR_ERR_NO_SUPPORT")
            return None
        if stats.get("type", libvirt.VIR_DOMAIN_JOB_NONE) == libvirt.VIR_DOMAIN_JOB_NONE:
            return None
        prefix = "data" if "data_processed" in stats else "disk"  # A backup reports "disk_*".
        if (done := stats.get(f"{prefix}_processed")) is None:
            return None
        return Progress(float(done), float(stats.get(f"{prefix}_total", 0)) or None)

    def follow(
        self, domain: Any, call: PlannedCall, invoke: Callable[[], Any]
    ) -> Callable[[], Any]:
        """Monitor the long call ``call`` on ``domain``, and wrap ``invoke`` to note its success.

        The success is noted in the thread that calls libvirt, so it is correct even if the caller
        is interrupted.
        """
        self.domain, self.conn, self.target_named = domain, call.conn, False
        self.has_called = True

        def invoke_and_note() -> Any:
            result = invoke()
            # libvirt runs one job at a time, so all earlier work is over.
            self.in_background = self.backup_begun = runs_in_background(call.needs.kind)
            self.outcome_unknown = False
            return result

        return invoke_and_note

    def has_ended(self) -> bool:
        """Return whether libvirt's background job has ended or the domain has stopped.

        Also returns True once the lease is lost; `raise_if_failed` then raises.

        Raises:
            libvirt.libvirtError: The connection to libvirt is lost.
        """
        if not self.still_held():
            return True
        with _waking(self.conn):
            self.in_background = state_of(self.domain) is State.BUSY
        return not self.in_background

    def raise_if_failed(self) -> None:
        """Check the result of a backup, after `has_ended` has returned True.

        It is not a failure if the owner ended the job with ``abortJob``: that is how a pull-mode
        backup ends.

        Raises:
            libvirt.libvirtError: The job failed, or was stopped by an abort request.
            LeaseLost: The lease is lost. libvirt's job may still be running.
        """
        self._held.check(ended_ok=True)
        if not self.backup_begun:
            return
        if self.stopping:
            raise libvirt.libvirtError("operation aborted: backup: the job was asked to stop")
        stats = self.domain.jobStats(libvirt.VIR_DOMAIN_JOB_STATS_COMPLETED)
        if not stats.get("success"):
            raise libvirt.libvirtError(
                f"backup failed: {stats.get('errmsg') or 'libvirt gave no reason'}"
            )
