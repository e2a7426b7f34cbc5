"""Decide whether libvirt's work under an async job is certainly over. No I/O.

The evidence is the job's labels, the state of the domain on the hosts that could be asked, and the
hosts in the VM's placement record. The *source* is the host on which the work was started. Without
evidence the work counts as running: another host may be doing it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import StrEnum

from distjob.rules.jobs import AsyncJob
from distjob.rules.labels import (
    ARRIVING,
    PLACED,
    SOURCE,
    SOURCE_ID,
    SOURCE_STATE,
    TARGET,
    TARGET_ID,
    own_labels,
)


class State(StrEnum):
    """The state of a domain on one host."""

    BUSY = "busy"
    """libvirt runs a job on the domain, or cannot say now. In all other states it runs none."""
    ACTIVE = "active"
    STRANDED = "stranded"
    """A migration has paused the guest, and libvirt does not know whether the target runs it."""
    MIGRATED = "migrated"
    """The domain is shut off, because libvirt has confirmed its migration."""
    STOPPED = "stopped"
    """The domain is shut off for another reason, or does not exist."""


def is_migration(kind: AsyncJob, labels: Mapping[str, str]) -> bool:
    """Return whether the work of a job with these labels may involve two hosts."""
    # The label may be the caller's, which only raises the evidence that is needed.
    has_target = TARGET in labels or TARGET in own_labels(labels)
    return kind in (AsyncJob.MIGRATION_OUT, AsyncJob.MIGRATION_IN) or has_target


def has_arrived(
    labels: Mapping[str, str], host: str, state: State, placed: Collection[str]
) -> bool:
    """Return whether a peer-to-peer migration has certainly moved the guest to its target.

    ``state`` is the domain's state on the daemon with the identity ``host``.
    """
    if placed and ARRIVING in labels and labels[ARRIVING] not in placed:
        return False
    if host != labels.get(SOURCE_ID):
        return state is State.ACTIVE
    if state is State.STOPPED:  # a source that has undefined the domain has no record of the reason
        return bool(placed) and PLACED in labels and labels[PLACED] not in placed
    return state is State.MIGRATED


def unfinished(
    kind: AsyncJob, labels: Mapping[str, str], seen: Mapping[str, State], placed: Collection[str]
) -> str:
    """Return why libvirt's work may not be over, or "" if it certainly is.

    ``seen`` has the domain's state by the identity of each daemon, and ``placed`` the hosts in the
    placement record. All of it must have been read after the job lost its owner, the source first.
    """
    labels = {**labels, **own_labels(labels)}
    if State.BUSY in seen.values():
        return "libvirt is still working"
    if not is_migration(kind, labels):
        asked = labels.get(SOURCE_ID) in seen
        return "" if asked else f"only host {labels.get(SOURCE)} knows whether the work is over"
    if len(placed) > 1:
        return f"the guest has a process on each of the hosts {', '.join(sorted(placed))}"
    return _unfinished_migration(labels, seen, placed)


def _unfinished_migration(
    labels: Mapping[str, str], seen: Mapping[str, State], placed: Collection[str]
) -> str:
    copies = [state for state in seen.values() if state in (State.ACTIVE, State.STRANDED)]
    if len(copies) > 1:
        return "the guest has a process on several hosts; check its state on each"
    if placed and copies:
        return ""  # the guest has one process, and no job runs on it
    source = seen.get(labels.get(SOURCE_ID, "")) or labels.get(SOURCE_STATE)
    if PLACED in labels and not placed and not copies:
        return ""  # the guest has no process anywhere
    if source is None and SOURCE_ID not in labels and not placed:
        return "its source was not recorded; when the migration is over, run distjob discard"
    if source is None:
        return f"only the source, host {labels.get(SOURCE, 'unknown')}, knows whether it is over"
    # A daemon that migrates peer to peer has finished with the target before it ends its own job.
    peer_to_peer = TARGET_ID not in labels
    if source in (State.ACTIVE, State.MIGRATED) or (source == State.STOPPED and peer_to_peer):
        return ""
    target = seen.get(labels.get(TARGET_ID, ""))
    if target in (State.STOPPED, State.MIGRATED):
        return ""
    if source == State.STRANDED:
        return "the guest is paused on the source and may run on the target; check the target"
    if target == State.ACTIVE:
        return ""
    return f"only the target, host {labels.get(TARGET)}, knows whether it is over"
