"""Find the VMs that have a given libvirt name, in their placement or in the label of a job.

A *placement* lists the hosts on which a VM runs. It is stored under a key of its own.
"""

from __future__ import annotations

from contextlib import suppress
from typing import NamedTuple

import msgspec

from distjob._util.keys import is_reserved
from distjob.errors import RecordError
from distjob.placement import rules as placement
from distjob.protocol.effects import Op, Scan, Scanned, perform
from distjob.protocol.retry import with_retries
from distjob.protocol.state import ClientState
from distjob.rules import codec
from distjob.rules.labels import decode_labels
from distjob.store import Versioned


class Named(NamedTuple):
    """The result of `find_named`."""

    vms: set[str]
    """The VMs that have the name."""
    has_placements: bool
    """Whether the store has the placement of any VM."""


def find_named(state: ClientState, name: str) -> Op[Named]:
    """Return the VMs that are named ``name``. Unreadable records are skipped.

    Raises:
        BackendUnavailable: The store is unreachable.
    """

    def scan() -> Op[Scanned]:
        state.check_open()
        return (yield from perform(Scan()))

    found: set[str] = set()
    has_placements = False
    as_json = msgspec.json.encode(name)  # only the few values that contain the name are decoded
    for key, stored in (yield from with_retries(state, scan)):
        has_placements = has_placements or placement.vm_of(key) is not None
        if isinstance(stored, Versioned) and as_json in (stored.value or b""):
            with suppress(RecordError):
                if name in _names_in(key, stored):
                    found.add(placement.vm_of(key) or key)
    return Named(found, has_placements)


def _names_in(key: str, stored: Versioned) -> set[str | None]:
    if vm := placement.vm_of(key):  # the key is that of a placement, not of a job record
        return {placement.decode(vm, stored.version, stored.value).name}
    if is_reserved(key):
        return set()
    record = codec.decode(key, stored.version, stored.value)
    tickets = (*(holder.ticket for _, holder in record.holders()), *record.queue)
    return {decode_labels(ticket.more).get("name") for ticket in tickets}
