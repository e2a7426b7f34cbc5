"""Ask a libvirt daemon which host it is and what it does with a domain. These functions block."""

from __future__ import annotations

import time
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import parse_qs, urlsplit
from weakref import WeakKeyDictionary
from xml.etree import ElementTree

import libvirt

from distjob._util import clock
from distjob.libvirt._calls.proxy import has_error_code
from distjob.libvirt._long.evidence import State
from distjob.libvirt._process.native import Direct, raw_of
from distjob.libvirt._process.polls import quietly
from distjob.rules.labels import as_label

LEFT_BY_MIGRATION = [libvirt.VIR_DOMAIN_SHUTOFF, libvirt.VIR_DOMAIN_SHUTOFF_MIGRATED]
"""The state and reason of the definition that a migration leaves on its source."""
PAUSED_API_ERROR = 14
"""The reason after a resume within another call has failed. Older bindings lack its name."""
RUNNING_POSTCOPY_FAILED = 11
"""A reason since libvirt 8.5."""
_POSTCOPY_FAILED = (
    (libvirt.VIR_DOMAIN_PAUSED, libvirt.VIR_DOMAIN_PAUSED_POSTCOPY_FAILED),
    (libvirt.VIR_DOMAIN_RUNNING, RUNNING_POSTCOPY_FAILED),
)
MIN_HANG = 5.0
"""Seconds below which a command to QEMU is only slow, however short a caller's wait is."""
_OCCUPIED = (libvirt.VIR_DOMAIN_CONTROL_OCCUPIED, libvirt.VIR_DOMAIN_CONTROL_JOB)
_STATES = {
    (libvirt.VIR_DOMAIN_SHUTOFF, libvirt.VIR_DOMAIN_SHUTOFF_MIGRATED): State.MIGRATED,
    (libvirt.VIR_DOMAIN_PAUSED, libvirt.VIR_DOMAIN_PAUSED_STARTING_UP): State.BUSY,
    # In post-copy, each host has a part of the memory, also while the migration is interrupted.
    (libvirt.VIR_DOMAIN_PAUSED, libvirt.VIR_DOMAIN_PAUSED_POSTCOPY): State.BUSY,
    (libvirt.VIR_DOMAIN_RUNNING, libvirt.VIR_DOMAIN_RUNNING_POSTCOPY): State.BUSY,
    **dict.fromkeys(_POSTCOPY_FAILED, State.BUSY),
}


class Host(NamedTuple):
    """The host of a libvirt connection."""

    name: str
    identity: str
    """The host's UUID, driver and name. Neither the UUID nor the name alone is always unique."""


_hosts: WeakKeyDictionary[libvirt.virConnect, Host] = WeakKeyDictionary()


def host_of(conn: Direct) -> Host:
    """Return the host of a ``virConnect``. The daemon is asked once for each connection."""
    if (host := _hosts.get(raw_of(conn))) is None:
        capabilities = ElementTree.fromstring(conn.getCapabilities())  # noqa: S314  from libvirt
        name, uuid = conn.getHostname(), capabilities.findtext("host/uuid")
        driver = conn.getType() + urlsplit(conn.getURI()).path  # such as QEMU/system
        host = _hosts[raw_of(conn)] = Host(as_label(name), as_label(f"{uuid} {driver} {name}"))
    return host


def host_in_uri(uri: str) -> str:
    """Return the host, or else the socket, of a libvirt URI; "unknown" if it has neither."""
    try:
        parts = urlsplit(uri)
    except ValueError:  # libvirt reports the invalid URI
        return "unknown"
    return as_label(parts.hostname or parse_qs(parts.query).get("socket", ["unknown"])[0])


def find_domain(conn: Direct, vm: str) -> Direct | None:
    """Return the ``virDomain`` with the UUID ``vm``, or None if the host does not have it."""
    try:
        with quietly(conn):
            domain: Direct = conn.lookupByUUIDString(vm)
    except libvirt.libvirtError as error:
        if has_error_code(error, "VIR_ERR_NO_DOMAIN"):
            return None
        raise
    return domain


def is_active(domain: Direct | None) -> bool:
    """Return whether a ``virDomain`` runs. A transient domain disappears when it stops."""
    try:
        return domain is not None and bool(domain.isActive())
    except libvirt.libvirtError as error:
        if has_error_code(error, "VIR_ERR_NO_DOMAIN"):
            return False
        raise


