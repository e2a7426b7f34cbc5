"""Checks the life cycle of async jobs: ownership, adoption, and their mask, phase and progress.

A job is orphaned only if its owner's session ends after the owner has stored the flag ``outlives``.
A commit's author is the session that sent it.
"""

from __future__ import annotations

from tools.engine.model import ModelRecord, ModelTicket, may_outlive
from tools.sim.checkers.aborts import AbortChecker
from tools.sim.checkers.base import BaseChecker, CommitDiff
from tools.sim.cluster import Cluster
from tools.sim.history import History, Lease
from tools.sim.machine import Machine


class AsyncJobChecker(BaseChecker):
    """Checks commits that change an async job, and the results of its owner's calls."""

    def __init__(self, cluster: Cluster, history: History, aborts: AbortChecker) -> None:
        super().__init__(cluster, history)
        self._aborts = aborts
        self._pending_phases: dict[str, set[str]] = {}
        """The phases that an owner's commits may still store, by ticket id."""
        self._state_at_adoption: dict[str, tuple[str, str]] = {}
        """The phase and abort reason at the time of an adoption, by the adopter's ticket id."""

    # -- commits -------------------------------------------------------------------------------

    def may_clean_up(self, orphan: ModelTicket, machine: Machine) -> bool:
        """Return whether ``machine`` left this orphan by accident and so may remove it.

        That is the case if the begin call never returned the job, or if the user called end.
        """
        call = self.history.begin_of(orphan)
        unwanted = call.lease is None or call.end_called
        return call.machine is machine and unwanted and not call.detach_called

    def check_release(self, vm: str, old: ModelRecord, diff: CommitDiff) -> None:
        """Check a commit that removed an async job that had an owner, without using force."""
        job = old.async_job
        assert job is not None
        call = self.history.begin_of(job)
        # A begin that the store applied twice has two tokens (grant numbers).
        granted_twice = len(self.history.tokens[job["id"]]) > 1
        unwanted = (
            call.lease is None or call.end_called or granted_twice or call.lease.hold_limit_reached
        )
        if old.outlives and (job["id"] in diff.expired or not unwanted):
            self.fail("owner loss", f"{vm}: {job['id']} ended instead of becoming an orphan")
        if job["id"] in diff.ended and call.spec.adopts and call.lease is None:
            self.fail("owner loss", f"{vm}: the cancelled adoption {call.name} ended the job")

    def check_commit(self, vm: str, old: ModelRecord, new: ModelRecord, diff: CommitDiff) -> None:
        """Check that the commit's author was allowed to make its changes to the async job."""
        old_job, new_job = old.async_job, new.async_job
        if new_job is None:
            self._count_release(old, diff)
            return
        first_owners = self.history.first_owners
        previous: str = old_job["id"] if old_job and diff.adopter is new_job else new_job["id"]
        first_owners.setdefault(new_job["id"], first_owners.get(previous, previous))
        if old_job is not None and old_job["id"] == new_job["id"]:
            self._check_update(vm, old, new, diff)
        elif diff.adopter is new_job:
            self._check_adoption(vm, old, new, diff)
        elif not new.async_state_is_initial:
            self.fail("async job state", f"{vm}: a new job has another job's state: {new}")

    def _check_update(self, vm: str, old: ModelRecord, new: ModelRecord, diff: CommitDiff) -> None:
        """Check a commit after which the async slot holds the same ticket as before."""
        job = new.async_job
        assert job is not None
        from_owner = self.cluster.session_hosts[job["session"]] is diff.machine
        changed = {key for key, value in new.async_state.items() if old.async_state[key] != value}
        if changed & {"mask", "phase", "progress"} and (not from_owner or old.owner_gone):
            self.fail("async job state", f"{vm}: non-owner {diff.author} changed {old} to {new}")
        phase = new.async_state["phase"]
        if "phase" in changed and phase not in self._pending_phases.get(job["id"], ()):
            self.fail("async job state", f"{vm}: the owner did not set the phase {phase!r}")
        if "abort" in changed:
            self._aborts.check_commit(vm, old, new, diff)
        if "outlives" in changed and not (
            new.outlives and may_outlive(job) and job["session"] == diff.author
        ):
            self.fail("owner loss", f"{vm}: {diff.author} changed 'outlives': {old} to {new}")
        if old.owner_gone != new.owner_gone:
            self._check_owner_loss(vm, old, new, diff)

    def _check_owner_loss(
        self, vm: str, old: ModelRecord, new: ModelRecord, diff: CommitDiff
    ) -> None:
        """Check a commit that marked the async job as orphaned or detached."""
        job = new.async_job
        assert job is not None
        call = self.history.begin_of(job)
        from_owner = self.cluster.session_hosts[job["session"]] is diff.machine
        if old.owner_gone or not new.owner_gone:
            self.fail("owner loss", f"{vm}: an ownerless job changed from {old} to {new}")
        if new.owner_gone == "orphaned":
            owner_is_closing = from_owner and diff.machine.state.closing
            if not old.outlives or (self.alive(job["session"]) and not owner_is_closing):
                self.fail("owner loss", f"{vm}: the job was wrongly orphaned: {old}")
            if call.end_called and not call.releasing and job["session"] == diff.author:
                self.fail("owner loss", f"{vm}: the owner called end but left an orphan: {old}")
        elif new.owner_gone == "detached":
            # The client itself detaches an unused adoption, and a job held past its time limit.
            unused_adoption = call.spec.adopts and (call.lease is None or call.lease.finished)
            at_limit = call.lease is not None and call.lease.hold_limit_reached
            if not (from_owner and (call.detach_called or unused_adoption or at_limit)):
                self.fail("owner loss", f"{vm}: the job was detached without its owner's request")
        self.stats[f"{new.owner_gone} in phase {new.async_state['phase'] or 'none'}"] += 1
        self.stats["auto-detached"] += new.owner_gone == "detached" and not call.detach_called

    def _check_adoption(
        self, vm: str, old: ModelRecord, new: ModelRecord, diff: CommitDiff
    ) -> None:
        """Check that a commit adopted the intended job and preserved the job's state."""
        old_job, new_job = old.async_job, new.async_job
        if old_job is None or new_job is None:
            self.fail("owner loss", f"{vm}: {diff.adopter} adopted a job that does not exist")
        call = self.history.begin_of(new_job)
        if call.target not in ("", old_job["id"]):
            message = f"{vm}: {call.name} targets {call.target} but adopted {old_job['id']}"
            self.fail("owner loss", message)
        if not old.owner_gone and not old.outlives:
            self.fail("owner loss", f"{vm}: {old_job['id']} was adopted but ends with its owner")
        # ``left`` says why the job has no owner, so the adoption must clear it.
        expected = {**old.async_state, "left": "", "outlives": True}
        if (
            new.async_state != expected
            or old_job["kind"] != new_job["kind"]
            or not may_outlive(new_job)
        ):
            self.fail("async job state", f"{vm}: the adoption changed {old} to {new}")
        abort_reason = (new.async_state["abort"] or {}).get("reason", "")
        self._state_at_adoption[new_job["id"]] = new.async_state["phase"], abort_reason
        self.stats[f"{old.owner_gone or 'expired'}, adopted"] += 1

    def _count_release(self, old: ModelRecord, diff: CommitDiff) -> None:
        job = old.async_job
        if job and not old.owner_gone and job["id"] in diff.expired:
            self.stats[f"released in phase {old.async_state['phase'] or 'none'}"] += 1

    # -- calls of the owner --------------------------------------------------------------------

    def set_phase_started(self, lease: Lease, phase: str) -> None:
        """Record that the owner is about to set ``phase``."""
        self._pending_phases.setdefault(lease.held.ticket.id, set()).add(phase)

    def set_phase_returned(self, lease: Lease, phase: str) -> None:
        """Check that ``phase`` is stored. From now on, no earlier phase may arrive late."""
        self._pending_phases[lease.held.ticket.id] = set()
        record = self._record_with(lease)
        if record is not None and record.async_state["phase"] != phase:
            message = f"{lease.call.name} set the phase {phase!r}, but the store has {record}"
            self.fail("async job state", message)
        self.stats["phase set"] += 1

    def adopt_returned(self, lease: Lease) -> None:
        """Check that the new owner sees the phase and abort request that the job had."""
        held = lease.held
        stored = self._state_at_adoption.get(held.ticket.id)
        if stored is None:
            self.fail("async job state", f"{lease.call.name} returned without an adopting commit")
        phase, abort_reason = stored
        seen_reason = held.abort.reason if held.abort else ""
        if phase != held.phase or (abort_reason and abort_reason != seen_reason):
            message = f"{lease.call.name} adopted {stored} but sees {(held.phase, seen_reason)}"
            self.fail("async job state", message)
        self.stats["adopted"] += 1

    def detach_returned(self, lease: Lease) -> None:
        """Check that the job has no owner in the store and that its last progress is stored."""
        record, name = self._record_with(lease), lease.call.name
        if record is not None and not record.owner_gone:
            self.fail("owner loss", f"{name} detached its job, but the store has {record}")
        progress = lease.progress
        if progress and record and record.progress_done != progress.done:
            message = f"{name} set {progress}, but the store has {record.async_state}"
            self.fail("async job state", message)
        self.stats["detached"] += 1

    def _record_with(self, lease: Lease) -> ModelRecord | None:
        """Return the VM's record if its async slot still holds the lease's ticket."""
        record = self.history.record(lease.call.vm)
        job = record.async_job
        return record if job and job["id"] == lease.held.ticket.id else None
