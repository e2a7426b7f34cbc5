"""`Extension`: how a feature observes the protocol, which does not know the feature."""
# ruff: noqa: ARG002

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Literal, TypeAlias

from distjob.hooks import How
from distjob.protocol.effects import Op, Scanned
from distjob.protocol.state.held import HeldJob
from distjob.rules.keys import Key, RecordKind
from distjob.rules.queue import Record
from distjob.rules.status import JobStatus, VMStatus
from distjob.rules.ticket import Holder, Ticket

Failure: TypeAlias = Literal["timed out", "retried", "evicted", "gave up"]
"""How a request has left the queue. "retried" is a timeout after which the call tries again."""
Removal: TypeAlias = Literal["evicted", "discarded", "expired"]
"""How an operator's call has removed a job. "expired": it has found the job's session ended."""


class Extension:
    """A feature of one connection. Each method is called inside a step, and does nothing here."""

    kinds: tuple[RecordKind, ...] = ()
    """The kinds of records that the feature adds."""

    def loops(self) -> Mapping[str, Callable[[], Op[None]]]:
        """Return the background loops of the feature, by the name of their thread or task."""
        return {}

    def job_ended(self, held: HeldJob, ended_at: float) -> None:
        """Note that this client has ended or detached a job, at this time of the local clock.

        After an interruption, this can be called twice for one job.
        """

    def async_job_ended(self, held: HeldJob, /) -> Op[None]:
        """Act on an async job that its owner's call has just ended in the store."""
        yield from ()

    def async_job_ends_later(self, held: HeldJob, /) -> None:
        """Note that housekeeping will end an async job; see `Cleanup.after_removal`."""

    def job_lost(self, held: HeldJob, reason: str, cause: How) -> None:
        """Note that this client has lost a job."""

    def job_adopted(self, held: HeldJob, before: Record) -> None:
        """Note that this client has adopted a job that had no owner in the record ``before``."""

    def request_failed(
        self, key: Key, ticket: Ticket, how: Failure, record: Record, reason: str = ""
    ) -> None:
        """Note that a request of this client was not granted. ``record`` shows the cause."""

    def waiting_elsewhere(self, vm: str) -> Op[Sequence[Ticket]]:
        """Read the requests for jobs of ``vm`` that have not reached its record yet."""
        yield from ()
        return ()

    def evict_elsewhere(
        self, vm: str, tickets: Collection[str], reason: str
    ) -> Op[list[JobStatus]]:
        """Evict the waiting calls that have one of these tickets, and describe them."""
        yield from ()
        return []

    def abort_elsewhere(
        self, vm: str, ticket: str, reason: str, job: Ticket | None
    ) -> Op[JobStatus | None]:
        """Evict and describe the waiting call that an abort is meant for, or that had ``job``."""
        yield from ()
        return None

    def main_job(self, vm: str, labels: Mapping[str, str]) -> Op[tuple[str, JobStatus] | None]:
        """Read the VM and the job for which the async job with these labels only locks ``vm``."""
        yield from ()
        return None

    def check_no_owner(self, vm: str, labels: Mapping[str, str]) -> Op[None]:
        """Raise `NotOwner` if the async job with these labels has an owner in another record."""
        yield from ()

    def sessions_removed(
        self, key: Key, record: Record, sessions: Collection[str], wall: float
    ) -> None:
        """Note that a commit has removed, or may have removed, ended sessions from ``record``."""

    def jobs_removed(
        self, key: Key, jobs: Sequence[Holder], how: Removal, reason: str, /
    ) -> Op[None]:
        """Act on the jobs and requests of others that this client has removed."""
        yield from ()

    def swept(
        self, scanned: Scanned, statuses: Mapping[Key, VMStatus], /, *, requested: bool
    ) -> Op[None]:
        """Do the feature's part of a sweep, given all values and all records before the sweep.

        A sweep that a caller has ``requested`` must leave no work for the next one.
        """
        yield from ()

    def closing(self) -> None:
        """Wake the loops of the feature, because the client is closing."""

    def flush(self) -> Op[None]:
        """Do the last work in the store, after a closing client has ended its session."""
        yield from ()

    def closed(self) -> None:
        """Note that the client is closed, whether or not `flush` has run."""