def state_of(domain: Direct | None) -> State:
    """Return the state of a ``virDomain``, or of None for one that does not exist.

    During a start or a snapshot, libvirt delays the answer for up to 30 s.

    Raises:
        libvirt.libvirtError: The connection to libvirt is lost.
    """
    if domain is None:
        return State.STOPPED
    try:
        if _has_job(domain):
            return State.BUSY
        state, reason = domain.state()
    except libvirt.libvirtError as error:
        if has_error_code(error, "VIR_ERR_NO_DOMAIN"):
            return State.STOPPED
        if not domain.connect().isAlive():
            raise
        # The query has timed out, the job is just starting, or it is an incoming migration.
        return State.BUSY
    if is_stranded(state, reason, is_source=False):
        return State.STRANDED
    idle = State.STOPPED if state == libvirt.VIR_DOMAIN_SHUTOFF else State.ACTIVE
    return _STATES.get((state, reason), idle)


def is_stranded(state: int, reason: int, *, is_source: bool) -> bool:
    """Return whether a migration has left a domain paused, given that libvirt runs no job on it.

    ``is_source`` is True only if the lock driver's marker shows that this copy began a migration.
    """
    if state != libvirt.VIR_DOMAIN_PAUSED:
        return False
    # libvirt has not tried to resume the guest after the switch-over, or has failed to.
    if reason in (libvirt.VIR_DOMAIN_PAUSED_MIGRATION, PAUSED_API_ERROR):
        return True
    # These reasons also occur without a migration. libvirt resumes a source after an I/O error too,
    # and the daemon's restart can lose the reason.
    ambiguous = libvirt.VIR_DOMAIN_PAUSED_IOERROR, libvirt.VIR_DOMAIN_PAUSED_UNKNOWN
    return is_source and reason in ambiguous


def operation_of(domain: Direct | None) -> int | None:
    """Return the ``VIR_DOMAIN_JOB_OPERATION_...`` of a domain's job, if libvirt reports it."""
    try:
        operation: int | None = None if domain is None else domain.jobStats().get("operation")
    except libvirt.libvirtError:
        return None
    return operation


def completed_job(domain: Direct) -> dict[str, Any]:
    """Return the statistics of the domain's last job, and leave them for the program.

    They are empty while a job runs, after a program has read them, and after the daemon's restart.
    """
    flags = libvirt.VIR_DOMAIN_JOB_STATS_COMPLETED | libvirt.VIR_DOMAIN_JOB_STATS_KEEP_COMPLETED
    stats: dict[str, Any] = domain.jobStats(flags)
    return stats if stats.get("type") else {}


def has_backup(domain: Direct) -> bool:
    """Return whether a backup runs. This does not wait for QEMU."""
    try:
        with quietly(domain.connect()):
            domain.backupGetXMLDesc()
    except libvirt.libvirtError as error:
        return not has_error_code(error, "VIR_ERR_NO_DOMAIN_BACKUP")
    return True


def postcopy_has_failed(domain: Direct | None) -> bool:
    """Return whether libvirt reports a post-copy migration as failed, on its source or target."""
    try:
        return domain is not None and tuple(domain.state()) in _POSTCOPY_FAILED
    except libvirt.libvirtError:
        return False


class HangWatch:
    """Tells whether QEMU's monitor has been occupied ever since this object was made."""

    def __init__(self, domain: Direct | None) -> None:
        self._domain, self._since = domain, clock.monotonic()
        self._was_free = False

    def hangs(self) -> bool:
        """Ask libvirt, and return the answer so far. Call this regularly.

        During a long job, libvirt reports the age of that job instead of the command's
        (qemuDomainGetControlInfo), so only repeated questions show that commands return.
        """
        if self._domain is None or self._was_free:
            return False
        elapsed, is_occupied = clock.monotonic() - self._since, False
        # The guest may have stopped, or its driver may have no monitor.
        with suppress(libvirt.libvirtError), quietly(self._domain.connect()):
            state, _, milliseconds = self._domain.controlInfo()
            is_occupied = state in _OCCUPIED and milliseconds >= int(elapsed * 1000)
        if not is_occupied:
            self._was_free = True
        return is_occupied

    def confirm(self) -> bool:
        """Return `hangs`, but True only after `MIN_HANG`. This blocks until then."""
        while self.hangs():
            if clock.monotonic() - self._since >= MIN_HANG:
                return True
            time.sleep(MIN_HANG / 20)
        return False


def _has_job(domain: Direct) -> bool:
    try:
        # For a guest that does not run, jobInfo would call the program's error handler.
        return bool(domain.isActive() and domain.jobInfo()[0] != libvirt.VIR_DOMAIN_JOB_NONE)
    except libvirt.libvirtError as error:
        # The domain is not running, or the driver has no long jobs.
        if has_error_code(error, "VIR_ERR_OPERATION_INVALID", "VIR_ERR_NO_SUPPORT"):
            return False
        raise
