"""Compare the lock driver's markers with libvirt, for ``sync``.

A guest is *stranded* if it is the source of a migration that is over, and is still paused. libvirt
tries only once to resume it, and the driver refuses until the target is known not to have run.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Protocol

import libvirt

from distjob.libvirt._long.hosts import is_stranded
from distjob.placement.tokens import Marker


class Markers(Protocol):
    """The part of `distjob.hypervisor.markers.Markers` that ``sync`` uses."""

    def keys(self) -> list[str]:
        """Return the processes that have a marker. Each key begins with a guest's UUID and "_"."""

    def is_alive(self, key: str) -> bool:
        """Return whether the process still exists."""

    def read(self, key: str) -> Marker:
        """Return the marker of a process."""

    def remove(self, key: str) -> None:
        """Remove the marker of a process."""


class MarkerSnapshot:
    """The markers that the live processes had when this object was made. Raises OSError."""

    def __init__(self, markers: Markers | None) -> None:
        self._markers = markers
        self._seen: dict[str, tuple[str, Marker]] = {}
        if markers is not None:
            for key in filter(markers.is_alive, markers.keys()):
                self._seen[key.partition("_")[0]] = key, markers.read(key)

    def stranded(self, domains: Iterable[libvirt.virDomain]) -> set[str]:
        """Return the UUIDs of the stranded ones of ``domains``."""
        # Only the marker tells a source from a guest that was restored paused, or from a target.
        sources = {vm for vm, (_, marker) in self._seen.items() if marker.kind == "source"}
        return {
            vm
            for domain in domains
            if (vm := domain.UUIDString()) in sources
            and _is_left_paused(domain)
            and self._is_current(vm)
        }

    def revoke(self, vm: str) -> bool:
        """Remove a marker that lets the guest resume without the store. Return whether it did."""
        key, marker = self._seen.get(vm, ("", Marker()))
        # The agent needs the marker of a process that has since ended, to pass its token on.
        if self._markers is None or not marker.is_local or not self._is_current(vm):
            return False
        self._markers.remove(key)
        return True

    def _is_current(self, vm: str) -> bool:
        (key, marker), markers = self._seen[vm], self._markers
        return markers is not None and markers.is_alive(key) and markers.read(key) == marker


def _is_left_paused(domain: libvirt.virDomain) -> bool:
    try:
        # The state is read twice, because a migration can begin or end between two queries.
        return (
            is_stranded(*domain.state(), is_source=True)
            and domain.jobInfo()[0] == libvirt.VIR_DOMAIN_JOB_NONE
            and is_stranded(*domain.state(), is_source=True)
        )
    except libvirt.libvirtError:  # the guest has stopped, or a job blocks the query
        return False
