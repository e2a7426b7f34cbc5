"""Treat the jobs on a guest's name and on its UUID as one job.

The *main job* (see twin_labels.py) has the owner, the phase and the abort request. Its twin only
keeps the other name locked, and has no owner while the main job is adopted. The two records can be
on different shards, so no commit changes both. Instead:

- A call that adopts, aborts or discards the twin acts on the main job. So the job has one owner.
- The main job cannot be adopted or discarded while its twin has an owner.
- The twin is discarded after the main job has ended. An eviction of either job evicts the other.
- If that second step fails, the twin remains without an owner. `Client.orphans` then lists it,
  unless it is a hold. It can be discarded, but not adopted, because it locks only one name.

Only the labels of a job show that it has a twin, so other jobs cost no further request.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

import msgspec

from distjob.errors import (
    BackendUnavailable,
    DistjobError,
    NotOwner,
    OutcomeUnknown,
    RecordError,
    WrongJob,
)
from distjob.protocol import admin
from distjob.protocol.effects import Op
from distjob.protocol.requests import AdoptRequest
from distjob.protocol.retry import GRACE
from distjob.protocol.shards import on_shard
from distjob.protocol.state import ClientState, Extension, HeldJob
from distjob.protocol.state.extension import Removal
from distjob.protocol.status import status
from distjob.rules.async_job import was_adopted
from distjob.rules.keys import Key
from distjob.rules.labels import decode_labels
from distjob.rules.optional_formats.twin_labels import is_twin, main_vm_in, twin_in
from distjob.rules.queue import Record
from distjob.rules.record import JobRecord
from distjob.rules.status import JobStatus
from distjob.rules.ticket import Holder, Ticket, Verdict
from distjob.rules.vm import VM

log = logging.getLogger("distjob")


class Twins(Extension):
    """Refers calls to the main job, and removes the twin of a job that is gone."""

    def __init__(self, state: ClientState) -> None:
        self._state = state

    def main_job(self, vm: str, labels: Mapping[str, str]) -> Op[tuple[str, JobStatus] | None]:
        if other := main_vm_in(labels):
            with suppress(RecordError):  # no job begins on that VM, so this one can be freed
                if job := (yield from self._find_twin(vm, labels)):
                    return other, job
        return None

    def check_no_owner(self, vm: str, labels: Mapping[str, str]) -> Op[None]:
        if (other := twin_in(labels)) and not main_vm_in(labels):
            with suppress(BackendUnavailable, RecordError):  # a failed shard blocks no other one
                if (twin := (yield from self._find_twin(vm, labels))) and twin.alive:
                    raise NotOwner(
                        f"VM {vm!r}: the async job also holds VM {other!r}, where its owner"
                        f" {twin.controller!r} is alive. Abort or evict it instead"
                    )

    def async_job_ends_later(self, held: HeldJob) -> None:
        state = self._state

        def remove_twin() -> Op[None]:
            state.set_deadline(state.clock.monotonic() + 2 * GRACE)
            yield from self.async_job_ended(held)

        def start() -> None:
            state.cleanup.to_start.append(remove_twin)
            state.outbox.callback_wakeup.set()

        if _must_remove_twin(held):
            state.cleanup.after_removal(held.key, held.ticket.id, start)

    def async_job_ended(self, held: HeldJob) -> Op[None]:
        if _must_remove_twin(held):
            labels = decode_labels(held.ticket.more)
            try:
                yield from self._remove_twin(held.key.name, labels, "discarded", "")
            except OutcomeUnknown as error:  # the caller's own job has ended
                log.error("%s", error)

    def jobs_removed(self, key: Key, jobs: Sequence[Holder], how: Removal, reason: str) -> Op[None]:
        # A waiter has no token. Its command gives the twin back when it learns of the eviction.
        for job in jobs if key.kind is VM else ():
            if job.token and twin_in(labels := decode_labels(job.ticket.more)):
                yield from self._remove_twin(key.name, labels, how, reason)

    def _find_twin(self, vm: str, labels: Mapping[str, str]) -> Op[JobStatus | None]:
        other = twin_in(labels)
        found = yield from on_shard(self._state, other, partial(status, name=other))
        return next((job for job in found.holders if is_twin(vm, labels, job.labels)), None)

    def _remove_twin(
        self, vm: str, labels: Mapping[str, str], how: Removal, reason: str
    ) -> Op[None]:
        """Remove the twin of a job that is gone from ``vm``. Raises `OutcomeUnknown`."""
        other = twin_in(labels)
        if main_vm_in(labels) and how != "evicted":
            return  # only an eviction of the twin may end the main job
        try:
            if (twin := (yield from self._find_twin(vm, labels))) is None:
                return
            if how == "evicted":
                evict = partial(admin.evict, name=other, tickets=[twin.ticket], reason=reason)
                yield from on_shard(self._state, other, evict)
            # After a lost session, the main job may still exist, with or without a new owner.
            elif not (yield from self.main_job(other, twin.labels)):
                discard = partial(admin.discard, vm=other, ticket=twin.ticket)
                yield from on_shard(self._state, other, discard)
        except (NotOwner, WrongJob):
            pass  # the twin's owner ends it, or another client has done so
        except DistjobError as error:
            raise OutcomeUnknown(
                f"the job on VM {vm!r} has ended, but its job on VM {other!r} may remain: {error}."
                " If distjob ls shows that job, discard it",
                vm=other,
            ) from error


def _must_remove_twin(held: HeldJob) -> bool:
    """Return whether ``held`` has a twin and was adopted. The first owner ends both jobs itself."""
    return bool(twin_in(decode_labels(held.ticket.more))) and was_adopted(held.more, None)


class MayHaveMainJob(Exception):
    """The clients' first attempt to adopt has found one of two twins; see `redirect`."""


