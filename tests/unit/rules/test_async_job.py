"""The rules for async jobs: ownership, detach, adoption, orphans, abort, eviction and wake-ups.

A ticket is a request's entry in the record; "t0" is the id of no ticket. A step is a sync job
nested in an async job, and the mask lists the other sync jobs that it allows. A job loses its owner
by a detach, or becomes an orphan when the owner's session ends; `Left` says which. ``record.at(n)``
is the record as committed at version n, which new grants get as their token.
"""

import itertools

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from distjob._util import clock
from distjob.protocol.begin import begin
from distjob.protocol.effects import Read
from distjob.protocol.housekeeping import housekeeping_loop
from distjob.protocol.requests import JobRequest
from distjob.protocol.wait import dispatch
from distjob.rules.async_job import (
    adopt,
    amend,
    confirm,
    find_async_job,
    progress_time,
    request_abort,
)
from distjob.rules.codec import decode, encode
from distjob.rules.eviction import clear, release_atomically
from distjob.rules.jobs import DEFAULT_MASK, AsyncJob, Job, OnOwnerLoss, mask_of
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AbortRequest, Left, Owner, Progress, Ticket, Verdict
from distjob.rules.wakeups import displaced_sessions, woken
from distjob.store import Committed, Versioned, Woken
from support.state import KEY, client_state

OWNER = Owner("ctl", "host", 7)
ABORT = AbortRequest(OWNER, 5.0, "maintenance")
ORPHAN = OnOwnerLoss.ORPHAN
count = itertools.count(1)


def ticket(job=Job.ASYNC, session="s1", **fields):
    number = next(count)
    if job in (Job.ASYNC, Job.ASYNC_NESTED):
        fields.setdefault("kind", AsyncJob.BACKUP)
    return Ticket(
        id=f"t{number}", session=session, owner=OWNER, api="api", asked=number, job=job, **fields
    )


def step_of(async_job, session="s1"):
    return ticket(Job.ASYNC_NESTED, session, parent=async_job.id)


def with_requests(record, *tickets):
    for item in tickets:
        record = record.request(item, wall=1.0)[1]
    return record


def running_job(policy=OnOwnerLoss.RELEASE, session="s1"):
    """Return the ticket of a running async job, and its record at version 7."""
    async_job = ticket(session=session, on_owner_loss=policy)
    return async_job, with_requests(JobRecord(), async_job).at(7)


def ownerless_job(owner_gone=Left.DETACHED):
    """Return the ticket of a detached or orphaned async job, and its record."""
    async_job, record = running_job(ORPHAN)
    record = confirm(record, async_job.id)
    record = amend(
        record, async_job.id, wall=1.0, phase="copy", mask=mask_of([Job.MODIFY, Job.ABORT])
    )
    if owner_gone is Left.DETACHED:
        return async_job, record.detach(async_job.id, wall=1.0)
    return async_job, record.evict({"s1"}, wall=1.0)


def with_abort_request(record):
    verdict, aborting = request_abort(record, ABORT)
    assert verdict is Verdict.GRANTED
    return aborting


def test_amend_changes_the_given_fields_only_for_the_owner():
    async_job, record = running_job()
    progress = Progress(1.0, 4.0, "GiB")
    new = amend(record, async_job.id, wall=1.0, phase="copy", progress=progress)
    assert (new.async_.phase, new.async_.progress, new.async_.mask) == (
        "copy",
        progress,
        DEFAULT_MASK,
    )
    assert new.async_.token == 7
    assert amend(new, async_job.id, wall=2.0, phase="copy") is new
    assert amend(new, async_job.id, wall=2.0) is new
    assert amend(new, "t0", wall=2.0, phase="done") is None


def test_progress_time_is_that_of_the_last_change():
    async_job, record = running_job()
    assert progress_time(record.async_) is None
    record = amend(record, async_job.id, wall=1.0, progress=Progress(1))
    record = amend(record, async_job.id, wall=2.0, progress=Progress(1), phase="copy")
    assert progress_time(record.async_) == 1.0
    record = amend(record, async_job.id, wall=3.0, progress=Progress(2))
    assert progress_time(record.async_) == 3.0
    changed_by_an_earlier_release = msgspec.structs.replace(record.async_, progress=Progress(5))
    assert progress_time(changed_by_an_earlier_release) is None


