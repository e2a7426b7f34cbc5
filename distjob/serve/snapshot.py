"""The last known state of all busy VMs and resources, with revisions for incremental updates.

A browser that has fallen too far behind gets the full state, so an update is never larger than
that. Each status is encoded once, and all updates share that JSON. An update is produced in small
chunks, so a slow reader holds no copy of it. This module does no I/O and knows nothing about HTTP.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Generic, Literal, TypeVar

import msgspec

from distjob.limits.announcements import PermitWaiter
from distjob.limits.status import ResourceStatus, with_ownerless_jobs
from distjob.placement.conflicts import Conflict
from distjob.placement.names import name_in_labels
from distjob.rules.status import JobStatus, VMStatus
from distjob.serve.status_json import resource_data, vm_data

HISTORY_SECONDS = 300.0
"""Seconds of history that are kept for each VM, and returned as its ``strip``."""
MAX_HISTORY_ITEMS = 60
"""The maximum number of state changes in one VM's history. The oldest are dropped."""
MAX_IDLE_VMS = 5_000
"""The number of newly idle VMs, and of resources, to remember for browsers that fall behind."""
CHUNK_BYTES = 32_768
"""The size at which a chunk of an update ends."""
VMState = Literal["held", "waited", "lost", "unreadable", "idle"]
"""A VM's state in the history. "waited": it has waiters. "lost": a job has no live owner."""
Status = TypeVar("Status", VMStatus, ResourceStatus)


class Entry(msgspec.Struct, Generic[Status]):
    """A busy VM or resource, the revision at which it last changed, and its cached JSON."""

    status: Status
    revision: int
    json: bytes
    active_at: float = 0.0
    """When a poll first saw the present `_activity` of a VM, on the wall clock."""


class _Changes(msgspec.Struct, frozen=True):
    """The names of the VMs or resources that have changed or become idle since some revision."""

    changed: list[str]
    gone: list[str]


class _Table(Generic[Status]):
    """The busy VMs, or the busy resources, and those that were busy recently."""

    def __init__(self) -> None:
        self.entries: dict[str, Entry[Status]] = {}
        """By name, those that were busy at the last poll."""
        self._became_idle: deque[tuple[int, str]] = deque(maxlen=MAX_IDLE_VMS)
        """The (revision, name) of those that became idle, oldest first."""

    def update(self, busy: Mapping[str, Status], revision: int) -> _Changes:
        """Remove the idle entries. The caller must then set the entries that have changed."""
        changes = _Changes(changed=[], gone=[name for name in self.entries if name not in busy])
        for name in changes.gone:
            del self.entries[name]
            self._became_idle.append((revision, name))
        for name, status in busy.items():
            previous = self.entries.get(name)
            if previous is not None and _change_key(previous.status) == _change_key(status):
                previous.status = status  # Only the jobs' ages have changed, so keep the revision.
            else:
                changes.changed.append(name)
        return changes

    def remembers(self, revision: int) -> bool:
        """Return whether all changes since ``revision`` are known."""
        return len(self._became_idle) < MAX_IDLE_VMS or revision >= self._became_idle[0][0]

    def changes_since(self, revision: int) -> _Changes:
        """Return the changes since ``revision``. Revision 0 gives all entries."""
        idle = self._became_idle if revision else ()
        return _Changes(
            changed=[name for name, entry in self.entries.items() if entry.revision > revision],
            gone=[name for at, name in idle if at > revision and name not in self.entries],
        )