class FirstAdoption(AdoptRequest, frozen=True, gc=False):
    """An adoption that leaves a job with a twin unchanged, and raises `MayHaveMainJob`."""

    def edit(
        self, state: ClientState, record: JobRecord, ticket: Ticket, *, wait: bool
    ) -> tuple[Verdict, Record]:
        if _has_twin(record):
            return Verdict.WRONG_JOB, record
        return super().edit(state, record, ticket, wait=wait)

    def refusal(self, name: str, record: JobRecord, ticket: Ticket, wall: float) -> str:
        if _has_twin(record):
            raise MayHaveMainJob(name)
        return super().refusal(name, record, ticket, wall)


def first_adoption(request: AdoptRequest) -> FirstAdoption:
    """Return the first attempt of ``request``."""
    return FirstAdoption(**msgspec.structs.asdict(request))


def _has_twin(record: JobRecord) -> bool:
    return record.async_ is not None and bool(twin_in(decode_labels(record.async_.ticket.more)))


def redirect(state: ClientState, vm: str, request: AdoptRequest) -> Op[tuple[str, AdoptRequest]]:
    """Return the VM and the request with which to continue after `MayHaveMainJob`."""
    job = (yield from status(state, vm)).long
    if job is None:
        raise WrongJob(f"VM {vm!r}: cannot adopt the async job, because it has just ended")
    twins, ticket = Twins(state), request.last_ticket
    if other := main_vm_in(job.labels):
        if (main := (yield from twins.main_job(vm, job.labels))) is None:
            raise WrongJob(
                f"VM {vm!r}: cannot adopt the async job, because it does not hold VM {other!r},"
                " which is another name of the guest. Discard it instead"
            )
        ticket = "" if ticket == job.ticket else ticket
        vm, job = main
    yield from twins.check_no_owner(vm, job.labels)
    # The ticket keeps the call from adopting a later job, which has not been checked.
    return vm, msgspec.structs.replace(request, last_ticket=ticket or job.ticket)
