"""The last known state of all busy VMs, with revisions so that browsers can receive only changes.

A browser that has fallen too far behind gets the full state, so an update is never larger than
that. Each VM is encoded once, and all updates share that JSON. An update is produced in small
chunks, so a slow reader holds no copy of it. This module does no I/O and knows nothing about HTTP.

A VM is busy while it has any job or waiter, and idle otherwise.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator, Sequence
from typing import Any, Literal

import msgspec

from distjob.protocol.status import JobStatus, VMStatus

HISTORY_SECONDS = 300.0
"""Seconds of history that are kept for each VM. The page draws them as a coloured strip."""
MAX_HISTORY_ITEMS = 60
"""The maximum number of state changes in one VM's history. The oldest are dropped."""
MAX_IDLE_VMS = 5_000
"""The number of newly idle VMs to remember. A browser that missed more gets the full state."""
CHUNK_BYTES = 32_768
"""The size at which a chunk of an update ends."""
VMState = Literal["held", "waited", "lost", "unreadable", "idle"]
"""A VM's state in the history. "waited": it has waiters. "lost": a job has no live owner."""


class VMEntry(msgspec.Struct):
    """A busy VM, the revision at which it last changed, and its cached JSON."""

    status: VMStatus
    revision: int
    json: bytes


class _Changes(msgspec.Struct, frozen=True):
    """The names of the VMs that have changed or become idle since some revision."""

    whole: bool
    changed: list[str]
    gone: list[str]


class NamespaceSnapshot:
    """All busy VMs as of the last successful poll, and the outcome of the latest poll."""

    def __init__(self) -> None:
        self.revision = 0
        """Increases with every change."""
        self.vms: dict[str, VMEntry] = {}
        self.error = ""
        """The error of the latest poll, or "" if it succeeded."""
        self.since: float | None = None
        """The wall-clock time at which the store last became reachable or unreachable."""
        self.last_read: float | None = None
        """The wall-clock time of the last successful poll."""
        self._histories: OrderedDict[str, deque[tuple[float, VMState]]] = OrderedDict()
        """The (time, state) changes of each VM. The least recently updated VM comes first."""
        self._became_idle: deque[tuple[int, str]] = deque(maxlen=MAX_IDLE_VMS)
        """The (revision, VM) of the VMs that became idle, oldest first."""
        self._changes: dict[int, _Changes] = {}
        """The changes since each revision that was requested after the last successful poll."""

    def update(self, statuses: Sequence[VMStatus], now: float) -> None:
        """Apply a successful poll, which found these busy VMs at wall-clock time ``now``."""
        self._changes.clear()
        next_revision = self.revision + 1
        busy = {status.vm: status for status in statuses}
        for vm in [vm for vm in self.vms if vm not in busy]:
            del self.vms[vm]
            self._became_idle.append((next_revision, vm))
            self._record_state(vm, "idle", now)
            self.revision = next_revision
        for vm, status in busy.items():
            previous = self.vms.get(vm)
            if previous is not None and _change_key(previous.status) == _change_key(status):
                previous.status = status  # Only the jobs' ages have changed, so keep the revision.
            else:
                if vm not in self._histories and status.holders:
                    # A new history starts at the grant of the oldest held job.
                    self._record_state(vm, "held", now - max(job.seconds for job in status.holders))
                history = self._record_state(vm, vm_state(status), now)
                self.vms[vm] = VMEntry(status, next_revision, _encode_vm(status, history, now))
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
        if revision not in self._changes:
            self._changes[revision] = self._find_changes(revision)
        changes = self._changes[revision]
        head = {
            "revision": self.revision,
            "now": now,
            "whole": changes.whole,
            "store": self.store_state(now),
            "span": HISTORY_SECONDS,
            "gone": changes.gone,
        }
        return self._chunks(msgspec.json.encode(head), changes.changed)

    def _find_changes(self, revision: int) -> _Changes:
        may_have_overflowed = len(self._became_idle) == MAX_IDLE_VMS
        if revision == 0 or (may_have_overflowed and revision < self._became_idle[0][0]):
            return _Changes(whole=True, changed=list(self.vms), gone=[])
        return _Changes(
            whole=False,
            changed=[vm for vm, entry in self.vms.items() if entry.revision > revision],
            gone=[vm for at, vm in self._became_idle if at > revision and vm not in self.vms],
        )

    def _chunks(self, head: bytes, vms: Sequence[str]) -> Iterator[bytes]:
        """Yield the JSON object ``head``, extended by the key ``vms``."""
        chunk, separator = bytearray(head.removesuffix(b"}") + b',"vms":['), b""
        for vm in vms:
            if entry := self.vms.get(vm):
                chunk += separator + entry.json
                separator = b","
            if len(chunk) >= CHUNK_BYTES:
                yield bytes(chunk)
                chunk.clear()
        yield bytes(chunk) + b"]}"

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
    # A job without an owner is not alive.
    if any(not job.alive and not job.on_hold for job in status.holders):
        return "lost"
    return "waited" if status.waiters else "held"


def status_to_dict(status: VMStatus, now: float) -> dict[str, Any]:
    """Convert a status to the format of ``distjob status --json``, with one difference.

    Each job has the times ``since`` and ``progress_since`` instead of the ages ``seconds`` and
    ``progress_seconds``, so the JSON stays valid as time passes.
    """
    data: dict[str, Any] = msgspec.to_builtins(status)
    jobs = (*status.holders, *status.waiters)
    data["unreadable"] = status.unreadable or None
    for place, job in [*((None, job) for job in data["holders"]), *enumerate(data["waiters"], 1)]:
        job["since"] = round(now - job.pop("seconds"), 1)
        job["token"], job["phase"] = job["token"] or None, job["phase"] or None
        job["place"], job["waits_for"] = place, job["waits_for"] if place else None
        age = job.pop("progress_seconds")
        job["progress_since"] = None if age is None else round(now - age, 1)
    for job, source in zip((*data["holders"], *data["waiters"]), jobs, strict=True):
        job["on_hold"] = source.on_hold
    return data


def _encode_vm(status: VMStatus, history: Sequence[tuple[float, VMState]], now: float) -> bytes:
    strip = [(round(at, 1), state) for at, state in history]
    return msgspec.json.encode(status_to_dict(status, now) | {"strip": strip})


def _change_key(status: VMStatus) -> tuple[object, ...]:
    """Return a value that changes when the VM's status does, ignoring the jobs' ages.

    The record's version is not enough: a session can end without a change to the record.
    """
    jobs: tuple[JobStatus, ...] = (*status.holders, *status.waiters)
    liveness = (*(job.alive for job in jobs), *(job.left for job in jobs))
    return (status.version, status.unreadable, *liveness)
