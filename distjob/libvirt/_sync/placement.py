"""Make one host's claims agree with its libvirt daemon.

A *claim* says that a host has a process of a guest. The host's hook maintains the claims; `sync`
repairs them after the hook could not, and runs concurrently with it. Two rules make that safe:

1. The placements are read before libvirt is asked, and a placement is changed only if it is still
   the one that was read. libvirt counts a domain as active from before its ``prepare`` hook, and
   that hook always writes the placement. So a start is either seen in libvirt or stops the change.
2. A guest can stop between libvirt's answer and the addition of its missing claim. So a round that
   has added a claim is followed by another round, which removes the claim again in that case.

libvirt can be wrong: a *forgotten* guest is inactive there although its process lives. It keeps its
claim, or gets one. Its process exists both before and after libvirt's answer, unlike that of a
guest that starts or stops. A sync that cannot see the processes releases a claim only if libvirt
has seen the guest end.

With the lock driver, `sync` also resumes stranded guests, and removes the marker of a copy whose
guest another host has taken. The markers are read before the placements: a guest that arrives
between the two reads would otherwise have a marker beside its source's token.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Protocol

import libvirt

from distjob._clients.internal import run_with_vms_of_shard
from distjob.libvirt._long.hosts import PAUSED_API_ERROR, RUNNING_POSTCOPY_FAILED
from distjob.libvirt._sync.stranded import Markers, MarkerSnapshot
from distjob.placement.conflicts import (
    conflict_of,
    has_token_of_ended_copy,
    is_taken_over,
    may_resume,
    publish,
    stranded_hosts,
)
from distjob.placement.host import Host
from distjob.placement.machines import by_machine, check_one_machine
from distjob.placement.rules import Placement

MAX_ROUNDS = 5
"""On a host whose guests start and stop all the time, the next sync does the remaining work."""
RELEASE_DELAYS = (0.5, 1.0, 2.0, 4.0)
"""Seconds between the reads of a claim that may be left over. When a migration has just ended, the
other host's hook needs a moment to release it."""
EXIT_SECONDS = 2.0
"""How long the process of an inactive guest gets to end, before the guest counts as forgotten."""
# A forgotten guest has the reason "unknown", or "failed" after a refused start.
_OBSERVED_ENDS = (
    libvirt.VIR_DOMAIN_SHUTOFF_SHUTDOWN,
    libvirt.VIR_DOMAIN_SHUTOFF_DESTROYED,
    libvirt.VIR_DOMAIN_SHUTOFF_CRASHED,
    libvirt.VIR_DOMAIN_SHUTOFF_MIGRATED,
    libvirt.VIR_DOMAIN_SHUTOFF_SAVED,
)
_MIGRATIONS = (
    libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_IN,
    libvirt.VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT,
)
_PAUSED_FOR_MIGRATION = (
    libvirt.VIR_DOMAIN_PAUSED_MIGRATION,
    libvirt.VIR_DOMAIN_PAUSED_POSTCOPY,
    libvirt.VIR_DOMAIN_PAUSED_POSTCOPY_FAILED,
    libvirt.VIR_DOMAIN_PAUSED_STARTING_UP,
    PAUSED_API_ERROR,
)


class Process(Protocol):
    """A guest's QEMU process; see distjob/hypervisor/processes.py."""

    @property
    def vm(self) -> str:
        """The guest's UUID, or "" if the process is exiting."""

    @property
    def name(self) -> str:
        """The guest's name at its start."""

    def is_of(self, vm: str, name: str) -> bool:
        """Return whether this is a process of that guest."""

    def explain(self) -> str:
        """Return the message for a forgotten guest."""


@dataclass
class SyncReport:
    """The changes and findings of one `sync` call."""

    claimed: list[Placement] = field(default_factory=list)
    """The guests of this host whose claim was missing."""
    released: list[Placement] = field(default_factory=list)
    """The guests that this host had claimed without running them."""
    duplicated: list[Placement] = field(default_factory=list)
    """The guests of this host that another host or daemon also claims, outside a migration."""
    unreadable: list[Placement] = field(default_factory=list)
    """The guests of this host whose placement cannot be read."""
    leftover: list[Placement] = field(default_factory=list)
    """The guests of this host on which another host has kept the claim of a past migration."""
    resumed: list[Placement] = field(default_factory=list)
    """The stranded guests of this host that run again."""
    stranded: list[Placement] = field(default_factory=list)
    """The guests of this host that stay stranded, or of which only outdated copies are left."""
    revoked: list[Placement] = field(default_factory=list)
    """The guests whose marker was removed, because another host has taken them."""
    errors: list[str] = field(default_factory=list)
    """A message for each other problem, such as a forgotten guest or a failed resume."""


