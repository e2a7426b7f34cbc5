"""The changes that a host makes to its own claims, for the libvirt hook and for ``sync``.

A *claim* says that a host has a process of a VM; see rules.py. Only the host itself knows
that, so these operations are not methods of the client.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from datetime import UTC, datetime
from functools import partial
from shlex import quote

from msgspec.structs import replace

from distjob._clients.internal import run_on_shard_of, run_with_vms_of_shard
from distjob._util import clock
from distjob.errors import WrongHost
from distjob.placement import protocol as ops
from distjob.placement import rules, saves
from distjob.placement.machines import Identity, by_machine, explain_foreign
from distjob.placement.rules import Claim, Placement, check_host
from distjob.placement.saves import Saves
from distjob.protocol.state import ClientState
from distjob.sync.client import Client

_THIRD_HOST = (
    "A migration cannot add a third host. Wait for the other migration, or run distjob libvirt sync"
    " on the host that no longer runs the guest"
)


class Host:
    """The claims of one host. Each method raises as `distjob.Client.release_claim` does."""

    def __init__(self, client: Client, name: str | Identity, daemon: str | None = None) -> None:
        """Act as the host ``name``, or one ``daemon`` of it. Raise BadRequest for a bad name."""
        self.client = client
        self.identity = name if isinstance(name, Identity) else Identity(name)
        self.name = check_host(self.identity.name)
        self.daemon = daemon
        self._indexed: dict[ClientState, Collection[str]] = {}
        """By shard, the index as `placements` has listed it. `repair_index` uses it once."""

    def start(self, vm: str, name: str, *, incoming: bool = False, advice: str = "") -> None:
        """Claim ``vm`` before its process is started. Start the process only if this returns.

        Args:
            vm: The VM's name in distjob.
            name: The guest's name in libvirt.
            incoming: Whether the process is the target of a live migration.
            advice: What a refusal advises, if the caller knows that the guest runs elsewhere.

        Raises:
            WrongHost: Another host has a claim, and is not the source of this migration.
        """
        change = self._update(
            vm,
            lambda old: rules.start(
                old, self.name, name, clock.wall(), incoming=incoming, daemon=self.daemon
            ),
        )
        if foreign := self.identity.foreign_claim(change.before):
            raise WrongHost(explain_foreign(foreign, name), vm=vm, hosts=(self.name,))
        if not change.written and (rival := self.rival(change.before)):
            raise WrongHost(
                f"guest {name!r} is on host {self.name!r} under another libvirt daemon,"
                f" {rival.daemon!r}. Stop it there. If it does not run there, run distjob libvirt"
                " sync --connect with the URI of that daemon",
                vm=vm,
                hosts=(self.name,),
            )
        if not change.written:
            raise _refusal(
                vm, name, change.before.others(self.name), _THIRD_HOST if incoming else advice
            )

    def confirm(self, vm: str, name: str) -> None:
        """Claim ``vm`` for a process that exists, even if other hosts have a claim."""
        self.change(
            vm, lambda old: rules.confirm(old, self.name, name, clock.wall(), daemon=self.daemon)
        )

    def release(self, vm: str) -> None:
        """Remove the claim on ``vm``, if there is one, after its process has ended."""
        self._update(vm, lambda old: rules.release(old, self.name, self.daemon))

    def change(self, vm: str, edit: ops.Edit) -> ops.Change:
        """Apply ``edit``. If it adds this host's claim, mark the guest's saves as outdated."""
        adds_claim = False

        def watched(old: Placement) -> Placement | None:
            nonlocal adds_claim
            new = edit(old)
            adds_claim |= new is not None and self.name in set(new.hosts) - set(old.hosts)
            return new

        change = self._update(vm, watched)
        if adds_claim and change.maybe_written:
            self.update_saves(vm, partial(saves.started, host=self.name))
        return change

    def update_saves(self, vm: str, edit: Callable[[Saves], Saves]) -> Saves:
        """Apply ``edit`` to the records of the guest's managed saves, and return its result."""
        return run_on_shard_of(self.client, vm, lambda state: saves.update(state, vm, edit))

    def confirm_if_unchanged(
        self, seen: Placement, name: str, *, migrating: bool, stranded: bool | None = None
    ) -> bool:
        """Claim the VM unless its placement has changed since ``seen``. Return whether it did."""
        return self._update_if_unchanged(
            seen,
            rules.confirm(
                seen,
                self.name,
                name,
                clock.wall(),
                migrating=migrating,
                stranded=stranded,
                daemon=self.daemon,
            ),
        )

    def release_if_unchanged(self, seen: Placement) -> bool:
        """Release the VM unless its placement has changed since ``seen``. Return whether it did."""
        return self._update_if_unchanged(seen, rules.release(seen, self.name, self.daemon))

    def drop_token_if_unchanged(self, seen: Placement) -> bool:
        """Drop the token unless the placement has changed since ``seen``. Return whether it did."""
        return self._update_if_unchanged(seen, replace(seen, token=None))

    def rival(self, placement: Placement) -> Claim | None:
        """Return the claim under this name if it belongs to another machine or daemon."""
        foreign = self.identity.foreign_claim(placement)
        return foreign or rules.rival(placement, self.name, self.daemon)

    def namesakes(self, placements: Iterable[Placement]) -> list[str]:
        """Return an error for each other machine that has claims under this name."""
        groups = by_machine(filter(self.identity.foreign_claim, placements), self.name)
        return [
            explain_foreign(claim, first.name)
            for first, *_ in groups.values()
            if (claim := first.claim_of(self.name))
        ]

    def placements(self, also: Collection[str]) -> dict[str, Placement]:
        """Return the placements with a claim of this host, and those of the VMs in ``also``.

        The claims that this machine has under a former name are moved first.
        """
        for name in self.identity.former:
            self._move_claims(Host(self.client, name))
        shards = run_with_vms_of_shard(
            self.client, (), lambda state, _: ops.scan(state, self.name, self._indexed)
        )
        found = dict(sorted({one.vm: one for shard in shards for one in shard}.items()))
        for shard in run_with_vms_of_shard(self.client, set(also) - set(found), ops.read_many):
            found |= {one.vm: one for one in shard}
        return found

    def repair_index(self, placements: Collection[Placement]) -> None:
        """Make the indexes agree with this host's claims in a result of `placements`."""
        claimed = {one.vm: one for one in placements if self.name in one.hosts}
        run_with_vms_of_shard(
            self.client,
            claimed,
            lambda state, vms: ops.repair_index(
                state, self.name, [claimed[vm] for vm in vms], self._indexed.pop(state, None)
            ),
        )

    def _move_claims(self, former: Host) -> None:
        remaining = []
        for seen in former.placements(()).values():
            if self.identity.renamed(seen, self.daemon) == seen:
                remaining.append(seen)
            else:
                self._update(seen.vm, lambda renamed: renamed)
        former.repair_index(remaining)

    def _update_if_unchanged(self, seen: Placement, new: Placement | None) -> bool:
        return self.change(seen.vm, lambda old: new if old == seen else None).written

    def _update(self, vm: str, edit: ops.Edit) -> ops.Change:
        edit = partial(self.identity.apply, edit, daemon=self.daemon)
        return run_on_shard_of(
            self.client, vm, lambda state: ops.update(state, vm, self.name, edit)
        )


def format_time(seconds: float) -> str:
    """Format the time of a claim, in UTC because hosts may be in different time zones."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def _refusal(vm: str, name: str, others: tuple[Claim, ...], advice: str) -> WrongHost:
    where = " and ".join(f"{claim.host!r} since {format_time(claim.since)}" for claim in others)
    advice = advice or (
        "Stop or migrate it there. If it does not run there, run distjob libvirt sync on that host."
        " If that host is powered off, run:"
        f" distjob placement release {quote(vm)} --host {quote(others[0].host)} --powered-off"
    )
    hosts = tuple(claim.host for claim in others)
    return WrongHost(f"guest {name!r} is on host {where}. {advice}", vm=vm, hosts=hosts)
