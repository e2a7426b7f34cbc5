"""Read-only queries about resources. They raise as those in `distjob.protocol.status` do."""

from __future__ import annotations

from typing import cast

import msgspec

from distjob.limits.kind import RESOURCE, PermitStatus
from distjob.protocol.effects import Op
from distjob.protocol.state import ClientState
from distjob.protocol.status import busy, scan, status, statuses
from distjob.rules.status import VMStatus
from distjob.rules.vm import VM


class ResourceStatus(msgspec.Struct, frozen=True, kw_only=True):
    """All holders and waiters of one resource at one version of its record."""

    name: str
    """The resource's name."""
    version: int
    """The record's version, which rises with each change; 0 if the record is unreadable."""
    holders: tuple[PermitStatus, ...]
    """The holders, oldest first."""
    waiters: tuple[PermitStatus, ...]
    """The queue, oldest first."""
    limit: int | None
    """The limit in effect: the smallest of the holders and the first waiter, if any has one."""
    unreadable: str = ""
    """If the record is unreadable, the reason and what to do. Its holders are then unknown."""

    @property
    def idle(self) -> bool:
        """Whether there are no holders and no waiters. False if the record is unreadable."""
        return not (self.holders or self.waiters or self.unreadable)

    @property
    def exclusive(self) -> bool:
        """Whether one holder has the whole resource."""
        return any(not holder.shared for holder in self.holders)


def resource(state: ClientState, name: str) -> Op[ResourceStatus]:
    """Return the status of one resource."""
    return _convert((yield from status(state, name, RESOURCE)))


def resources(state: ClientState) -> Op[list[ResourceStatus]]:
    """Return the status of every resource that is not idle, sorted by name."""
    return list(map(_convert, (yield from statuses(state, RESOURCE))))


def overview(state: ClientState) -> Op[tuple[list[VMStatus], list[ResourceStatus]]]:
    """Return the busy VMs and the busy resources from one scan."""
    _, found = yield from scan(state)
    return busy(found, VM), list(map(_convert, busy(found, RESOURCE)))


def _convert(record: VMStatus) -> ResourceStatus:
    holders = cast("tuple[PermitStatus, ...]", record.holders)
    waiters = cast("tuple[PermitStatus, ...]", record.waiters)
    return ResourceStatus(
        name=record.vm,
        version=record.version,
        holders=holders,
        waiters=waiters,
        limit=min((each.limit for each in (*holders, *waiters[:1]) if each.limit), default=None),
        unreadable=record.unreadable,
    )