@pytest.mark.parametrize(("more", "time"), [(b'{"new":[1]}', 1.0), (b'["new"]', None)])
def test_progress_time_preserves_the_extension_data_of_newer_releases(more, time):
    async_job, record = running_job()
    holder = msgspec.structs.replace(record.async_, more=msgspec.Raw(more))
    record = msgspec.structs.replace(record, async_=holder)
    record = amend(record, async_job.id, wall=1.0, progress=Progress(1))
    assert more[1:-1] in bytes(record.async_.more)
    assert progress_time(record.async_) == time


def test_atomic_release_of_step_and_job_grants_the_oldest_waiter_first():
    async_job, record = running_job()
    record = amend(record, async_job.id, wall=1.0, mask=mask_of([Job.MODIFY]))
    step, oldest, younger = step_of(async_job), ticket(session="s2"), ticket(Job.MODIFY, "s3")
    record = with_requests(record, step, oldest, younger, waiter := ticket(Job.MODIFY))

    def end_step_and_job(held):
        return held.end(step.id, wall=2.0).end(async_job.id, wall=2.0)

    assert end_step_and_job(record).sync.ticket is younger, "two separate ends skip the oldest"
    new = release_atomically(record, end_step_and_job, [waiter.id], wall=2.0)
    assert (new.async_.ticket, new.sync, new.queue) == (oldest, None, (younger,))
    assert release_atomically(record, lambda held: held, ["t0"], wall=2.0) is record


@pytest.mark.parametrize("owner_gone", Left)
def test_former_owner_cannot_change_an_ownerless_job(owner_gone):
    async_job, record = ownerless_job(owner_gone)
    assert amend(record, async_job.id, wall=1.0, phase="done") is None
    assert record.end(async_job.id, wall=1.0) is record
    assert record.drop(async_job.id, wall=1.0) is record
    assert record.holder_of(async_job.id) is None


@pytest.mark.parametrize("owner_gone", Left)
def test_ownerless_job_keeps_its_slot_and_mask_but_has_no_session(owner_gone):
    _, record = ownerless_job(owner_gone)
    assert record.async_.owner_gone is owner_gone
    assert record.async_.phase == "copy"
    assert list(record.owners()) == []
    assert record.sessions() == set()
    assert not record.has_session("s1")
    assert record.count() == 1
    assert not record.idle
    assert record.request(ticket(Job.SUSPEND, "s2"), wall=1.0, wait=False)[0] is Verdict.BUSY
    assert record.request(ticket(session="s2"), wall=1.0, wait=False)[0] is Verdict.BUSY
    assert record.request(ticket(Job.MODIFY, "s2"), wall=1.0)[0] is Verdict.GRANTED
    assert record.evict({"s1"}, wall=1.0) is record


def test_detach_is_idempotent_and_fails_for_an_unknown_or_orphaned_job():
    async_job, record = ownerless_job()
    assert record.detach(async_job.id, wall=2.0) is record
    assert record.detach("t0", wall=2.0) is None
    assert JobRecord().detach(async_job.id, wall=2.0) is None
    orphaned, record = ownerless_job(Left.ORPHANED)
    assert record.detach(orphaned.id, wall=2.0) is None


def test_detach_removes_waiting_steps_and_keeps_the_running_step():
    async_job, record = running_job(ORPHAN)
    running_step, waiter, other = step_of(async_job), step_of(async_job), ticket(Job.DESTROY, "s2")
    record = with_requests(record, running_step, waiter, other).at(4).detach(async_job.id, wall=2.0)
    assert record.sync.ticket == running_step
    assert record.queue == (other,)
    assert record.end(running_step.id, wall=3.0).sync.ticket == other
    assert record.evict({"s1"}, wall=3.0).sync.ticket == other  # the step's session has ended


def test_owner_loss_policy_decides_between_release_and_orphan():
    async_job, record = running_job(OnOwnerLoss.RELEASE)
    assert record.evict({"s1"}, wall=2.0).idle
    async_job, record = running_job(ORPHAN)
    record = confirm(record, async_job.id)
    waiter = ticket(session="s2")
    record = with_requests(record, step_of(async_job), step_of(async_job), waiter).evict(
        {"s1"}, wall=2.0
    )
    assert record.async_.owner_gone is Left.ORPHANED
    assert record.async_.ticket == async_job
    assert record.sync is None
    assert record.queue == (waiter,)


