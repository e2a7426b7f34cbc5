"""What must hold when a simulated world has come to rest, when all have closed, and in the end.

As the rest of the watch it draws nothing and changes nothing.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from distjob.protocol.state import SWEEPER
from distjob.testing.sim.checkers.model import Plain
from distjob.testing.sim.history import Lease

if TYPE_CHECKING:
    from distjob.testing.sim.checkers.invariants import Watch
    from distjob.testing.sim.world import World


class Aftermath:
    """Judges what stays behind."""

    def __init__(self, watch: Watch) -> None:
        self.watch = watch

    def at_rest(self) -> None:
        """All users have gone home, and everybody had time to tidy up. Who was left may stay."""
        server, world = self.watch.world.server, self.watch.world
        lost = [session for session in self.watch.authors if not server.alive(session)]
        world.unclean = world.unclean or any(self.watch.homes[session].up for session in lost)
        for vm, calls in self.watch.open.items():
            if calls:
                self.watch.fail("in time", f"{vm}: {calls[0].name} never returned")
            if pleas := [plea for plea in self.watch.pleas.of.get(vm, ()) if plea.open]:
                self.watch.fail("in time", f"{vm}: {pleas[0].name} never returned")
        for vm, version in server.scan():
            if vm == SWEEPER:
                continue  # whose client keeps it until it closes
            state = Plain(version.value)
            living = [t["id"] for t in state.owned() if server.alive(t["session"])]
            living += [ticket for ticket, session in state.told.items() if server.alive(session)]
            if living or not (world.unclean or state.left):
                self.watch.fail("nothing left", f"{vm}: {state}, of which alive: {living}")
        for machine in world.machines:
            client = machine.state
            held = client.holdings.by_vm.keys() - {SWEEPER}
            if machine.up and (
                client.waiting.by_vm
                or client.cleanup.pending
                or held
                or client.holdings.with_pending_progress
            ):
                left = f"{client.waiting.by_vm} {client.cleanup.pending} {held} {client.holdings.with_pending_progress}"
                self.watch.fail("nothing left", f"controller {machine.name}: {left}")
            world.seen["old view kept"] += len(client.cache.snapshots) if machine.up else 0
        for lease in self.watch.leases.values():
            self._check_told(lease)

    def _check_told(self, lease: Lease) -> None:
        machine = lease.call.machine
        if lease.told > 1 or (lease.told and lease.ended_well):
            self.watch.fail("no false alarm", f"{lease.call.name} was told of its loss wrongly")
        if lease.listens and lease.lost_in_use and not lease.told and machine.up:
            self.watch.fail("no false alarm", f"{lease.call.name} was not told of its loss")
        if lease.abort_told > 1:
            self.watch.fail("abort heard", f"{lease.call.name} was told twice")

    def closed(self, world: World) -> None:
        """All controllers have closed or crashed."""
        if open_ := [machine.name for machine in world.machines if machine.up]:
            self.watch.fail("in time", f"close never returned: {open_}")
        values = {vm: Plain(version.value) for vm, version in world.server.scan()}
        world.orphans = any(state.running for state in values.values())
        owned = [f"{vm}: {state}" for vm, state in values.items() if any(state.owned())]
        if not world.unclean and (left := [*owned, *world.server.living()]):
            self.watch.fail("nothing left", f"{left}")

    def clean(self, world: World) -> None:
        """The janitor has gone, too."""
        for vm, version in world.server.scan():
            if vm != SWEEPER:  # of one that died: whoever sweeps next takes it out
                self.watch.fail("nothing left", f"{vm}: {Plain(version.value)}")
        if left := world.server.living():
            self.watch.fail("nothing left", f"sessions: {left}")