@dataclass(frozen=True)
class _Reading:
    """The inputs of one round of `sync`, in the order of reading. The keys are guests' UUIDs."""

    markers: MarkerSnapshot
    placements: Mapping[str, Placement]
    active: Mapping[str, libvirt.virDomain]
    foreign: Collection[str]
    """The inactive guests whose claim may belong to another machine with this host's name."""
    living: Collection[Process] | None
    """The processes that live after libvirt's answer. None if the processes are not visible."""
    forgotten: Collection[Process]
    """The processes of inactive guests that live both before and after libvirt's answer."""
    seen_to_end: Collection[str]
    """The inactive guests whose end libvirt has seen. Read only if `living` is None."""


class _Inactive(Enum):
    """The state of a guest that this daemon claims, and that is not active in libvirt."""

    FOREIGN = auto()
    UNPROVEN = auto()
    LIVING = auto()
    ENDED = auto()


def sync(
    host: Host,
    conn: libvirt.virConnect,
    markers: Markers | None = None,
    is_own: Callable[[str, bool], bool] | None = None,
    processes: Callable[[], Collection[Process] | None] = lambda: (),
) -> SyncReport:
    """Add the missing claims of ``host``, remove its stale ones, and resume stranded guests.

    Any host may start a guest that has no claim. So a claim is released only if its process has
    certainly ended::

        in libvirt  other evidence                                   the claim is
        any         the claim is another daemon's or machine's       unchanged
        active      any                                              added or repaired
        inactive    the claim may be another machine's               kept, and reported
        inactive    processes are invisible, libvirt saw no end      kept, and reported
        inactive    processes are invisible, libvirt saw the end     released
        inactive    a process lives                                  kept; added if forgotten
        inactive    no process lives                                 released

    Args:
        host: The host whose claims are repaired.
        conn: A connection to that host's libvirt daemon. Without ``markers``, it may be read-only.
        markers: The markers of that daemon's lock driver. Without them, no guest is changed.
        is_own: For a remote daemon, ``is_own(fingerprint, has_guest)`` returns whether the daemon
            runs on that machine. If not, the machine's claims are not released. ``has_guest`` is
            True if a guest that the machine claims is active in the daemon.
        processes: Returns the daemon's live QEMU processes, or None if they cannot be seen.

    Returns:
        The changes, and the guests that need an operator.

    Raises:
        libvirt.libvirtError: The daemon is unreachable.
        DistjobError: The store is unreachable. It is safe to call this again.
        OSError: The markers or the processes cannot be read.
    """
    report = SyncReport()
    on_host: set[str] = set()
    for _ in range(MAX_ROUNDS):
        reading = _read(host, conn, markers, is_own, processes, also=on_host)
        placements, active = reading.placements, reading.active

        inactive = {seen.vm: _judge(seen, reading) for seen in _inactive(host, placements, active)}
        ended = [placements[vm] for vm, state in inactive.items() if state is _Inactive.ENDED]

        # The markers precede the repair of the claims, because a missing claim is their evidence.
        _revoke_markers(host, placements, reading.markers, report)
        if markers:
            stranded = reading.markers.stranded(active.values())
        else:
            stranded = _flagged(host, placements, active)
        agreed = _repair_active(host, placements, active, stranded, report)
        agreed &= _claim_forgotten(host, placements, reading.forgotten, report)
        # The compare-and-set fails if the guest has started since its placement was read.
        report.released += filter(host.release_if_unchanged, ended)

        # Only a round without a change shows that the claims are right.
        if agreed and not ended:
            break
        on_host = {*active, *(process.vm for process in reading.forgotten if process.vm)}

    if markers is not None:
        _resume_stranded(host, reading, stranded, report)

    # The rest changes no claim and no guest.
    report.errors += _explain_kept_claims(host, reading, inactive)
    host.repair_index(placements.values())
    _publish_conflicts(host, report)
    return report


