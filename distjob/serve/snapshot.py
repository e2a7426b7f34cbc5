"""The last known state of all busy VMs, with revisions so that browsers can receive only changes.

A browser that has fallen too far behind gets the full state, so an update is never larger than
that. This module does no I/O and knows nothing about HTTP.

A VM is busy while it has any job or waiter, and idle otherwise.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Sequence
from typing import Any, Literal

import msgspec

from distjob.protocol.status import JobStatus, VMStatus

HISTORY_SECONDS = 300.0
"""Seconds of history that are kept for each VM. The page draws them as a coloured strip."""
MAX_HISTORY_ITEMS = 60
"""The maximum number of state changes in one VM's history. The oldest are dropped."""
MAX_IDLE_VMS = 5_000
"""The number of newly idle VMs to remember. A browser that missed more gets the full state."""
UPDATE_CACHE_SECONDS = 0.2
"""Seconds for which an encoded update is reused. Keep it short: updates contain the time."""
VMState = Literal["held", "waited", "lost", "unreadable", "idle"]
"""A VM's state in the history. "waited": it has waiters. "lost": a job has no live owner."""


class VMEntry(msgspec.Struct):
    """A busy VM, the revision at which it last changed, and its cached JSON."""

    status: VMStatus
    revision: int
    json: bytes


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
        self._update_cache: dict[int, tuple[float, bytes]] = {}
        """The (time, JSON) of recent results of `changes_since`, by revision."""

    def update(self, statuses: Sequence[VMStatus], now: float) -> None:
        """Apply a successful poll, which found these busy VMs at wall-clock time ``now``."""
        self._update_cache.clear()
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
        self._update_cache.clear()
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

    def changes_since(self, revision: int, now: float) -> bytes:
        """Return the JSON update for a browser that has ``revision``. 0 gives the full state."""
        encoded_at, json = self._update_cache.get(revision, (0.0, b""))
        if not 0 <= now - encoded_at < UPDATE_CACHE_SECONDS:
            json = self._encode_update(revision, now)
            self._update_cache[revision] = (now, json)
        return json

    def _encode_update(self, revision: int, now: float) -> bytes:
        may_have_overflowed = len(self._became_idle) == MAX_IDLE_VMS
        whole = revision == 0 or (may_have_overflowed and revision < self._became_idle[0][0])
        vms = [entry.json for entry in self.vms.values() if whole or entry.revision > revision]
        gone = [] if whole else [vm for at, vm in self._became_idle if at > revision]
        return msgspec.json.encode(
            {
                "revision": self.revision,
                "now": now,
                "whole": whole,
                "store": self.store_state(now),
                "span": HISTORY_SECONDS,
                "vms": [msgspec.Raw(json) for json in vms],
                "gone": [vm for vm in gone if vm not in self.vms],
            }
        )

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
    # job.left is set if an async job was detached or orphaned.
    if any(job.left or not job.alive for job in status.holders):
        return "lost"
    return "waited" if status.waiters else "held"


def status_to_dict(status: VMStatus, now: float) -> dict[str, Any]:
    """Convert a status to the format of ``distjob status --json``, with one difference.

    Each job has its start time ``since`` instead of its age ``seconds``, so the JSON stays valid as
    time passes.
    """
    data: dict[str, Any] = msgspec.to_builtins(status)
    data["unreadable"] = status.unreadable or None
    for place, job in [*((None, job) for job in data["holders"]), *enumerate(data["waiters"], 1)]:
        job["since"] = round(now - job.pop("seconds"), 1)
        job["token"], job["phase"] = job["token"] or None, job["phase"] or None
        job["place"], job["waits_for"] = place, job["waits_for"] if place else None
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
