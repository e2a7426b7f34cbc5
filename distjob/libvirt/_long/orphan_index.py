"""Find the jobs that one host's ``sync`` must examine, without reading those of all other hosts.

A host reads the jobs of its own guests. But it may also be the only one that can end the orphan of
a guest that it no longer has. So the host that lists the busy VMs (placement/listings.py) writes
the range ``orphans``, which has the VMs for each libvirt daemon that an orphan names. An entry is a
hint: its reader checks each job, and every listing replaces the whole range.

With more than 30 busy VMs and resources, only one ``sync`` in 30 s lists them all.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

from distjob.errors import RecordError
from distjob.placement.listings import SHORT, SharedListing
from distjob.protocol import ranges
from distjob.protocol.effects import Op
from distjob.protocol.retry import STORE_ERRORS, with_session
from distjob.protocol.rewrite import commit_value, read_in_batches, read_value
from distjob.protocol.state import ClientState, Session
from distjob.protocol.status import busy, scan, status, statuses
from distjob.rules.keys import RangeKey
from distjob.rules.status import VMStatus
from distjob.rules.vm import VM
from distjob.store import ABSENT, Versioned

_RANGE = "orphans"


def statuses_for(
    daemon: str,
    daemons_of: Callable[[VMStatus], Iterable[str]],
    state: ClientState,
    guests: Collection[str],
) -> Op[list[VMStatus]]:
    """Return at least the statuses of the busy ``guests``, and of the VMs in the daemon's entry.

    ``daemons_of`` returns the identities of the daemons that must examine a VM. Raises
    `BackendUnavailable` or `ClientClosed`.
    """

    def attempt(session: Session) -> Op[list[VMStatus]]:
        if not state.has_ranges:
            return (yield from statuses(state))
        listing = SharedListing(state, session, _RANGE)
        if not (yield from listing.begin()):
            return (yield from _read_own(state, daemon, guests))
        scanned, found = yield from scan(state, lambda key: key.kind is VM)
        results, is_long = busy(found, VM), len(scanned) > SHORT
        entries: dict[str, list[str]] = {}
        for result in results if is_long else ():
            for identity in daemons_of(result):
                entries.setdefault(_name_of(identity), []).append(result.vm)
        yield from listing.finish(is_long=is_long)
        if is_long or listing.was_long:
            with suppress(*STORE_ERRORS):  # the next listing writes them
                yield from _replace_entries(session, entries)
        return results

    return with_session(state, attempt)


def _read_own(state: ClientState, daemon: str, guests: Collection[str]) -> Op[list[VMStatus]]:
    try:
        entry = yield from read_value(RangeKey(_RANGE, _name_of(daemon)))
    except RecordError:  # no listing can replace this entry
        return (yield from statuses(state))
    vms = sorted({*guests, *(entry.value or b"").decode(errors="replace").split()})
    batched, results = (yield from read_in_batches(None, vms)), []
    for vm in vms:
        if vm not in batched or batched[vm].value is not None:
            with suppress(RecordError):
                results.append((yield from status(state, vm)))
    return results


def _replace_entries(session: Session, entries: dict[str, list[str]]) -> Op[None]:
    stored = yield from ranges.list_range(_RANGE, lambda _, value: value)
    for name in sorted({*stored, *entries}):
        old = stored.get(name, Versioned(ABSENT, None))
        value = " ".join(entries.get(name, ())).encode() or None
        if isinstance(old, Versioned) and old.value != value:
            yield from commit_value(session, RangeKey(_RANGE, name), old.version, value)


def _name_of(daemon: str) -> str:
    return hashlib.sha256(daemon.encode(errors="surrogatepass")).hexdigest()[:32]