def _read(
    host: Host,
    conn: libvirt.virConnect,
    markers: Markers | None,
    is_own: Callable[[str, bool], bool] | None,
    processes: Callable[[], Collection[Process] | None],
    *,
    also: Collection[str],
) -> _Reading:
    """Read the markers, the placements, the processes, libvirt, and the processes again.

    The module's docstring gives the reasons for this order. ``also`` has the guests whose placement
    is needed even if the host has no claim on them.
    """
    snapshot = MarkerSnapshot(markers)
    placements = host.placements(also=also)
    if not host.identity.machine:  # it could not tell which claims are its own
        check_one_machine(placements.values(), host.name)
    earlier = processes()
    domains = conn.listAllDomains(libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE)
    active = {domain.UUIDString(): domain for domain in domains}
    foreign = _unrecognised(host, placements, active, is_own) if is_own else set()
    if earlier is not None:
        living, forgotten = _survivors(earlier, processes, active)
        return _Reading(snapshot, placements, active, foreign, living, forgotten, seen_to_end=())
    own = [seen.vm for seen in _inactive(host, placements, active) if seen.vm not in foreign]
    ends = {vm for vm in own if _has_seen_end(conn, vm)}
    return _Reading(
        snapshot, placements, active, foreign, living=None, forgotten=(), seen_to_end=ends
    )


def _judge(seen: Placement, reading: _Reading) -> _Inactive:
    """Decide whether the process of a claimed guest that is inactive in libvirt has ended."""
    # Perhaps another machine's: this daemon knows nothing about the guests there.
    if seen.vm in reading.foreign:
        return _Inactive.FOREIGN

    # The processes are invisible: libvirt may have forgotten the guest, unless it saw the end.
    if reading.living is None:
        return _Inactive.ENDED if seen.vm in reading.seen_to_end else _Inactive.UNPROVEN

    # A process lives: the guest is forgotten, starting or exiting. The process of an active guest
    # does not count, because that guest may have taken the name of this one.
    candidates = (process for process in reading.living if process.vm not in reading.active)
    if any(process.is_of(seen.vm, seen.name) for process in candidates):
        return _Inactive.LIVING

    return _Inactive.ENDED


def _resume_stranded(
    host: Host, reading: _Reading, stranded: Collection[str], report: SyncReport
) -> None:
    """Resume each stranded guest whose target has certainly not run, and report the others."""
    for vm, domain in reading.active.items():
        seen = reading.placements.get(vm)
        # The placement is unknown, or describes the copy of another daemon or machine.
        if seen is None or seen.unreadable or host.rival(seen):
            continue
        if vm in stranded and may_resume(seen, host.name):
            _resume(seen, domain, reading.markers, report)
        elif host.name in stranded_hosts(seen):
            report.stranded.append(seen)


def _explain_kept_claims(
    host: Host, reading: _Reading, inactive: Mapping[str, _Inactive]
) -> Iterator[str]:
    placements, advice = reading.placements, "Run distjob libvirt sync on the host itself"
    yield from host.namesakes(placements.values())
    for vm in sorted(reading.foreign):
        yield (
            f"kept the claim on guest {placements[vm].name!r}, which may belong to another machine"
            f" named {host.name!r}. {advice}"
        )
    for process in reading.forgotten:
        yield process.explain()
    for vm, state in inactive.items():
        if state is _Inactive.UNPROVEN:
            yield (
                f"kept the claim on guest {placements[vm].name!r}: libvirt has not seen it end, and"
                f" the host's processes are not visible from here. {advice}"
            )


def _publish_conflicts(host: Host, report: SyncReport) -> None:
    """Publish the conflicts that remain after other hosts have had time to release their claims."""
    for delay in RELEASE_DELAYS:
        if report.leftover:
            time.sleep(delay)
            report.leftover = [
                seen for seen in report.leftover if host.client.placement(seen.vm) == seen
            ]
    found = (*report.duplicated, *report.leftover, *report.stranded)
    conflicts = {seen.vm for seen in found if conflict_of(seen)}
    run_with_vms_of_shard(host.client, conflicts, publish)