@pytest.mark.parametrize("owner_gone", Left)
def test_adoption_keeps_the_job_state_and_issues_a_new_token(owner_gone):
    _, record = ownerless_job(owner_gone)
    record = with_abort_request(record).at(9)
    adopter = ticket(session="s2")
    verdict, new = adopt(record, adopter)
    new = new.at(12)
    assert verdict is Verdict.GRANTED
    assert new.async_.ticket.id == adopter.id
    assert new.async_.ticket.on_owner_loss is ORPHAN
    old_holder, new_holder = record.async_, new.async_
    assert (new_holder.token, old_holder.token, new_holder.owner_gone) == (12, 7, None)
    assert (new_holder.since, new_holder.mask, new_holder.phase, new_holder.abort) == (
        old_holder.since,
        old_holder.mask,
        old_holder.phase,
        old_holder.abort,
    )
    assert adopt(new, adopter) == (Verdict.GRANTED, new)
    assert new.request(step_of(adopter, "s2"), wall=1.0)[0] is Verdict.GRANTED


def test_job_can_become_an_orphan_only_after_confirmation_or_adoption():
    """The owner confirms an orphanable job after the grant, which sets the job's ``outlives``."""
    async_job, record = running_job(ORPHAN)
    assert record.evict({"s1"}, wall=1.0).idle
    confirmed = confirm(record, async_job.id)
    assert confirmed.evict({"s1"}, wall=1.0).async_.owner_gone is Left.ORPHANED
    assert confirmed.async_.token == record.async_.token
    assert confirm(confirmed, async_job.id) is confirmed
    assert confirm(record, "t0") is record
    assert confirm(record.end(async_job.id, wall=1.0), async_job.id).idle
    async_job, record = running_job()
    assert confirm(record, async_job.id) is record
    adopter = ticket(session="s2")
    again = adopt(ownerless_job(Left.ORPHANED)[1], adopter)[1]
    assert again.evict({"s2"}, wall=1.0).async_.owner_gone is Left.ORPHANED


def test_clear_removes_only_the_job_of_the_given_ticket():
    async_job, record = ownerless_job(Left.ORPHANED)
    assert clear(record, async_job.id, wall=1.0).idle
    assert clear(record, "t0", wall=1.0) is record
    taken = adopt(record, ticket(session="s2"))[1]
    assert clear(taken, async_job.id, wall=1.0) is taken
    async_job, record = running_job()
    step = step_of(async_job)
    both = with_requests(record, step).at(9)
    alone = clear(both, async_job.id, wall=1.0)
    assert (alone.async_, alone.sync.ticket.id) == (None, step.id)
    assert clear(alone, async_job.id, wall=1.0) is alone  # the step runs until it is ended itself


def test_adopt_requires_an_ownerless_job_of_the_same_type():
    async_job, record = ownerless_job()
    assert adopted_by_s2(record).request(step_of(async_job), wall=1.0)[0] is Verdict.NOT_OWNER
    assert adopt(adopted_by_s2(record), ticket(session="s3"))[0] is Verdict.NOT_OWNER
    other = ticket(session="s2", kind=AsyncJob.SAVE)
    assert adopt(record, other) == (Verdict.WRONG_JOB, record)
    assert adopt(JobRecord(), other) == (Verdict.WRONG_JOB, JobRecord())


def adopted_by_s2(record):
    return adopt(record, ticket(session="s2"))[1]


def test_ticket_id_no_longer_identifies_the_job_after_adoption():
    async_job, record = ownerless_job()
    adopter = ticket(session="s2")
    assert adopt(record, adopter, "t0") == (Verdict.WRONG_JOB, record)
    verdict, adopted = adopt(record, adopter, async_job.id)
    assert verdict is Verdict.GRANTED
    assert adopt(adopted, adopter, async_job.id) == (Verdict.GRANTED, adopted)  # a retry
    assert find_async_job(record, async_job.id) is find_async_job(record, "") is record.async_
    assert find_async_job(adopted, async_job.id) is None
    assert find_async_job(adopted, adopter.id) is adopted.async_
    assert find_async_job(JobRecord(), "") is None
    assert adopted.has_holder(record.async_)
    later = JobRecord().request(ticket(), wall=9.0)[1]
    assert not later.has_holder(record.async_)
    assert not JobRecord().has_holder(record.async_)


def test_first_abort_request_is_kept():
    _, record = running_job()
    aborting = with_abort_request(record)
    assert aborting.async_.abort == ABORT
    again = request_abort(aborting, AbortRequest(OWNER, 6.0, "again"))
    assert again == (Verdict.GRANTED, aborting)
    assert again[1] is aborting
    assert request_abort(JobRecord(), ABORT) == (Verdict.WRONG_JOB, JobRecord())
    assert with_abort_request(ownerless_job()[1]).async_.abort == ABORT


