"""Release the places of a job that was begun with limits, and report their loss to its lease.

The places are released after the last job of the call. If the store has confirmed the end of all
async jobs, the places are removed. Otherwise such a job may still exist, for example as an orphan.
Then the places only lose their owner, and bound.py decides whether they stay.

`lease.release` calls `finish`. The callback loop calls `review` for all other ways in which a job
can go: garbage collection, the hold limit, an eviction, a lost session or an interrupted end.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial

from distjob.protocol.bound import STORE_ERRORS, clean_resource
from distjob.protocol.effects import Op, Spawn, Wait, perform
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState, HeldJob, Limited
from distjob.protocol.update import GRACE
from distjob.protocol.withdraw import clean_up_now
from distjob.rules.reserved import public_name, subject


def finish(state: ClientState, job: HeldJob, limited: Limited, *, ended: bool) -> Op[None]:
    """Note that ``job`` no longer needs its places, and release them if it was the last one.

    ``ended`` means that the store has confirmed the end of the job. If a store does not answer, the
    client releases its places in the background.
    """
    if job not in limited.running:  # a step, or a job that another operation has finished
        return
    try:
        if ended:
            limited.unconfirmed.discard(job)
        limited.running.discard(job)
        if not limited.running:
            yield from release_places(state, limited)
    except BaseException:  # the call was cancelled: continue in the background
        limited.running.add(job)
        limited.review()
        raise


def release_places(state: ClientState, limited: Limited) -> Op[None]:
    """Release all places, last first. It is safe to do this again, or concurrently."""
    places = {public_name(place.vm): place for place in limited.places}
    for name in reversed(limited.resources):
        release = partial(_release, limited=limited, name=name, place=places.get(name))
        with suppress(*STORE_ERRORS):
            yield from on_shard(state, name, release)


def _release(state: ClientState, limited: Limited, name: str, place: HeldJob | None) -> Op[None]:
    removed = False
    if place is not None:
        state.set_deadline(state.clock.monotonic() + 2 * GRACE)
        if not place.ended and state.holdings.find(place.vm, place.ticket.id):
            place.detaches = bool(limited.unconfirmed)
            # Schedule the cleanup first, so that it also happens if a signal handler raises here.
            state.schedule_cleanup(place.vm, place.ticket.id, detaches=place.detaches)
            state.holdings.abandon(place.vm, place.ticket.id)
            state.holdings.emit_ended(place, state.clock.monotonic())
        if not (yield from clean_up_now(state, place)):
            return
        removed = place.ended and not place.detaches and place.session.alive
    if limited.bound and not removed:
        yield from clean_resource(state, name)


def review(state: ClientState) -> Op[None]:
    """Handle the jobs in `Holdings.to_review`: a job or one of its places may be gone."""
    holdings, finishing = state.holdings, set()
    while holdings.to_review:
        job = holdings.to_review.popleft()
        limited, now = job.limited, state.clock.monotonic()
        if limited is None:
            continue
        if place := limited.lost_place(now):
            # The job and its step. A step can still run after its job was detached.
            for held in holdings.by_vm.get(job.vm, ()):
                if held.limited is limited and not held.ended:
                    # As at a hold limit, the job ends a little later, so that its holder can stop.
                    holdings.set_hold_limit(held, now)
                    reason = f"its place in {subject(place.vm)} was lost"
                    holdings.mark_lost(held, reason, place.loss_cause or "session")
        is_over = job in limited.interrupted or holdings.find(job.vm, job.ticket.id) is None
        if is_over and job in limited.running and job not in finishing:
            finishing.add(job)
            yield from perform(Spawn(_finish_in_background(state, job, limited)))


def _finish_in_background(state: ClientState, job: HeldJob, limited: Limited) -> Op[None]:
    if not job.session.alive and any(place.session.alive for place in limited.places):
        # The places are on another shard. Give the holder as much time to stop as the VM does.
        yield from perform(Wait(max(0.0, job.session.released_at - state.clock.monotonic())))
    state.set_deadline(state.clock.monotonic() + 2 * GRACE)
    yield from clean_up_now(state, job)
    yield from finish(state, job, limited, ended=False)


def may_remain(limited: Limited) -> bool:
    """Return whether one of the async jobs may stay in its VM's record if the client closes."""
    jobs = tuple(limited.unconfirmed)
    return any(job.may_orphan or (job.ended and job.detaches) for job in jobs)