def _unrecognised(
    host: Host,
    placements: Mapping[str, Placement],
    active: Collection[str],
    is_own: Callable[[str, bool], bool],
) -> set[str]:
    """Return the inactive guests whose claim may belong to another machine with this name."""
    return {
        seen.vm
        for machine, claimed in by_machine(placements.values(), host.name).items()
        if machine and not is_own(machine, any(seen.vm in active for seen in claimed))
        for seen in claimed
        if seen.vm not in active and not host.rival(seen)
    }


def _flagged(
    host: Host, placements: Mapping[str, Placement], active: Mapping[str, libvirt.virDomain]
) -> set[str]:
    """Return the guests that a sync with markers has found stranded, and that may still be."""
    claims = {vm: seen.claim_of(host.name) for vm, seen in placements.items() if vm in active}
    return {
        vm for vm, own in claims.items() if own and own.stranded and _may_be_migrating(active[vm])
    }


def _revoke_markers(
    host: Host, placements: Mapping[str, Placement], snapshot: MarkerSnapshot, report: SyncReport
) -> None:
    for vm, seen in placements.items():
        try:
            if is_taken_over(seen, host.name) and snapshot.revoke(vm):
                report.revoked.append(seen)
        except OSError as error:
            message = (
                f"cannot remove {error.filename}: {error.strerror}. Do not resume guest"
                f" {seen.name!r} here, because another host has taken it"
            )
            if message not in report.errors:
                report.errors.append(message)


def _resume(
    seen: Placement, domain: libvirt.virDomain, snapshot: MarkerSnapshot, report: SyncReport
) -> None:
    """Resume a stranded guest. The driver decides, and its agent clears the claim's flag."""
    try:
        if snapshot.stranded([domain]):  # an operator may have acted during an earlier resume
            domain.resume()
            report.resumed.append(seen)
    except libvirt.libvirtError as error:
        report.stranded.append(seen)
        report.errors.append(f"cannot resume guest {seen.name!r} ({seen.vm}): {error}")


def _repair_active(
    host: Host,
    placements: Mapping[str, Placement],
    active: Mapping[str, libvirt.virDomain],
    stranded: Collection[str],
    report: SyncReport,
) -> bool:
    """Compare the placements with libvirt's active domains. Return whether they agreed."""
    agreed = True
    report.duplicated, report.unreadable, report.leftover = [], [], []
    for vm, domain in active.items():
        if (seen := placements.get(vm)) is None:  # not claimed; the next round reads its placement
            agreed = False
        elif seen.unreadable:  # its claims are unknown, so a write could remove one
            report.unreadable.append(seen)
        elif _has_other_owner(host, seen):  # only the owner knows whether its copy has ended
            report.duplicated.append(seen)
        else:
            agreed &= _repair_claim(host, seen, domain, report, is_stranded=vm in stranded)
    return agreed


def _has_other_owner(host: Host, seen: Placement) -> bool:
    """Return whether the claim under this host's name is that of another machine or daemon."""
    if host.identity.foreign_claim(seen):
        return True
    # A sync that does not know the name of its daemon cannot tell that another name is a rival's.
    return bool(host.daemon and host.rival(seen))


def _repair_claim(
    host: Host, seen: Placement, domain: libvirt.virDomain, report: SyncReport, *, is_stranded: bool
) -> bool:
    """Make the claim on an active guest agree with libvirt. Return whether it already did."""
    own, name = seen.claim_of(host.name), domain.name()

    def is_migrating() -> bool:  # this asks libvirt, which the usual case avoids
        return is_stranded or _may_be_migrating(domain)

    # Missing: the guest has started without the hook or the store, or the store has lost data.
    if own is None:
        if host.confirm_if_unchanged(seen, name, migrating=is_migrating()):
            report.claimed.append(Placement(vm=seen.vm, name=name))
        return False

    # Newly stranded, or no longer: other hosts learn that only from the claim.
    if own.stranded != is_stranded:
        host.confirm_if_unchanged(seen, name, migrating=own.migrating, stranded=is_stranded)
        return False

    # A stored claim can lack its owner: another daemon or machine could release it.
    lacks_daemon = host.daemon and not own.daemon
    lacks_machine = host.identity.machine and not own.machine
    if lacks_daemon or lacks_machine:
        host.confirm_if_unchanged(seen, name, migrating=is_migrating())
        return False

    # The only claim, as usual. The token of an ended copy would refuse this copy's next resume.
    if seen.hosts == (host.name,) and not own.migrating:
        if has_token_of_ended_copy(seen, host.name) and _is_running(domain):
            host.drop_token_if_unchanged(seen)
            return False
        return True

    # A migration has begun or ended unrecorded. Its flag decides whether two claims conflict.
    if own.migrating != is_migrating():
        host.confirm_if_unchanged(seen, name, migrating=not own.migrating)
        return False

    # This claim is right. Only the other host may release its own, so a conflict is reported.
    if seen.duplicated:
        report.duplicated.append(seen)
    elif not own.migrating:
        report.leftover.append(seen)
    return True


