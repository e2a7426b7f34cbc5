"""What must hold of async jobs in a simulated world: who owns them, what is kept, who is told.

Told of commits by commits.py, and by the users of what they say and hear. As the rest of the watch
it draws nothing and changes nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from distjob.testing.sim.checkers.commits import Parts
from distjob.testing.sim.checkers.model import Plain, PlainTicket, may_outlive
from distjob.testing.sim.history import Lease

if TYPE_CHECKING:
    from distjob.testing.sim.checkers.invariants import Watch
    from distjob.testing.sim.machine import Machine


class LongWatch:
    """Judges the life of async jobs."""

    def __init__(self, watch: Watch) -> None:
        self.watch = watch
        self._saying: dict[str, set[str]] = {}
        """By ticket, the phases that its owner may be setting."""
        self._born: dict[str, str] = {}
        """By ticket of an owner, that of the first owner of the same job."""
        self._found: dict[str, tuple[str, str]] = {}
        """By ticket of one who has adopted: phase and request to abort at that moment."""

    # -- commits -------------------------------------------------------------------------------

    def tidied(self, running: PlainTicket, here: Machine) -> bool:
        """Whether this orphan is taken out by who has left it, and should not have."""
        call = self.watch.calls[running["api"]]
        return call.machine is here and (call.lease is None or call.ended) and not call.leaving

    def freed(self, vm: str, old: Plain, parts: Parts) -> None:
        """A job was freed while it had an owner, and not by force."""
        running = old.running
        assert running is not None
        call = self.watch.calls[running["api"]]
        again = len(self.watch.commits.granted[running["id"]]) > 1  # its begin was applied twice
        timed_out = call.lease is not None and call.lease.timed_out
        given_up = call.lease is None or call.ended or again or timed_out
        if old.outlives and (running["id"] in parts.dead or not given_up):
            self.watch.fail("owner loss", f"{vm}: {running['id']} was to stay when its owner went")
        if running["id"] in parts.own and call.wish.adopts and call.lease is None:
            self.watch.fail("owner loss", f"{vm}: {call.name} adopted, was cancelled, and ended it")

    def check(self, vm: str, old: Plain, new: Plain, parts: Parts) -> None:
        """What the author has changed of the async job was its to change."""
        was, now = old.running, new.running
        if now is not None:
            first: str = was["id"] if was and parts.heir is now else now["id"]
            self._born.setdefault(now["id"], self._born.get(first, first))
        if now is None:
            self._count_loss(old, parts)
        elif was is not None and was["id"] == now["id"]:
            self._check_changes(vm, old, new, parts)
        elif parts.heir is now:
            self._check_heir(vm, old, new, parts)
        elif not new.fresh:
            self.watch.fail("phase kept", f"{vm}: a new job has what was said of another: {new}")

    def _check_changes(self, vm: str, old: Plain, new: Plain, parts: Parts) -> None:
        watch, running = self.watch, new.running
        assert running is not None
        home, call = watch.homes[running["session"]], watch.calls[running["api"]]
        changed = {name for name, said in new.long.items() if old.long[name] != said}
        if changed & {"mask", "phase", "progress"} and (home is not parts.here or old.left):
            watch.fail("phase kept", f"{vm}: {parts.author} changed {old} into {new}")
        said = new.long["phase"]
        if "phase" in changed and said not in self._saying.get(running["id"], ()):
            watch.fail("phase kept", f"{vm}: it became {said!r}, which its owner did not say")
        if "abort" in changed:
            watch.pleas.made(vm, old, new, parts)
        if "outlives" in changed and not (
            new.outlives and may_outlive(running) and running["session"] == parts.author
        ):
            watch.fail("owner loss", f"{vm}: {parts.author} made {old} into {new}")
        if "left" not in changed:
            return
        lives = watch.world.server.alive(running["session"])
        closes = home is parts.here and home.state.closing
        late = call.ended and not call.ending and running["session"] == parts.author
        given_back = call.wish.adopts and (call.lease is None or call.lease.over)
        given_back = given_back or (call.lease is not None and call.lease.timed_out)
        if old.left or not new.left:
            watch.fail("owner loss", f"{vm}: {old} became {new}")
        elif new.left == "orphaned" and (not old.outlives or (lives and not closes)):
            watch.fail("owner loss", f"{vm}: it was orphaned, and should not have been: {old}")
        elif new.left == "orphaned" and late:
            watch.fail("owner loss", f"{vm}: its owner had called end, and left an orphan: {old}")
        elif new.left == "detached" and not (home is parts.here and (call.leaving or given_back)):
            watch.fail("owner loss", f"{vm}: it was detached, and its owner did not want that")
        else:
            watch.world.seen[f"{new.left} in phase {said or 'none'}"] += 1
            watch.world.seen["given back"] += new.left == "detached" and not call.leaving

    def _check_heir(self, vm: str, old: Plain, new: Plain, parts: Parts) -> None:
        watch, was, now = self.watch, old.running, new.running
        if was is None or now is None:
            watch.fail("owner loss", f"{vm}: {parts.heir} adopted nothing")
        meant = watch.calls[now["api"]].meant
        if meant not in ("", was["id"]):
            watch.fail("owner loss", f"{vm}: {now['api']} means {meant}, and adopted {was['id']}")
        if not old.left and not old.outlives:
            watch.fail("owner loss", f"{vm}: {was['id']} has ended with its owner, not been left")
        kept = {**old.long, "left": "", "outlives": may_outlive(now)}
        policies = [ticket.get("on_owner_loss", "release") for ticket in (was, now)]
        if new.long != kept or was["kind"] != now["kind"] or policies[0] != policies[1]:
            watch.fail("phase kept", f"{vm}: adopted, {old} became {new}")
        self._found[now["id"]] = new.long["phase"], (new.long["abort"] or {}).get("reason", "")
        watch.world.seen[f"{old.left or 'of the dead'}, adopted"] += 1

    def _count_loss(self, old: Plain, parts: Parts) -> None:
        running = old.running
        if running and not old.left and running["id"] in parts.dead:
            self.watch.world.seen[f"released in phase {old.long['phase'] or 'none'}"] += 1

    # -- what users say and are told -----------------------------------------------------------

    def says(self, lease: Lease, phase: str) -> None:
        """An owner sets the phase."""
        self._saying.setdefault(lease.held.ticket.id, set()).add(phase)

    def said(self, lease: Lease, phase: str) -> None:
        """It was acknowledged: no other can come late."""
        self._saying[lease.held.ticket.id] = set()
        state = self._state(lease)
        if state is not None and state.long["phase"] != phase:
            self.watch.fail("phase kept", f"{lease.call.name} set {phase!r}: {state}")
        self.watch.world.seen["phase set"] += 1

    def adopted(self, lease: Lease) -> None:
        """An adoption has returned: it has found the job as it was."""
        held, found = lease.held, self._found.get(lease.held.ticket.id)
        asked = held.abort.reason if held.abort else ""
        if found is None or found[0] != held.phase or (found[1] and found[1] != asked):
            self.watch.fail("phase kept", f"{lease.call.name} adopted, and found {held.phase!r}")
        self.watch.world.seen["adopted"] += 1

    def parted(self, lease: Lease) -> None:
        """A detach was acknowledged."""
        state = self._state(lease)
        if state is not None and not state.left:
            self.watch.fail("owner loss", f"{lease.call.name} was detached: {state}")
        said = lease.progress
        if said and state and (state.long["progress"] or {}).get("done") != said.done:
            self.watch.fail("phase kept", f"{lease.call.name} had come to {said}: {state.long}")
        self.watch.world.seen["detached"] += 1

    def born(self, ticket_id: str) -> str:
        """The ticket of the first owner of this one's job."""
        return self._born.get(ticket_id, "")

    def _state(self, lease: Lease) -> Plain | None:
        """The record, if the async job in it is this ticket's."""
        state = self.watch.states.get(lease.call.vm) or Plain()
        running = state.running
        return state if running and running["id"] == lease.held.ticket.id else None
