"""Give new attempts to a job that was given up, for ``distjob retry`` and the web page."""

from __future__ import annotations

from msgspec.structs import replace

from distjob.errors import NotOwner, WrongJob
from distjob.protocol.effects import Op
from distjob.protocol.replication import confirm
from distjob.protocol.state import ClientState
from distjob.protocol.status import status
from distjob.protocol.update import update_with_any_session
from distjob.rules.async_job import find_async_job
from distjob.rules.keys import Key
from distjob.rules.messages import status_title
from distjob.rules.optional_formats.operations import Acceptance, acceptance_of, with_acceptance
from distjob.rules.record import JobRecord
from distjob.rules.status import JobStatus
from distjob.rules.vm import VM


def retry(state: ClientState, vm: str, ticket: str | None = None) -> Op[JobStatus]:
    """Return the VM's given-up job to the workers, and return its status from before that.

    ``ticket`` selects the job. It is that of its last owner, or the one that ``accept`` returned.

    Raises:
        WrongJob: The VM has no job that is given up, or a different one.
        NotOwner: The job has an owner.
        BackendUnavailable: The store is unreachable. Nothing was changed.
        OutcomeUnknown: The job may have got its new attempts, or a fail-over could undo that.
    """
    job = (yield from status(state, vm)).long
    if job is None or job.accepted is None or not job.accepted.given_up:
        found = "there is no async job" if job is None else f"{status_title(job)} is not given up"
        raise WrongJob(f"VM {vm!r}: nothing to retry: {found}; see distjob status")
    if ticket not in (None, job.ticket, job.accepted.ticket):
        raise WrongJob(f"VM {vm!r}: the job to retry has ticket {job.ticket}, not {ticket!r:.60}")
    title = status_title(job)
    if job.left is None:
        raise NotOwner(f"VM {vm!r}: {job.controller} owns {title}; retry it once it is detached")

    def edit(record: JobRecord) -> tuple[JobRecord, bool]:
        holder = find_async_job(record, job.ticket)
        if holder is None or not (accepted := acceptance_of(holder.more)) or not accepted.given_up:
            return record, False
        # Each cleanup that runs after the retry has its own attempts again.
        more = with_acceptance(holder.more, _renewed(accepted), last_cleanup=0)
        return record.with_async_holder(holder, replace(holder, more=more)), True

    update = yield from update_with_any_session(state, Key(VM, vm), edit)
    if not (update.result or any(update.maybe_applied)):
        raise WrongJob(f"VM {vm!r}: another controller has changed {title}; see distjob status")
    yield from confirm(state, Key(VM, vm), "the retry", lambda record: not edit(record)[1])
    return job


def _renewed(accepted: Acceptance) -> Acceptance:
    return replace(
        accepted,
        given_up=False,
        attempts=0,
        interrupted=True,  # its work may continue, so an abort must run the handler
        error="",
        last_error=accepted.error or accepted.last_error,
        parent=None,  # the parent has counted it as failed, and its end would prevent the start
        waits_for=(),
        retry_at=0.0,
    )