class NamespaceSnapshot:
    """The result of the last successful poll, and the outcome of the latest poll."""

    def __init__(self) -> None:
        self.revision = 0
        """Increases with every change."""
        self._vms = _Table[VMStatus]()
        self._resources = _Table[ResourceStatus]()
        self.vms, self.resources = self._vms.entries, self._resources.entries
        self.names: dict[str, str] = {}
        """The guest's name of each busy VM, or "" if it is unknown."""
        self.conflicts: Sequence[Conflict] = ()
        self.error = ""
        """The error of the latest poll, or "" if it succeeded."""
        self.since: float | None = None
        """The wall-clock time at which the store last became reachable or unreachable."""
        self.last_read: float | None = None
        """The wall-clock time of the last successful poll."""
        self._histories: OrderedDict[str, deque[tuple[float, VMState]]] = OrderedDict()
        """The (time, state) changes of each VM. The least recently updated VM comes first."""
        self._changes: dict[int, tuple[_Changes, _Changes]] = {}
        """The changes since each revision that was requested after the last successful poll."""

    def update(
        self,
        statuses: Sequence[VMStatus],
        now: float,
        resources: Sequence[ResourceStatus] = (),
        placed_names: Mapping[str, str] = MappingProxyType({}),
        conflicts: Sequence[Conflict] = (),
    ) -> None:
        """Apply a successful poll, which found these VMs and resources at the time ``now``."""
        self._changes.clear()
        next_revision = self.revision + 1
        busy = {status.vm: status for status in statuses}
        vm_changes = self._vms.update(busy, next_revision)
        names = {vm: placed_names.get(vm) or name_in_labels(busy[vm]) for vm in busy}
        renamed = {vm for vm, name in names.items() if name != self.names.get(vm, name)}
        vm_changes.changed.extend(renamed.difference(vm_changes.changed))
        self.names = names
        if conflicts != self.conflicts:
            self.conflicts, self.revision = conflicts, next_revision
        for vm in vm_changes.gone:
            self._record_state(vm, "idle", now)
        for vm in vm_changes.changed:
            status = busy[vm]
            if vm not in self._histories and status.holders:
                # A new history starts at the grant of the oldest held job.
                self._record_state(vm, "held", now - max(job.seconds for job in status.holders))
            history = self._record_state(vm, vm_state(status), now)
            encoded, active_at = _encode_vm(status, names[vm], history, now), now
            if (old := self.vms.get(vm)) and _activity(old.status) == _activity(status):
                active_at = old.active_at
            self.vms[vm] = Entry(status, next_revision, encoded, active_at)
        in_use = {each.name: each for each in with_ownerless_jobs(resources, statuses)}
        resource_changes = self._resources.update(in_use, next_revision)
        for name in resource_changes.changed:
            encoded = msgspec.json.encode(status_to_dict(in_use[name], now))
            self.resources[name] = Entry(in_use[name], next_revision, encoded)
        if any(changes.changed or changes.gone for changes in (vm_changes, resource_changes)):
            self.revision = next_revision
        if self.error or self.last_read is None:
            self.error, self.since, self.revision = "", now, next_revision
        self.last_read = now
        self._prune_histories(now)

    def record_error(self, message: str, now: float) -> None:
        """Record a failed poll. The VMs from the last successful poll are kept."""
        if self.error != message:
            self.since = self.since if self.error else now
            self.error = message
            self.revision += 1

    def store_state(self, now: float) -> dict[str, Any]:
        """Return the ``store`` object of the JSON responses: reachability and data age."""
        up = self.last_read is not None and not self.error
        return {
            "up": up,
            "trouble": self.error,
            "since": self.since,
            "seen": self.last_read,
            "age": None if self.last_read is None else round(max(0.0, now - self.last_read), 3),
        }

    def changes_since(self, revision: int, now: float) -> Iterator[bytes]:
        """Return the chunks of the JSON update for a browser that has ``revision``.

        Revision 0 gives the full state. A chunk has the VMs as they are when it is produced, which
        can be newer than the update's revision. The next update then repeats those VMs.
        """
        if not (self._vms.remembers(revision) and self._resources.remembers(revision)):
            revision = 0
        if revision not in self._changes:
            self._changes[revision] = (
                self._vms.changes_since(revision),
                self._resources.changes_since(revision),
            )
        vms, resources = self._changes[revision]
        head = {
            "revision": self.revision,
            "now": now,
            "whole": revision == 0,
            "store": self.store_state(now),
            "span": HISTORY_SECONDS,
            "gone": vms.gone,
            "gone_resources": resources.gone,
            "conflicts": self.conflicts,
        }
        return _chunks(
            head, vms=(self.vms, vms.changed), resources=(self.resources, resources.changed)
        )

    def all_resources(self, now: float) -> Iterator[bytes]:
        """Return the chunks of a JSON object that has all busy resources."""
        head = {"now": now, "store": self.store_state(now)}
        return _chunks(head, resources=(self.resources, list(self.resources)))

    def vm_json(self, status: VMStatus, placed_name: str, now: float) -> bytes:
        """Return the JSON of a VM whose ``status`` was read after the last poll."""
        name = placed_name or name_in_labels(status)
        if status.idle:
            return _encode_vm(status, name, (), now)
        entry = self.vms.get(status.vm)
        if entry and _change_key(entry.status) == _change_key(status):
            return entry.json
        history = list(self._histories.get(status.vm, ()))
        if not history or history[-1][1] != vm_state(status):
            history.append((now, vm_state(status)))
        return _encode_vm(status, name, history, now)

    def _record_state(self, vm: str, state: VMState, now: float) -> Sequence[tuple[float, VMState]]:
        """Add ``state`` to the VM's history if it changed, drop old items, and return it."""
        history = self._histories.setdefault(vm, deque(maxlen=MAX_HISTORY_ITEMS))
        self._histories.move_to_end(vm)
        if not history or history[-1][1] != state:
            history.append((now, state))
        while len(history) > 1 and history[1][0] < now - HISTORY_SECONDS:
            history.popleft()
        return history

    def _prune_histories(self, now: float) -> None:
        """Drop the histories of idle VMs that are too old or too many, oldest first."""
        for vm in list(self._histories):
            history = self._histories[vm]
            within_limit = len(self._histories) - len(self.vms) <= MAX_IDLE_VMS
            if within_limit and history[-1][0] >= now - HISTORY_SECONDS:
                return
            if vm not in self.vms:
                del self._histories[vm]


