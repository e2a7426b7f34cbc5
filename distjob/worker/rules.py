"""The tickets and outcomes of accepted jobs, and what a worker does next with such a job."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any, Literal, TypeAlias

import msgspec

from distjob.errors import BadRequest, JobFailed, OutcomeUnknown
from distjob.history.rules import HistoryEntry, Outcome, error_fields
from distjob.rules.jobs import AsyncJob, Slot
from distjob.rules.ownerless import Acceptance
from distjob.rules.status import JobStatus
from distjob.rules.ticket import Owner

MAX_BACKOFF = 60.0
MAX_NAME = 100

Step: TypeAlias = Literal["run", "abort", "fail", "give up"]


class JobOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """How an accepted job has ended, or how far it has got."""

    vm: str
    """The VM's name."""
    ticket: str
    """The ticket that `accept` returned."""
    state: Literal["waiting", "running", "given up", "done", "failed", "aborted"]
    """The last three are final, and the job has then ended.

    A job that is "given up" still reserves its VM. It has failed once an operator discards it.
    """
    error: str | None = None
    """The type of the exception that ended the last attempt, such as ``JobFailed``."""
    reason: str | None = None
    """The text of that exception, or the reason that was given for the abort."""
    by: Owner | None = None
    """The controller that aborted, discarded or evicted the job."""
    status: JobStatus | None = None
    """The job's status; None once it has ended."""

    def public(self) -> dict[str, Any]:
        """Describe the outcome to a customer, without controllers, hosts or operators' reasons.

        Returns:
            A dict for JSON with ``ticket``, ``state``, ``error``, ``reason`` (only the text of a
            `JobFailed`) and ``status`` (`JobStatus.public`). A value that does not apply is None.
        """
        return {
            "ticket": self.ticket,
            "state": self.state,
            "error": self.error,
            "reason": self.reason if self.error == JobFailed.__name__ else None,
            "status": self.status and self.status.public(),
        }


# -- names and tickets -------------------------------------------------------------------------


def check_name(name: object, kind: AsyncJob | None = None) -> str:
    """Validate the name of a handler, or of a job of the type ``kind``. Raises `BadRequest`."""
    if not (isinstance(name, str) and name.isprintable() and 0 < len(name) <= MAX_NAME):
        raise BadRequest(
            f"a job's name must have 1 to {MAX_NAME} printable characters, such as 'resize',"
            f" got {name!r:.60}"
        )
    name = str.__str__(name)  # the value of an enum member
    if kind not in (None, name) and name in set(AsyncJob):
        raise BadRequest(
            f"the name {name!r} selects the handler for jobs of that type;"
            f" give this {kind} job another name"
        )
    return name


def ticket_for(key: str, request: bytes) -> str:
    """Return the ticket of the job with this idempotency ``key``: a hash of each argument."""
    key_hash = hashlib.sha256(key.encode(errors="surrogatepass")).hexdigest()
    return f"{key_hash[:24]}-{hashlib.sha256(request).hexdigest()[:8]}"


def have_same_key(ticket: str, other: str) -> bool:
    """Return whether two tickets were made from the same key."""
    return ticket.partition("-")[0] == other.partition("-")[0]


# -- a worker's decisions ----------------------------------------------------------------------


def next_step(accepted: Acceptance, attempts: int, *, aborting: bool, in_progress: bool) -> Step:
    """Decide what a worker does with a job that it has adopted.

    ``in_progress``: the job has a phase, or a libvirt call that may not be over. Otherwise its work
    is over if the handler was never started, or has raised an ordinary exception.
    """
    was_started = accepted.attempts > 0 or accepted.interrupted
    is_unknown = accepted.error.partition(":")[0] == OutcomeUnknown.__name__
    may_be_working = in_progress or is_unknown or (was_started and not accepted.error)
    if aborting and not may_be_working:
        return "abort"
    if accepted.attempts < attempts:
        return "run"
    return "give up" if may_be_working else "fail"


def backoff(accepted: Acceptance) -> float:
    """Return the seconds for which a job stays without an owner before its next attempt."""
    if accepted.interrupted or not accepted.attempts:
        return 0.0
    return min(4.0 ** min(accepted.attempts - 1, 10), MAX_BACKOFF)


# -- outcomes ----------------------------------------------------------------------------------

_FINAL = (Outcome.ENDED, Outcome.FAILED, Outcome.EVICTED, Outcome.DISCARDED)


def present_outcome(vm: str, job: JobStatus, accepted: Acceptance) -> JobOutcome:
    """Describe an accepted job that has not ended."""
    return JobOutcome(
        vm=vm,
        ticket=accepted.ticket,
        state="given up" if accepted.given_up else "waiting" if job.left else "running",
        status=job,
        **(error_fields(accepted.error) if accepted.error else {}),
    )


def past_outcome(vm: str, entry: HistoryEntry, others: Sequence[HistoryEntry]) -> JobOutcome | None:
    """Return how the accepted job with this ``entry`` has ended, or None if nothing says so."""
    last = entry if is_final(entry) else _last_owner(entry, others)
    if last is None or not is_final(last):
        return None
    if last.outcome is Outcome.FAILED:
        return JobOutcome(
            vm=vm, ticket=entry.ticket, state="failed", error=last.error, reason=last.reason
        )
    if last.outcome is Outcome.ENDED and last.by is None:
        return JobOutcome(vm=vm, ticket=entry.ticket, state="done")
    return JobOutcome(vm=vm, ticket=entry.ticket, state="aborted", by=last.by, reason=last.reason)


def is_final(entry: HistoryEntry) -> bool:
    """Return whether ``entry`` reports the end of an async job."""
    return entry.outcome in _FINAL


def _last_owner(entry: HistoryEntry, others: Sequence[HistoryEntry]) -> HistoryEntry | None:
    """Follow a job through its adoptions. This finds an end that no worker has reported."""
    owners = [each for each in others if Slot.ASYNC in each.slots and each.token and each != entry]
    owners.sort(key=lambda each: each.token or 0)
    last = next((each for each in owners if each.token == entry.token), None)
    if last is None:
        return None
    for each in owners[owners.index(last) + 1 :]:
        # The report of an adoption ends the old owner's entry at the time of the new one's request.
        if last.outcome is Outcome.ADOPTED and each.requested == last.ended:
            last = each
    return last