def test_abort_request_needs_permission_from_the_mask_but_no_slot():
    async_job, record = running_job()
    in_a_step = with_requests(record, step_of(async_job), ticket(Job.QUERY, "s2")).at(9)
    aborting = with_abort_request(in_a_step)
    assert (aborting.sync, aborting.queue) == (in_a_step.sync, in_a_step.queue)
    closed = amend(in_a_step, async_job.id, wall=1.0, mask=mask_of([]))
    assert request_abort(closed, ABORT) == (Verdict.BUSY, closed)
    closed_after_abort = amend(aborting, async_job.id, wall=1.0, mask=mask_of([]))
    assert request_abort(closed_after_abort, ABORT) == (Verdict.GRANTED, closed_after_abort)


@pytest.mark.parametrize("owner_gone", [None, *Left])
def test_forced_removal_of_an_async_job_removes_its_steps(owner_gone):
    async_job, record = running_job(ORPHAN)
    if owner_gone:
        async_job, record = ownerless_job(owner_gone)
    adopter = async_job
    if owner_gone:
        adopter = ticket(session="s2")
        record = adopt(record, adopter)[1]
    running_step, waiter = step_of(adopter, adopter.session), step_of(adopter, adopter.session)
    other = ticket(Job.SUSPEND, "s3")
    record = with_requests(record, running_step, waiter, other)
    new = record.remove([adopter.id], wall=2.0)
    assert new.async_ is None
    assert new.sync.ticket == other
    assert not new.queue
    assert record.remove(["t0"], wall=2.0) is record


def test_forced_removal_works_on_ownerless_jobs_and_waiters():
    async_job, record = ownerless_job()
    first, second = ticket(session="s2"), ticket(session="s3")
    record = with_requests(record, first, second)
    assert record.remove([async_job.id], wall=2.0).async_.ticket == first
    assert record.remove([first.id], wall=2.0).queue == (second,)


def test_abort_request_wakes_only_the_owner():
    """`woken` returns the sessions to notify. Its last argument is the session that commits."""
    async_job, record = running_job()
    aborting = with_abort_request(record)
    assert woken(record, aborting, "s9") == {"s1"}
    assert woken(aborting, amend(aborting, async_job.id, wall=1.0, phase="x"), "s9") == set()
    _, orphan = ownerless_job()
    assert woken(orphan, with_abort_request(orphan), "s9") == set()


def test_forced_removal_wakes_the_displaced_sessions_except_the_author():
    """The author is the session that commits. A displaced session loses a job or request."""
    async_job, record = running_job()
    step, waiter = step_of(async_job), ticket(Job.SUSPEND, "s2")
    record = with_requests(record, step, waiter)
    assert woken(record, record.remove([async_job.id], wall=1.0), "s9") == {"s1", "s2"}
    assert displaced_sessions(record, record.remove([waiter.id], wall=1.0), "s9") == {"s2"}
    assert displaced_sessions(record, record.remove([async_job.id], wall=1.0), "s1") == set()
    _, orphan = ownerless_job()
    assert woken(orphan, orphan.remove([orphan.async_.ticket.id], wall=1.0), "s9") == set()


def test_granted_waiter_is_woken_but_not_displaced():
    async_job, record = running_job()
    waiter = ticket(Job.SUSPEND, "s2")
    record = with_requests(record, waiter)
    assert displaced_sessions(record, record.end(async_job.id, wall=1.0), "s1") == set()
    assert woken(record, record.end(async_job.id, wall=1.0), "s1") == {"s2"}


@pytest.mark.parametrize("taken", [True, False])
def test_wakeup_that_arrives_before_the_reply_to_begin_triggers_a_read(taken):
    """Wake-ups use another connection, so one can arrive before the client tracks the job."""
    state = client_state(owner=OWNER)
    state.start_session("s1", clock.monotonic())
    op = begin(state, "vm", JobRequest("api", job=Job.ASYNC, kind=AsyncJob.BACKUP), 1.0)
    granted = decode("vm", 5, next(op).value)
    # If `taken`, the job was evicted instead, and the record is gone.
    aborting = with_abort_request(granted)
    dispatch(state, Woken(vm="vm", version=6, value=None if taken else encode(aborting)))
    with pytest.raises(StopIteration) as done:
        op.send(Committed(version=5))
    held = done.value.value
    assert held.abort is None
    # Housekeeping is the client's background task.
    housekeeping = housekeeping_loop(state)
    assert next(housekeeping) == Read(KEY)
    reply = Versioned(0, None) if taken else Versioned(6, encode(aborting))
    housekeeping.send(reply)
    assert (held.evicted, held.abort) == (taken, None if taken else ABORT)


