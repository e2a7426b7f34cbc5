"""What must hold of requests to abort in a simulated world: whom they reach, and what is refused.

Told of commits by longwatch.py, and by the users of what they ask for. As the rest of the watch it
draws nothing and changes nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from distjob.errors import (
    BackendUnavailable,
    ClientClosed,
    DistjobError,
    JobTimeout,
    OutcomeUnknown,
    WrongJob,
)
from distjob.protocol.status import JobStatus
from distjob.testing.sim.checkers.commits import Parts
from distjob.testing.sim.checkers.model import Plain
from distjob.testing.sim.history import Plea

if TYPE_CHECKING:
    from distjob.testing.sim.checkers.invariants import Watch
    from distjob.testing.sim.machine import Machine


class PleaWatch:
    """Judges requests to abort."""

    def __init__(self, watch: Watch) -> None:
        self.watch = watch
        self.of: dict[str, list[Plea]] = {}
        """Per VM."""

    def asks(self, machine: Machine, vm: str, meant: str) -> Plea:
        """A user asks for an abort; ``meant``: the ticket that it names, or nothing."""
        count = sum(map(len, self.of.values()))
        plea = Plea(machine, f"plea{count + 1}", vm, meant, self.watch.world.now)
        self.of.setdefault(vm, []).append(plea)
        self.watch.commits.judge(vm, [plea])
        self.watch.world.log(machine.name, f"{plea.name}: abort {vm} {meant}")
        return plea

    def sees(self, plea: Plea, state: Plain) -> None:
        """What the record says at a moment since it was asked for."""
        running = state.running
        plea.jobs.add(self.watch.long.born(running["id"]) if running else "")
        if running and state.long["abort"]:
            plea.asked.add(running["id"])
        elif running and "abort" not in state.long["mask"]:
            plea.masked = True

    def made(self, vm: str, old: Plain, new: Plain, parts: Parts) -> None:
        """A commit has changed what the async job, which goes on, is asked for."""
        running, asked = new.running, new.long["abort"] or {}
        plea = next((p for p in self.of.get(vm, ()) if p.name == asked.get("reason")), None)
        if running is None or old.long["abort"] or plea is None or not plea.stands:
            self.watch.fail("abort heard", f"{vm}: {asked} was not asked of this job: {old}")
        job = self.watch.long.born(running["id"])
        if plea.machine is not parts.here or plea.made not in (None, job):
            self.watch.fail("abort heard", f"{vm}: {plea.name} has asked {plea.made}, now {job}")
        if plea.meant and self.watch.long.born(plea.meant) != job:  # it may have a new owner
            self.watch.fail("abort heard", f"{vm}: {plea.name} means {plea.meant}, not {running}")
        if "abort" not in old.long["mask"]:
            self.watch.fail("abort heard", f"{vm}: {plea.name} was masked out: {old}")
        plea.made = job
        self.watch.world.seen["asked to abort"] += 1
        self.watch.world.seen["asked to abort in a step"] += "sync" in new.seats

    def returned(self, plea: Plea, status: JobStatus) -> None:
        """It was acknowledged."""
        self._close(plea)
        plea.stands = False
        if status.ticket not in plea.asked:
            said = f"asked {status.ticket} to abort, and the store says {sorted(plea.asked)}"
            self.watch.fail("abort heard", f"{plea.name} {said}")
        self.watch.world.seen["abort"] += 1

    def raised(self, plea: Plea, error: BaseException) -> None:
        """It has failed, or was cancelled."""
        if plea.machine.crashed:
            return
        self.watch.commits.judge(plea.vm, [plea])
        self._close(plea)
        match error:
            case WrongJob():
                plea.stands = False
                self.watch.check_refusal(plea, error, right=plea.none or plea.changed)
            case JobTimeout():
                plea.stands = False
                self.watch.check_refusal(plea, error, right=plea.masked)
            case OutcomeUnknown() | BackendUnavailable() | ClientClosed():
                plea.stands = isinstance(error, OutcomeUnknown)
                self.watch.excused_error(plea, error)
            case DistjobError():
                self.watch.fail("no surprise", f"{plea.name}: {error!r}")

    def _close(self, plea: Plea) -> None:
        plea.open = False
        self.watch.on_time(plea)
