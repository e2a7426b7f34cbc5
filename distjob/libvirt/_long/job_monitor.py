"""Monitor a long libvirt call, such as a migration: read its progress and forward abort requests.

The owner of an async job forwards an abort request to libvirt with ``abortJob``. The request can
arrive before libvirt has started its job, or between two steps of it, so ``abortJob`` is repeated
until the call returns. After the lease is lost, libvirt is not called at all, not even to abort:
libvirt's job may now belong to another controller that adopted it or started a new one.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from enum import Enum, auto
from typing import Any, Final, NamedTuple

import libvirt

from distjob._clients.owner import Owner
from distjob.errors import DistjobError, JobCancelled
from distjob.libvirt._calls.plan import LongHeld, abort_of
from distjob.libvirt._calls.proxy import PlannedCall, has_error_code, runs_in_background
from distjob.libvirt._long import effects
from distjob.libvirt._long.evidence import State
from distjob.libvirt._long.hosts import completed_job, has_backup, is_active, state_of
from distjob.libvirt._long.job_state import JobState
from distjob.libvirt._process import polls
from distjob.libvirt._process.native import Direct
from distjob.libvirt._process.runtime import Event, Step, result_of
from distjob.rules.jobs import AsyncJob
from distjob.rules.optional_formats.work_labels import CALL, evidence_in, own_labels

log = logging.getLogger("distjob")

POLL_INTERVAL = 1.0
"""Seconds between polls. A lease does not write its progress more often than this anyway."""
ABORT_INTERVAL = 0.1
"""Seconds between ``abortJob`` calls while an abort is pending."""
ABORT_PATIENCE = 3
"""The polls for which an abort waits for an idle monitor. Others' queries can keep it occupied."""
_OPERATIONS: dict[AsyncJob, tuple[int, str | tuple[str, ...]]] = {
    AsyncJob.MIGRATION_OUT: (libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT, "virDomainMigrate"),
    AsyncJob.MIGRATION_IN: (libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT, "virDomainMigrate"),
    AsyncJob.SAVE: (libvirt.VIR_DOMAIN_JOB_OPERATION_SAVE, ("virDomainSave", "virDomainManaged")),
    AsyncJob.DUMP: (libvirt.VIR_DOMAIN_JOB_OPERATION_DUMP, "virDomainCoreDump"),
    AsyncJob.SNAPSHOT: (libvirt.VIR_DOMAIN_JOB_OPERATION_SNAPSHOT, "virDomainSnapshotCreate"),
    AsyncJob.BACKUP: (libvirt.VIR_DOMAIN_JOB_OPERATION_BACKUP, "virDomainBackup"),
}
"""For each job type that libvirt can abort: its operation on the source, and its calls' prefix."""


def operation_for(kind: AsyncJob | None, call: str) -> int | None:
    """Return the operation that ``call``, or else a job of type ``kind``, begins on its source.

    The result is None for work that libvirt cannot abort.
    """
    for operation, prefix in _OPERATIONS.values():
        if call.startswith(prefix):
            return operation
    return _OPERATIONS[kind][0] if kind in _OPERATIONS else None


class _Note(Enum):
    """A fact that only saves the repetition of a request or a message."""

    NO_STATS = auto()
    NO_ABORT = auto()
    REFUSAL_LOGGED = auto()
    TARGET_NAMED = auto()


class Progress(NamedTuple):
    """The arguments for `AsyncJobLease.set_progress`."""

    done: float
    total: float | None
    unit: str = "bytes"