STEPS = st.lists(
    st.tuples(
        st.sampled_from(
            [
                "begin",
                "confirm",
                "sync",
                "step",
                "end",
                "evict",
                "detach",
                "adopt",
                "abort",
                "phase",
                "force",
            ]
        ),
        st.sampled_from(["s1", "s2", "s3"]),
        st.sampled_from(list(OnOwnerLoss)),
        st.integers(0, 5),
    ),
    max_size=40,
)


def apply(record, kind, session, policy, index):
    """Apply one randomly drawn action to ``record``; ``index`` selects a ticket."""
    tickets = [*{h.ticket.id: h.ticket for _, h in record.holders()}.values(), *record.queue]
    ticket_id = tickets[index % len(tickets)].id if tickets else "t0"
    async_job = record.async_.ticket if record.async_ else None
    match kind:
        case "begin":
            return with_requests(record, ticket(session=session, on_owner_loss=policy))
        case "sync":
            return with_requests(record, ticket(Job.QUERY if index % 2 else Job.SUSPEND, session))
        case "confirm":
            return confirm(record, ticket_id)
        case "step":
            return (
                with_requests(record, step_of(async_job, async_job.session))
                if async_job
                else record
            )
        case "end":
            return record.drop(ticket_id, wall=1.0)
        case "evict":
            return record.evict({session}, wall=1.0)
        case "detach":
            return record.detach(ticket_id, wall=1.0) or record
        case "adopt":
            return adopt(record, ticket(session=session))[1]
        case "abort":
            return request_abort(record, ABORT)[1]
        case "phase":
            return amend(record, ticket_id, wall=1.0, phase=f"p{index}") or record
        case _:
            return record.remove([ticket_id], wall=1.0)


@given(STEPS)
@settings(max_examples=300, deadline=None)
@pytest.mark.second_tier
def test_async_job_invariants_hold_after_any_sequence_of_actions(steps):
    record, version, last_token = JobRecord(), 0, 0
    for kind, session, policy, index in steps:
        before, version = record, version + 1
        record = apply(record, kind, session, policy, index).at(version)
        old_holder, new_holder = before.async_, record.async_
        assert not any(record.admits(item) for item in record.queue)
        if new_holder is None:
            assert not any(item.nested for item in record.queue)
            # Only a forced removal frees an ownerless job.
            assert not (old_holder and old_holder.owner_gone and kind != "force")
            continue
        assert new_holder.token >= last_token
        last_token = new_holder.token
        assert all(
            item.parent == new_holder.ticket.id and not new_holder.owner_gone
            for item in record.queue
            if item.parent
        )
        if old_holder and old_holder.ticket.id == new_holder.ticket.id:
            mutable_fields = {"owner_gone", "abort", "phase", "outlives"}
            fields = [msgspec.structs.asdict(holder) for holder in (old_holder, new_holder)]
            assert [(k, v) for k, v in fields[0].items() if k not in mutable_fields] == [
                (k, v) for k, v in fields[1].items() if k not in mutable_fields
            ]
            assert new_holder.phase == old_holder.phase or kind == "phase"
            assert new_holder.outlives == old_holder.outlives or kind == "confirm"
            assert (old_holder.owner_gone, new_holder.owner_gone) in {
                (None, None),
                (None, Left.DETACHED),
                (None, Left.ORPHANED),
                (old_holder.owner_gone, old_holder.owner_gone),
            }
        elif old_holder and kind == "adopt":
            assert old_holder.owner_gone
            assert (new_holder.phase, new_holder.mask, new_holder.abort) == (
                old_holder.phase,
                old_holder.mask,
                old_holder.abort,
            )
            assert new_holder.token == version


@pytest.mark.parametrize(
    ("old", "own", "expected"),
    [
        (b'{"trace":1}', b"", b""),
        (b"", b'{"trace":2}', b'{"trace":2}'),
        (b'{"labels":{"a":"b"},"trace":1}', b'{"trace":2}', b'{"labels":{"a":"b"},"trace":2}'),
    ],
)
def test_adopter_keeps_its_own_extension_data_and_gets_only_the_labels(old, own, expected):
    """A newer release may store data for each ticket, such as a trace id."""
    owner = ticket(more=msgspec.Raw(old))
    record = JobRecord().request(owner, wall=0.0)[1].at(1)
    _, new = adopt(record.detach(owner.id, wall=1.0), ticket(session="s2", more=msgspec.Raw(own)))
    assert new.async_.ticket.session == "s2"
    assert bytes(new.async_.ticket.more) == expected