def _inactive(
    host: Host, placements: Mapping[str, Placement], active: Collection[str]
) -> list[Placement]:
    """Return the guests that this daemon claims, and that are not active in libvirt."""
    claimed = (seen for seen in placements.values() if host.name in seen.hosts)
    return [seen for seen in claimed if seen.vm not in active and not host.rival(seen)]


def _survivors(
    earlier: Collection[Process],
    processes: Callable[[], Collection[Process] | None],
    active: Mapping[str, libvirt.virDomain],
) -> tuple[Collection[Process], list[Process]]:
    """Return the processes that live after libvirt's answer, and those of forgotten guests."""
    guests = [(vm, domain.name()) for vm, domain in active.items()]
    unknown = [one for one in earlier if not any(one.is_of(*guest) for guest in guests)]
    if unknown:
        time.sleep(EXIT_SECONDS)
    if (living := processes()) is None:  # the daemon has just ended
        return earlier, []
    return living, [one for one in unknown if one in living]


def _claim_forgotten(
    host: Host,
    placements: Mapping[str, Placement],
    forgotten: Collection[Process],
    report: SyncReport,
) -> bool:
    """Add the missing claims of the forgotten guests. Return whether none was missing."""
    agreed = True
    for process in forgotten:
        if not process.vm:  # it is exiting, and no longer names its guest
            continue
        if (seen := placements.get(process.vm)) is None:  # the next round reads its placement
            agreed = False
        elif seen.unreadable:
            report.unreadable.append(seen)
        elif host.name not in seen.hosts:  # the store has lost the claim
            agreed = False
            if host.confirm_if_unchanged(seen, process.name, migrating=False):
                report.claimed.append(Placement(vm=seen.vm, name=process.name))
    return agreed


def _has_seen_end(conn: libvirt.virConnect, vm: str) -> bool:
    """Return whether libvirt knows how the process of an inactive guest has ended."""
    try:
        state, reason = conn.lookupByUUIDString(vm).state()
    except libvirt.libvirtError as error:
        if error.get_error_code() != libvirt.VIR_ERR_NO_DOMAIN:
            raise
        return False  # a transient guest vanishes, whether it has ended or is forgotten
    return state == libvirt.VIR_DOMAIN_SHUTOFF and reason in _OBSERVED_ENDS


def _is_running(domain: libvirt.virDomain) -> bool:
    try:
        return bool(domain.state()[0] == libvirt.VIR_DOMAIN_RUNNING)
    except libvirt.libvirtError:  # a transient guest has stopped
        return False


def _may_be_migrating(domain: libvirt.virDomain) -> bool:
    """Return False only if libvirt confirms that the domain is active and in no migration."""
    try:
        # The job is read first: a source that has finished its job is already paused or stopped.
        if domain.jobStats().get(libvirt.VIR_DOMAIN_JOB_OPERATION) in _MIGRATIONS:
            return True
        state, reason = domain.state()
    except libvirt.libvirtError:  # the target of a migration has no statistics
        return True
    if state == libvirt.VIR_DOMAIN_PAUSED:
        return reason in _PAUSED_FOR_MIGRATION
    if state == libvirt.VIR_DOMAIN_RUNNING:  # the source still has a part of the memory
        return reason in (libvirt.VIR_DOMAIN_RUNNING_POSTCOPY, RUNNING_POSTCOPY_FAILED)
    return bool(state == libvirt.VIR_DOMAIN_SHUTOFF)