class JobMonitor:
    """Tracks the libvirt job that runs under one async job.

    The thread or task that waits for the libvirt call runs `poll` every `interval` seconds and
    whenever ``wakeup`` is set. The client calls `stop` when it receives an abort request.
    """

    def __init__(
        self,
        domain: Direct | None,
        wakeup: Event,
        held: LongHeld,
        admit: Callable[[], None],
        wait: float = 0.0,
    ) -> None:
        """Create a monitor. ``admit`` must raise unless ``held`` may still change the domain."""
        self.state: Final = JobState()
        self.wakeup: Final = wakeup
        self.wait: Final = wait
        """Seconds for which a resumed call waits for a libvirt job that is not its own."""
        self.calls = 0
        """The number of long calls for which a task or a thread is waiting."""
        self._held = held
        self._admit = admit
        self._domain = domain
        self._conn = None if domain is None else domain.connect()
        self._noted: set[_Note] = set()
        self._await_interrupted: Step | None = None
        self._phase = ""
        self._skipped_aborts = 0

    @property
    def owner(self) -> Owner:
        """The program or the worker that holds the async job."""
        return self._held.long._owner  # noqa: SLF001

    @property
    def domain(self) -> Direct | None:
        """The domain of the latest long call; None while that call creates the domain."""
        return self._domain

    @property
    def conn(self) -> Direct | None:
        """The connection of the latest long call, or else of the block's domain."""
        return self._conn

    def close(self) -> None:
        """Drop all libvirt objects. The lease and the program's `Held` keep the monitor."""
        self._domain = self._conn = self._await_interrupted = None

    @property
    def taken_over(self) -> bool:
        """Whether the job was adopted or passed to the block, so that its calls may be resumed."""
        return self.state.taken_over

    @property
    def in_background(self) -> bool:
        """Whether libvirt's job keeps running after its call has returned, as a backup does."""
        return self.state.in_background

    @property
    def interval(self) -> float:
        """Seconds until the next `poll` is due."""
        return ABORT_INTERVAL if self.state.stopping else POLL_INTERVAL

    def stop(self, *_: object) -> None:
        """Make the following polls abort libvirt's job. Usable as an `on_abort` callback."""
        self.state.abort()
        self.wakeup.set()

    def leave(self) -> None:
        """End the waits for libvirt's job, and let that job continue."""
        self.state.leave()
        self.wakeup.set()

    @property
    def may_leave(self) -> bool:
        """`JobState.may_leave`, also before the callback of an abort request has run."""
        return self.state.may_leave and not abort_of(self._held.long)

    def note_interrupted(self, await_end: Step) -> None:
        """Note that an interrupted call has left work running, for which ``await_end`` waits."""
        self._await_interrupted = await_end

    @property
    def has_interrupted_call(self) -> bool:
        """Whether an interrupted call has left work running."""
        return self._await_interrupted is not None

    async def await_interrupted(self) -> None:
        """Wait for the work that an interrupted call has left running."""
        await_end, self._await_interrupted = self._await_interrupted, None
        if await_end is not None:
            await await_end()

    async def abort_interrupted(self) -> None:
        """Abort the work that an interrupted call has left running, and wait for its end."""
        if self.has_interrupted_call:
            with self.aborting():
                await self.await_interrupted()

    @contextmanager
    def aborting(self) -> Iterator[None]:
        """Make the polls during the block abort libvirt's job."""
        self.state.abort_one_call()
        self.wakeup.set()
        try:
            yield
        finally:
            self.state.one_call_aborted()
            if abort_of(self._held.long):  # its callback can race with both transitions
                self.state.abort()

    async def publish_phase(self, call: str) -> None:
        """Make the name of a call the phase of a block, unless the owner has set a phase."""
        if self.state.in_block and self._held.long.phase in ("", self._phase):
            await result_of(self._held.long._set_call_as_phase(call))  # noqa: SLF001
            self._phase = call

    def should_name_target(self) -> bool:
        """Return True once for each long call, so that the placement record is read only once."""
        return self._note(_Note.TARGET_NAMED)

    def _note(self, note: _Note) -> bool:
        """Remember ``note``, and return whether it is new."""
        is_new = note not in self._noted
        self._noted.add(note)
        return is_new

    def poll(self) -> Progress | None:
        """Abort libvirt's job if `stop` was called. Otherwise return its progress, if available."""
        # The domain is None while it is being created.
        if (domain := self._domain) is None or not self.still_held():
            return None
        if not self.state.stopping and _Note.NO_STATS in self._noted:
            return None
        with polls.waking(domain.connect()), polls.turn(domain) as has_turn:
            if not self.state.stopping:
                return self._progress(domain) if has_turn else None
            # An abort may take the last slot, because it frees one.
            if has_turn or self._skipped_aborts >= ABORT_PATIENCE or polls.is_idle(domain):
                self._skipped_aborts = 0
                self._abort(domain)
            else:
                self._skipped_aborts += 1
            return None

    def still_held(self) -> bool:
        """Return whether the owner may still work under the job."""
        try:
            self._held.check()
        except DistjobError:
            return False
        return True

    def must_leave(self) -> bool:
        """Return whether a call must end its wait, and leave its work to the next owner."""
        try:
            self.owner.check_stop()
        except JobCancelled:
            return True
        return self.state.leaving or (self.taken_over and not self.still_held())

    def _abort(self, domain: Direct) -> None:
        if _Note.NO_ABORT in self._noted:
            return
        try:
            self._admit()
        except Exception as error:  # noqa: BLE001  the job stays held until the call has returned
            if self._note(_Note.REFUSAL_LOGGED):
                log.warning("distjob: the abort request was not forwarded to libvirt: %s", error)
            return
        try:
            domain.abortJob()
        except libvirt.libvirtError as error:
            # "No job is active" means that the job has ended or not yet begun, so retry. The long
            # call itself reports other failures.
            if has_error_code(error, "VIR_ERR_NO_SUPPORT"):
                self._note(_Note.NO_ABORT)

    def _progress(self, domain: Direct) -> Progress | None:
        try:
            stats = domain.jobStats()
        except libvirt.libvirtError as error:
            # Stop polling only if the driver has no statistics. The domain may just be busy or
            # gone.
            if has_error_code(error, "VIR_ERR_NO_SUPPORT"):
                self._note(_Note.NO_STATS)
            return None
        if stats.get("type", libvirt.VIR_DOMAIN_JOB_NONE) == libvirt.VIR_DOMAIN_JOB_NONE:
            return None
        prefix = "data" if "data_processed" in stats else "disk"  # A backup reports "disk_*".
        if (done := stats.get(f"{prefix}_processed")) is None:
            return None
        return Progress(float(done), float(stats.get(f"{prefix}_total", 0)) or None)

    def follow(
        self, domain: Direct | None, call: PlannedCall, invoke: Callable[[], Any]
    ) -> Callable[[], Any]:
        """Monitor the long call ``call`` on ``domain``, and wrap ``invoke`` to note its success.

        The success is noted in the thread that calls libvirt, so it is correct even if the caller
        is interrupted.
        """
        self._domain, self._conn = domain, call.conn
        self._noted -= {_Note.TARGET_NAMED, _Note.NO_STATS}
        if call.needs.kind is AsyncJob.START:  # libvirt answers no query during a start
            self._note(_Note.NO_STATS)
        self.state.begin_call()

        def invoke_and_note() -> Any:
            on_target = (
                polls.long_call(call.target) if isinstance(call.target, Direct) else nullcontext()
            )
            with polls.long_call(call.conn), on_target:
                result = invoke()
            self.state.call_succeeded(is_backup=runs_in_background(call.needs.kind))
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
        domain = self._domain
        self.state.observe(is_running=domain is not None and self._is_running(domain))
        return not self.in_background

    def _is_running(self, domain: Direct) -> bool:
        with polls.waking(domain.connect()), polls.turn(domain) as has_turn:
            if has_turn or not is_active(domain):
                return state_of(domain) is State.BUSY
            if own_labels(self._held.long.labels).get(CALL) == "virDomainBackupBegin":
                return has_backup(domain)
            # A new owner's wait takes the slot that the earlier owner's call would have.
            return not self.taken_over or state_of(domain) is State.BUSY

    def raise_if_failed(self) -> None:
        """Check the result of a backup, after `has_ended` has returned True.

        It is not a failure if the owner ended the job with ``abortJob``: that is how a pull-mode
        backup ends.

        Raises:
            libvirt.libvirtError: The job failed, or was stopped by an abort request.
            OutcomeUnknown: The job was taken over, and libvirt does not have the result.
            LeaseLost: The lease is lost. libvirt's job may still be running.
        """
        self._held.check(ended_ok=True)
        if self.domain is None or not self.state.checks_backup:
            return
        if self.state.stopping:
            raise libvirt.libvirtError("operation aborted: backup: the job was asked to stop")
        stats = completed_job(self.domain)
        lease, own = self._held.long, own_labels(self._held.long.labels)
        is_backup = stats.get("operation") == libvirt.VIR_DOMAIN_JOB_OPERATION_BACKUP
        # The earlier owner may have died before its call reached libvirt.
        is_older = self.state.resuming and effects.digest(stats) == evidence_in(own)[1]
        if self.taken_over and CALL in own and (is_older or not is_backup):
            raise effects.unknown_outcome(lease.vm, lease.job, "libvirt has no statistics of it")
        if not stats.get("success"):
            raise libvirt.libvirtError(
                f"backup failed: {stats.get('errmsg') or 'libvirt gave no reason'}"
            )


def monitor_of(held: LongHeld) -> JobMonitor:
    """Return the monitor of the async job in ``held``."""
    if held.watch is None:
        raise AssertionError("these jobs have no monitor")
    return held.watch
