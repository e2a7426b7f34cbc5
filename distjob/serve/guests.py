"""Add data from the placements to the jobs: the names of guests, and conflicting claims."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from distjob._clients.internal import read_by_shard_async, run_on_all_shards_async
from distjob._util import clock
from distjob.aio import AsyncClient
from distjob.errors import BadRequest
from distjob.placement.conflicts import Conflict, find_conflicts
from distjob.placement.names import find_named, is_uuid, placed_names
from distjob.rules.status import VMStatus

CONFLICT_INTERVAL = 5.0
"""The least number of seconds between two reads of the conflicts."""


class Guests:
    """Reads a guest's name once while its VM is busy, and the conflicts now and then."""

    def __init__(self) -> None:
        self.names: dict[str, str] = {}
        """The name in the placement of each busy VM that is a UUID; "" if it has none."""
        self.conflicts: Sequence[Conflict] = ()
        self._due = float("-inf")

    async def update(self, client: AsyncClient, statuses: Sequence[VMStatus]) -> None:
        """Read what is missing for the busy VMs in ``statuses``. Raises BackendUnavailable."""
        guests = [one.vm for one in statuses if is_uuid(one.vm)]
        self.names = {vm: self.names[vm] for vm in guests if vm in self.names}
        unknown = [vm for vm in guests if vm not in self.names]
        self.names |= await read_by_shard_async(client, unknown, placed_names)
        if clock.monotonic() >= self._due:
            shards = await run_on_all_shards_async(client, find_conflicts)
            found_conflicts = (one for shard in shards for one in shard)
            self.conflicts = tuple(sorted(found_conflicts, key=_by_name))
            self._due = clock.monotonic() + CONFLICT_INTERVAL


def _by_name(conflict: Conflict) -> tuple[str, str]:
    return conflict.name, conflict.vm


def busy_vm_named(name: str, busy: Mapping[str, str]) -> str:
    """Return the VM that ``name`` stands for, given the guest's name of each ``busy`` VM.

    Raises BadRequest if several busy guests have that name.
    """
    if name in busy or is_uuid(name):
        return name
    return _only(name, {vm for vm, guest in busy.items() if guest == name and is_uuid(vm)})


async def guest_named(client: AsyncClient, name: str) -> str:
    """Return the UUID of the running guest ``name``, or else ``name``. Raises as above."""
    shards = await run_on_all_shards_async(client, partial(find_named, names=[name], scan=False))
    return _only(name, {vm for named in shards for vm in named.placed[name] if is_uuid(vm)})


def _only(name: str, vms: set[str]) -> str:
    if len(vms) > 1:
        raise BadRequest(
            f"{name!r} is ambiguous: it is the name of the guests {', '.join(sorted(vms))}."
            " Give a UUID"
        )
    return vms.pop() if vms else name
