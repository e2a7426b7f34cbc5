"""Decide whether libvirt's work under an async job is certainly over. No I/O.

The evidence is the job's labels, the state of the domain on the hosts that could be asked, and the
hosts in the VM's placement record. The *source* is the host on which the work was started. Without
evidence the work counts as running: another host may be doing it.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import StrEnum

from distjob.rules.jobs import AsyncJob
from distjob.rules.optional_formats.work_labels import (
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


def is_migration(kind: AsyncJob | None, labels: Mapping[str, str]) -> bool:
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
    kind: AsyncJob | None,
    labels: Mapping[str, str],
    seen: Mapping[str, State],
    placed: Collection[str],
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
    """Return why a migration may not be over, or "" if it certainly is.

    Invariant: the result is "" only if no host can still be working on the migration, and the
    evidence shows at most one *copy*: a process of the guest, ACTIVE or STRANDED. The caller has
    checked that no host in ``seen`` is BUSY, and that at most one host has a claim (``placed``).

    The first row that matches decides::

        state              evidence                                                 over
        several copies     more than one copy is seen                               no
        only copy          a claim exists, and a copy is seen                       yes
        no copy            the guest had a claim; now it has no claim and no copy   yes
        source unknown     the source was not seen, and has left no state           no
        source decided     the source is ACTIVE or MIGRATED                         yes
        peer to peer done  the source is STOPPED, in a peer-to-peer migration       yes
        target empty       the target is STOPPED or MIGRATED                        yes
        source stranded    the source is STRANDED                                   no
        arrived            the source is STOPPED, and the target is ACTIVE          yes
        target unknown     the source is STOPPED; the target is unseen or STRANDED  no
    """
    copies = sum(state in (State.ACTIVE, State.STRANDED) for state in seen.values())
    had_claim = PLACED in labels
    is_peer_to_peer = TARGET_ID not in labels
    # The source's present state takes precedence over the one that it has left in the label.
    source = seen.get(labels.get(SOURCE_ID, "")) or labels.get(SOURCE_STATE)
    target = seen.get(labels.get(TARGET_ID, ""))

    # Several copies: the next holder could resume the wrong one, whatever the claims say.
    if copies > 1:
        return "the guest has a process on several hosts; check its state on each"

    # Only copy: the hook claims each process, so one claim means one process. That process was
    # seen, and libvirt runs no job on it.
    if placed and copies == 1:
        return ""

    # No copy: the hook has released every claim. Without an earlier claim, or beside a copy, an
    # empty record shows only that a host has no hook or that the store has lost the claim.
    if had_claim and not placed and copies == 0:
        return ""

    # Source unknown: an idle target proves nothing, because the source may be about to contact it.
    if source is None:
        if SOURCE_ID not in labels and not placed:  # no host can supply the evidence
            return "its source was not recorded; when the migration is over, run distjob discard"
        return f"only the source, host {labels.get(SOURCE, 'unknown')}, knows whether it is over"

    # Source decided: it has ended its job, and has either kept the guest or confirmed the move.
    if source in (State.ACTIVE, State.MIGRATED):
        return ""

    # Peer to peer done: such a source has finished with the target before it ends its own job.
    # Otherwise the client calls the target, which may still be working.
    if source == State.STOPPED and is_peer_to_peer:
        return ""

    # Target empty: both hosts are idle, and only the source can have a copy.
    if target in (State.STOPPED, State.MIGRATED):
        return ""

    # Source stranded: the target may have a copy too, so a resume could run the guest twice.
    if source == State.STRANDED:
        return "the guest is paused on the source and may run on the target; check the target"

    # Arrived: both hosts are idle, and only the target has a copy.
    if target == State.ACTIVE:
        return ""

    # Target unknown: it may still be receiving the guest, or have a copy that it has not resumed.
    return f"only the target, host {labels.get(TARGET)}, knows whether it is over"
