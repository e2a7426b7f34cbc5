"""Resolve the libvirt name of a guest to its UUID, under which distjob keeps the guest's jobs.

The sources are the placements, the ``name`` labels of jobs, and the libvirt daemon that
``LIBVIRT_DEFAULT_URI`` names. Their answers change with time, and the Python API uses any name as
it is. So a command always begins its job on the name as given, and begins a second job on the UUID
if it finds one. These two jobs are *twins*: each has the other's VM in a label.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import cast

from distjob._clients.internal import begin_items, run_on_each_shard
from distjob._util.validation import Limits, check_vm
from distjob.client import Client
from distjob.drivers import arguments
from distjob.errors import BackendUnavailable, BadRequest, DistjobError, RecordError
from distjob.lease import AsyncJobLease
from distjob.placement.names import find_named, is_uuid
from distjob.protocol.begin_many import Item
from distjob.rules.jobs import AsyncJob, Job, OnOwnerLoss
from distjob.rules.labels import as_label
from distjob.rules.optional_formats.work_labels import TWIN
from distjob.rules.status import JobStatus

log = logging.getLogger("distjob")


def resolve(client: Client, name: str, report: Callable[[str], None]) -> str:
    """Return the VM whose existing jobs a command shows or changes.

    A busy VM of exactly this name takes precedence over a guest, unless it has only twins of the
    guest's jobs. ``report`` gets a message for each source that could not be asked.

    Raises:
        BadRequest: The name is invalid, or several guests have it.
    """
    if is_uuid(name):
        return name
    try:
        status = client.status(name)
        if not status.idle:
            twin, *others = {job.labels.get(TWIN) for job in status.holders} or {None}
            return twin if twin and not others and _has_twin(client, twin, name) else name
    except RecordError:  # the command reports the unreadable record
        return name
    search = _Search.run(client, name)
    for failure in search.failures:
        report(failure)
    return search.guest() or name


def resolve_for_begin(
    client: Client, names: Sequence[str], report_unknown: Callable[[str], None] | None = None
) -> dict[str, dict[str, str]]:
    """Return the VMs on which a command begins jobs, each with the labels for its job.

    These are ``names``, followed by the UUIDs of the guests that have these names. The job of a
    guest is labelled with the guest's name, which then resolves even if the guest stops.

    Args:
        client: The client of the namespace.
        names: The VMs as the user gave them.
        report_unknown: Gets a message if no guest has a name, in a namespace with placements.

    Raises:
        BadRequest: A name is invalid, or several guests have it.
        BackendUnavailable: A source that may know a name has failed, and no other source knows it.
    """
    vms: dict[str, dict[str, str]] = {name: {} for name in names}
    for name in names:
        if is_uuid(name):  # libvirt's hook relies on a UUID not being searched
            continue
        search = _Search.run(client, name)
        if guest := search.guest():
            vms[name] = {TWIN: guest}
            vms[guest] = {"name": as_label(name), TWIN: as_label(name)}
        elif search.failures and (search.has_placements or search.libvirt_failed):
            raise BackendUnavailable(
                f"{'; '.join(search.failures)}. Give the guest's UUID, or --literal if {name!r}"
                " is no libvirt guest"
            )
        elif search.has_placements and report_unknown:
            report_unknown(
                f"no host with the hook runs a guest named {name!r}, so no libvirt guest is"
                " protected. For a guest, give its UUID or set LIBVIRT_DEFAULT_URI"
            )
        for failure in search.failures:
            log.warning("%s", failure)
    return vms


def begin_async_jobs(
    client: Client,
    labels: Mapping[str, Mapping[str, str]],
    kind: AsyncJob,
    *,
    mask: Iterable[Job] | None = None,
    orphaning: Collection[str],
    api: str,
    wait: float | None,
    limits: Limits | None = None,
) -> dict[str, AsyncJobLease]:
    """Begin an async job on each VM in ``labels``, in the order and time of `Client.begin_many`.

    The jobs of the VMs in ``orphaning`` stay if their owner is lost, and so do the permits.
    """
    items = []
    for vm in map(check_vm, labels):
        policy = OnOwnerLoss.ORPHAN if vm in orphaning else OnOwnerLoss.RELEASE
        items.append(
            Item(vm, arguments.async_request(vm, kind, mask, policy, api, labels=labels[vm]))
        )
    leases = begin_items(client, items, wait, limits)
    return {vm: cast("AsyncJobLease", leases[vm]) for vm in labels}


def discard_twin(client: Client, vm: str, labels: Mapping[str, str]) -> JobStatus | None:
    """Discard the twin of the job with these ``labels``, which has ended on ``vm``.

    Return the twin, or None if there is none or it has an owner.
    """
    if not (twin := labels.get(TWIN)):
        return None
    try:
        job = client.status(twin).long
        if job is not None and job.left and job.labels.get(TWIN) == as_label(vm):
            return client.discard(twin, ticket=job.ticket)
    except DistjobError as error:
        error.add_note(
            f"the job on VM {vm!r} has ended, but its job on VM {twin!r} may remain: check that"
            " with distjob ls"
        )
        raise
    return None


def _has_twin(client: Client, guest: str, name: str) -> bool:
    """Return whether ``guest`` has a job or a request whose twin is on ``name``."""
    status = client.status(guest)
    return any(job.labels.get(TWIN) == name for job in (*status.holders, *status.waiters))


@dataclass
class _Search:
    """The results of looking up one guest name."""

    name: str
    found: set[str] = field(default_factory=set)
    failures: list[str] = field(default_factory=list)
    """A message for each source that could not be asked."""
    has_placements: bool = False
    """Whether a reachable shard has placements, so that a failed one may have some, too."""
    libvirt_failed: bool = False

    @classmethod
    def run(cls, client: Client, name: str) -> _Search:
        search = cls(check_vm(name))
        search._ask_store(client)
        search._ask_libvirt()
        return search

    def guest(self) -> str | None:
        """Return the UUID of the only guest that has the name, or None if there is none."""
        guests = sorted(filter(is_uuid, self.found))
        if len(guests) > 1:
            raise BadRequest(
                f"{self.name!r} is ambiguous: it is the name of the guests {', '.join(guests)}."
                " Give a UUID"
            )
        return guests[0] if guests else None

    def _ask_store(self, client: Client) -> None:
        labelled: set[str] = set()
        for named in run_on_each_shard(client, lambda state: find_named(state, self.name)):
            if isinstance(named, BackendUnavailable):
                self._fail("search all shards", named)
            else:
                self.found |= named.placed
                labelled |= named.labelled
                self.has_placements |= named.has_placements
        self.found = self.found or labelled

    def _ask_libvirt(self) -> None:
        """Ask libvirt only if the user has chosen a daemon; a default connection may start one."""
        if not (uri := os.environ.get("LIBVIRT_DEFAULT_URI")):
            return
        try:
            import libvirt
        except ImportError:
            self._fail("ask libvirt", "libvirt-python is missing")
            return
        libvirt.registerErrorHandler(lambda *_: None, None)  # by default, each error is printed too
        try:
            with closing(libvirt.openReadOnly(uri)) as conn:
                self.found.add(conn.lookupByName(self.name).UUIDString())
        except libvirt.libvirtError as error:
            if error.get_error_code() != libvirt.VIR_ERR_NO_DOMAIN:
                self.libvirt_failed = True
                self._fail("ask libvirt", error)

    def _fail(self, action: str, cause: object) -> None:
        self.failures.append(f"cannot {action} for a guest named {self.name!r}: {cause}")
