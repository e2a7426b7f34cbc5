"""Operations on the jobs of other clients: abort, discard and evict.

Each one is a single commit by this client's current session. If that session ends meanwhile,
`update_with_any_session` retries with a new one. The commit notifies the affected clients. If one
of them later ends a job that it has lost, the record does not change.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial
from typing import Any, TypeAlias, cast

import msgspec

from distjob.errors import JobTimeout, NotOwner, OutcomeUnknown, WrongJob
from distjob.protocol.effects import Op
from distjob.protocol.replication import confirm
from distjob.protocol.retry import GRACE, with_retries
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState
from distjob.protocol.state.extension import Removal
from distjob.protocol.status import holder_statuses, job_status, main_job
from distjob.protocol.update import NO_SESSIONS, UpdateResult, read_record, update_with_any_session
from distjob.protocol.wait import probe
from distjob.rules.async_job import find_async_job, find_to_abort, request_abort
from distjob.rules.eviction import evict_tickets, eviction_of, still_waiting
from distjob.rules.jobs import Job, Slot
from distjob.rules.keys import Key, RecordKind
from distjob.rules.labels import decode_labels
from distjob.rules.messages import absent_text, describe_holder, masked_text, shown
from distjob.rules.ownerless import lasting_ticket, tickets_of
from distjob.rules.queue import Record
from distjob.rules.record import JobRecord
from distjob.rules.status import JobStatus
from distjob.rules.ticket import AbortRequest, AsyncHolder, Holder, Ticket, Verdict, becomes_orphan
from distjob.rules.vm import VM

_Evicted: TypeAlias = dict[str, tuple[Holder, JobStatus]]
"""The jobs and requests that an edit has removed, by ticket id."""


def abort(
    state: ClientState, vm: str, reason: str, ticket: str = "", *, replicated: bool = True
) -> Op[JobStatus]:
    """Ask the async job of ``vm`` to stop, and return its status from before the request.

    ``ticket`` selects the job by its present or an earlier owner; empty means the one that is
    running. The job is identified by a read first, so that a retry after a conflict or a lost reply
    never aborts its successor.

    With ``replicated``, the call then waits for the replicas if the job can get another owner, who
    learns of the request only from the store.

    Raises:
        WrongJob: No async job is running, or a different one.
        JobTimeout: The job's mask does not allow an abort now.
        BackendUnavailable: The store is unreachable. Nothing was changed.
        OutcomeUnknown: The request may have been written. Repeating the call is safe, because the
            first request stands.
    """
    key = Key(VM, vm)

    def find(record: JobRecord) -> tuple[JobRecord, AsyncHolder | None]:
        return record, find_to_abort(record, ticket)

    read = yield from update_with_any_session(state, key, find)
    if main := (yield from _redirect(state, vm, _jobs(read), ticket)):
        other, ticket = main
        call = partial(abort, vm=other, reason=reason, ticket=ticket, replicated=replicated)
        return (yield from on_shard(state, other, call))
    if read.result is None:
        if waiter := (yield from _abort_elsewhere(state, vm, ticket, reason, None)):
            return waiter
        read = yield from update_with_any_session(state, key, find)  # it may have begun meanwhile
    if read.result is None:
        raise WrongJob(absent_text(vm, _jobs(read), ticket, "abort", state.clock.wall()))
    return (yield from _abort_job(state, vm, read.result, reason, ticket, replicated=replicated))


def _abort_job(
    state: ClientState, vm: str, target: AsyncHolder, reason: str, ticket: str, *, replicated: bool
) -> Op[JobStatus]:
    """Write the request of `abort`, which has read the job ``target``."""
    key, wall = Key(VM, vm), state.clock.wall()
    # `state.owner` identifies this client, not the job's owner.
    request = AbortRequest(state.owner, round(wall, 3), reason)

    def edit(record: JobRecord) -> tuple[JobRecord, tuple[Verdict, AsyncHolder]]:
        if not (record.has_holder(target) and find_to_abort(record, ticket)):
            return record, (Verdict.WRONG_JOB, target)
        verdict, new = request_abort(record, request)
        return new, (verdict, record.async_ or target)

    update = yield from update_with_any_session(state, key, edit)
    verdict, running = update.result
    # A call that has not returned yet may give its job back, and wait again.
    if verdict is not Verdict.GRANTED and (
        waiter := (yield from _abort_elsewhere(state, vm, "", reason, target.ticket))
    ):
        return waiter
    if verdict is Verdict.WRONG_JOB:
        raise WrongJob(absent_text(vm, _jobs(update), target.ticket.id, "abort", wall))
    if verdict is Verdict.BUSY:
        text = f"cannot acquire state change lock (held by monitor={shown(running.ticket.api)})"
        raise JobTimeout(
            f"{text}: {masked_text(vm, running, wall)}",
            vm=vm,
            job=Job.ABORT,
            blockers=(running,),
            holders=holder_statuses(key, _jobs(update), wall),
            libvirt_text=text,
        )
    if replicated and (running.outlives or running.owner_gone):
        yield from confirm(state, key, "the abort request", partial(_is_aborted, running))
    if running.abort == request:  # written by an earlier attempt whose reply was lost
        running = msgspec.structs.replace(running, abort=None)
    return job_status(key, running, Slot.ASYNC, wall, alive=not running.owner_gone)


def _redirect(
    state: ClientState, vm: str, record: JobRecord, ticket: str
) -> Op[tuple[str, str] | None]:
    """Return the VM and the ticket for a call, if the async job in ``record`` has a `main_job`."""
    if (job := record.async_) is None:
        return None
    if (main := (yield from main_job(state, vm, decode_labels(job.ticket.more)))) is None:
        return None
    return main[0], main[1].ticket if find_async_job(record, ticket) else ticket


def _is_aborted(job: AsyncHolder, record: JobRecord) -> bool:
    return _is_gone(job, record) or bool(record.async_ and record.async_.abort)


def _is_gone(job: AsyncHolder, record: JobRecord) -> bool:
    return not record.has_holder(job)


def _confirm_removal(state: ClientState, key: Key, job: Holder) -> Op[None]:
    """Wait for the replicas if a worker or an engine would continue ``job`` if it came back."""
    if isinstance(job, AsyncHolder) and lasting_ticket(job):
        yield from confirm(state, key, "the removal of the job", partial(_is_gone, job))


def _abort_elsewhere(
    state: ClientState, vm: str, ticket: str, reason: str, job: Ticket | None
) -> Op[JobStatus | None]:
    for extension in state.extensions:
        if waiter := (yield from extension.abort_elsewhere(vm, ticket, reason, job)):
            return waiter
    return None


def discard(state: ClientState, vm: str, ticket: str = "") -> Op[JobStatus]:
    """End an async job that has no owner, and its nested jobs. Return its last status.

    ``ticket`` selects the job; empty means the one that is running.

    Raises:
        WrongJob: No async job is running, or a different one.
        NotOwner: The job's owner is alive.
        BackendUnavailable: The store is unreachable. Nothing was changed.
        OutcomeUnknown: The job may have been discarded.
    """

    def edit(record: JobRecord) -> tuple[JobRecord, AsyncHolder | None]:
        running = find_async_job(record, ticket)
        if running is None or not running.owner_gone:
            return record, record.async_
        return record.remove([running.ticket.id], wall=state.clock.wall()), running

    key = Key(VM, vm)
    # Without this read, an unanswered commit could claim a job that only the cache still had.
    state.set_deadline(state.clock.monotonic() + 2 * GRACE)
    read = yield from with_retries(state, partial(read_record, state, key))
    jobs = cast("JobRecord", read.record)
    if main := (yield from _redirect(state, vm, jobs, ticket)):
        other, ticket = main
        return (yield from on_shard(state, other, partial(discard, vm=other, ticket=ticket)))
    yield from _check_no_owner(state, vm, find_async_job(jobs, ticket))
    expired_job: AsyncHolder | None = None
    ended = NO_SESSIONS  # sessions known to have ended; the update removes or orphans their jobs
    while True:
        update = yield from update_with_any_session(state, key, edit, ended)
        running, wall = update.result, state.clock.wall()
        if not (update.committed or update.maybe_applied):
            expired_job = None  # another client has removed it
        if removed := _discarded_job(update):
            state.outbox.emit_evicted(key, removed, "force")
        if job := removed or expired_job:
            yield from _notify(state, key, [job], "discarded" if removed else "expired")
            yield from _confirm_removal(state, key, job)
            return job_status(key, job, Slot.ASYNC, wall, alive=False)
        if running is None or find_async_job(_jobs(update), ticket) is None:
            raise WrongJob(absent_text(vm, _jobs(update), ticket, "discard", wall))
        # The record still names an owner. Check whether its session has ended.
        ended, _ = yield from probe(state, frozenset((running.ticket.session,)))
        if not ended:
            holder = describe_holder(Slot.ASYNC, running, wall)
            raise NotOwner(
                f"VM {vm!r}: cannot discard the async job while its owner is alive: {holder}."
                " Abort or evict it instead"
            )
        if not becomes_orphan(running):
            expired_job = running  # the next update removes it together with its session


def _check_no_owner(state: ClientState, vm: str, job: AsyncHolder | None) -> Op[None]:
    if job is not None:
        for extension in state.extensions:
            yield from extension.check_no_owner(vm, decode_labels(job.ticket.more))


def _discarded_job(update: UpdateResult[AsyncHolder | None]) -> AsyncHolder | None:
    """Return the job that ``update`` has discarded, or None.

    If the last attempt committed nothing, an earlier commit whose reply was lost may have discarded
    the job. Such a commit does not count if a job with the same start time is still running: that
    is the same job, which another client has adopted.
    """
    last = update.result
    if update.committed:
        return last if last is not None and last.owner_gone else None
    for job in reversed(update.maybe_applied):
        if job is not None and job.owner_gone and (last is None or last.since != job.since):
            return job
    return None


def evict(
    state: ClientState,
    name: str,
    tickets: Collection[str],
    reason: str = "",
    kind: RecordKind = VM,
) -> Op[list[JobStatus]]:
    """Remove holders and waiters by force, and return the status of each removed job.

    An evicted waiter learns which client has evicted it, and the ``reason``.

    Raises:
        BackendUnavailable: The store is unreachable. Nothing was changed.
        OutcomeUnknown: The tickets may have been removed.
    """

    key = Key(kind, name)
    elsewhere: list[JobStatus] = []
    for extension in state.extensions if kind is VM else ():  # first, so that none starts again
        elsewhere += yield from extension.evict_elsewhere(name, tickets, reason)

    update = yield from update_with_any_session(
        state, key, partial(_evict, state, key, tickets, reason)
    )
    evicted: _Evicted = {}
    # `maybe_applied`: earlier attempts whose reply was lost may have removed the tickets already.
    for result in (*update.maybe_applied, update.result):
        evicted |= result
    return [*(yield from _report_evicted(state, key, evicted, reason)), *elsewhere]


def evict_waiters(
    state: ClientState, key: Key, tickets: Collection[str], reason: str
) -> Op[list[JobStatus]]:
    """Like `evict`, but leave alone every ticket that has been granted.

    Also raises `OutcomeUnknown` if a reply was lost and a ticket is gone without a notice. Its call
    has then either read the notice, or left the queue first.
    """

    def edit(record: Record) -> tuple[Record, _Evicted]:
        return _evict(state, key, still_waiting(record, tickets), reason, record)

    update = yield from update_with_any_session(state, key, edit)
    evicted = update.result
    for result in update.maybe_applied:
        evicted = result | evicted
    record = update.snapshot.record
    if not all(ticket in update.result or eviction_of(record, ticket) for ticket in evicted):
        msg = f"{key}: the request has left the queue, but the store did not confirm its removal"
        raise OutcomeUnknown(f"{msg}; look at the status", **key.fields)
    return (yield from _report_evicted(state, key, evicted, reason))


def _evict(
    state: ClientState, key: Key, tickets: Collection[str], reason: str, record: Record
) -> tuple[Record, _Evicted]:
    wall = state.clock.wall()
    # A `lasting_ticket` stands for that of its owner at the time of this commit.
    ids = set(tickets)
    ids |= {job.ticket.id for _, job in record.holders() if ids.intersection(tickets_of(job))}
    new = evict_tickets(record, ids, state.owner, reason, wall=wall)
    remaining = {holder.ticket.id for _, holder in new.holders()}
    remaining.update(ticket.id for ticket in new.queue)
    removed = {
        holder.ticket.id: (holder, job_status(key, holder, slot, wall, alive=True))
        for slot, holder in record.holders()
        if holder.ticket.id not in remaining
    }
    for ticket in record.queue:
        if ticket.id not in remaining:
            waiter = Holder(ticket, ticket.asked)  # it has no grant, so its token is 0
            removed[ticket.id] = waiter, job_status(key, waiter, None, wall, alive=True)
    return new, removed


def _report_evicted(
    state: ClientState, key: Key, evicted: _Evicted, reason: str
) -> Op[list[JobStatus]]:
    reported = [job for job, _ in evicted.values() if not key.kind.is_duplicate(job.ticket)]
    for holder in reported:
        state.outbox.emit_evicted(key, holder, "force")
    yield from _notify(state, key, reported, "evicted", reason)
    for holder in reported:
        yield from _confirm_removal(state, key, holder)
    return [status for _, status in evicted.values()]


def _notify(
    state: ClientState, key: Key, jobs: list[Holder], how: Removal, reason: str = ""
) -> Op[None]:
    for extension in state.extensions if jobs else ():
        yield from extension.jobs_removed(key, jobs, how, reason)


def _jobs(update: UpdateResult[Any]) -> JobRecord:
    """Return the record after the update of a VM, with its type."""
    return cast("JobRecord", update.snapshot.record)