def vm_state(status: VMStatus) -> VMState:
    """Return the most severe state that applies to a busy VM."""
    if status.unreadable:
        return "unreadable"
    # An async job without an owner is not alive either, but that can be its normal state.
    if any(job.needs_owner if job.left else not job.alive for job in status.holders):
        return "lost"
    return "waited" if status.waiters else "held"


def status_to_dict(status: VMStatus | ResourceStatus, now: float) -> dict[str, Any]:
    """Convert a status to the format of ``distjob status --json``, with one difference.

    Each job has the times ``since`` and ``progress_since`` instead of the ages ``seconds`` and
    ``progress_seconds``, so the JSON stays valid as time passes.
    """
    form = vm_data(status) if isinstance(status, VMStatus) else resource_data(status)
    data: dict[str, Any] = msgspec.to_builtins(form)
    for job in (*data["holders"], *data["waiters"]):
        job["since"] = round(now - job.pop("seconds"), 1)
        age = job.pop("progress_seconds")
        job["progress_since"] = None if age is None else round(now - age, 1)
    return data


def _chunks(
    head: Mapping[str, Any], **lists: tuple[Mapping[str, Entry[Any]], Sequence[str]]
) -> Iterator[bytes]:
    """Yield the JSON object ``head``, extended by ``lists``: each has entries and their names."""
    chunk = bytearray(msgspec.json.encode(head).removesuffix(b"}"))
    for key, (entries, names) in lists.items():
        chunk += f',"{key}":['.encode()
        separator = b""
        for name in names:
            if entry := entries.get(name):
                chunk += separator + entry.json
                separator = b","
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
        chunk += b"]"
    yield bytes(chunk) + b"}"


def _encode_vm(
    status: VMStatus, name: str, history: Sequence[tuple[float, VMState]], now: float
) -> bytes:
    strip = [(round(at, 1), state) for at, state in history]
    return msgspec.json.encode(status_to_dict(status, now) | {"name": name or None, "strip": strip})


def _activity(status: VMStatus) -> tuple[object, ...]:
    """Return a value that changes when the VM's async job changes its owner, phase or progress.

    A status has no time for the first two: a job's age counts from its first grant.
    """
    job = status.long
    return () if job is None else (job.ticket, job.left, job.phase, job.progress)


def _change_key(status: VMStatus | ResourceStatus) -> tuple[object, ...]:
    """Return a value that changes when the status does, ignoring the jobs' ages.

    The record's version is not enough: a session can end without a change to the record, and the
    requests that wait for permits are in other records.
    """
    jobs: tuple[JobStatus, ...] = (*status.holders, *status.waiters)
    liveness = ((job.alive, job.left, job.reservation, job.accepted) for job in jobs)
    elsewhere = (
        (job.ticket, job.resource, job.position) for job in jobs if isinstance(job, PermitWaiter)
    )
    return (status.version, status.unreadable, *liveness, *elsewhere)
