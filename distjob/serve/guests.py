"""Read the names of guests and their conflicting claims, and find the VM that a name means."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from types import MappingProxyType

from distjob._clients.internal import read_by_shard_async, run_on_all_shards_async
from distjob._util import clock
from distjob._util.names import canonical_uuid, check_vm
from distjob.aio import AsyncClient
from distjob.limits.status import vm_statuses_of
from distjob.placement.conflicts import Conflict, find_conflicts
from distjob.placement.names import find_named, is_uuid, only_guest, placed_names, spelled_uuid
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


async def resolve(
    client: AsyncClient, name: str, labels: Mapping[str, str] = MappingProxyType({})
) -> str:
    """Return the VM that ``name`` means in a request. No other busy VM is read.

    The order is that of `distjob.placement.twins.resolve`, without libvirt. But a busy VM of
    exactly this name comes first even if it has only twins, because it has its own row on the page.
    The client's calls then act on both twins.

    Args:
        client: The client of the namespace.
        name: The VM as the user gave it.
        labels: The guest's name of each busy VM, which may be from a label. Only for requests that
            change nothing.

    Raises:
        BadRequest: The name is invalid, or several guests have it.
        BackendUnavailable: The store is unreachable.
    """
    uuid = canonical_uuid(check_vm(name))
    if uuid == name or not (await read_status(client, name)).idle:
        return name
    if uuid:
        return uuid
    shards = await run_on_all_shards_async(client, partial(find_named, names=[name]))
    placed = {vm for named in shards for vm in named.placed[name] if is_uuid(vm)}
    labelled = {vm for vm, label in labels.items() if label == name}
    return only_guest(name, placed) or spelled_uuid(name) or only_guest(name, labelled) or name


async def read_status(client: AsyncClient, vm: str) -> VMStatus:
    """Return the status of ``vm``, even if it is unreadable. Raises BackendUnavailable."""
    return (await read_by_shard_async(client, [vm], vm_statuses_of))[vm]


async def placed_name(client: AsyncClient, vm: str) -> str:
    """Return the name in the placement of ``vm``, or "". Raises BackendUnavailable."""
    if not is_uuid(vm):
        return ""
    return (await read_by_shard_async(client, [vm], placed_names))[vm]
