"""Caches of VM records and of the liveness of other sessions.

They save round trips. A stale record is harmless, because the store checks its version at the next
commit. A client that uses a busy VM repeatedly can usually join the queue with a single commit, and
usually waits behind the same session, whose liveness it then need not request again.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Container
from typing import Any, NamedTuple

import msgspec

from distjob.protocol.effects import Clock
from distjob.rules.keys import Key
from distjob.rules.queue import Record
from distjob.rules.status import JobStatus
from distjob.store import ABSENT

MAX_RECORD_AGE = 0.1
"""Seconds for which a record without this client's session is assumed to be unchanged.

If the VM has become idle meanwhile, a begin takes two round trips instead of one. So the time is
only long enough for a caller that begins its next job at once.
"""
MAX_ENTRIES = 1000
"""Maximum number of recent records, of sessions, and of confirmed outcomes to keep."""
MAX_STALE_MARKS = 1000
"""Maximum size of `RecordCache.stale_up_to`. Replies in flight concern only the latest VMs."""


class Snapshot(msgspec.Struct, frozen=True, gc=False):
    """A VM's record at one version."""

    version: int
    record: Record
    value: bytes | None = None
    """The stored bytes, including log entries: lines appended to the record since its last commit.

    None after this client's own commit, which leaves no log entries.
    """


class Described(NamedTuple):
    """The statuses of a record's holders at a wall-clock time."""

    record: Record
    wall: float
    holders: tuple[JobStatus, ...]


class RecordCache:
    """The last known record of each VM. The next commit for a VM starts from it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.snapshots: dict[Key, Snapshot] = {}
        """By key, the records in which the current session has an entry, such as a job."""
        self.stale_up_to: dict[Key, int] = {}
        """By key, a version at which the record no longer contained the current session.

        A reply or wake-up with this version or an older one has arrived out of order.
        """
        self.early_wakeups: dict[Key, int] = {}
        """By key, the version of a wake-up that arrived while a commit awaited its reply.

        If it is newer than a grant in that reply, the job may already have been evicted. Each
        renewal drops the entries of the updates that have finished.
        """
        self.confirmed: deque[object] = deque(maxlen=MAX_ENTRIES)
        """The latest outcomes of accepted jobs that the replicas are known to have."""
        self.described: Described | None = None
        """The holders that the last refusal or timeout has named."""
        self._recent: dict[Key, tuple[Snapshot, float]] = {}
        """By key, a record without the current session, and when it was seen; see `MAX_ENTRIES`."""

    def put(self, key: Key, snapshot: Snapshot) -> None:
        """Store a record that contains the current session."""
        self.snapshots[key] = snapshot

    def put_recent(self, key: Key, snapshot: Snapshot, stale_up_to: int) -> None:
        """Store, for `MAX_RECORD_AGE`, a record that does not contain the current session."""
        self.snapshots.pop(key, None)
        self.stale_up_to.pop(key, None)  # reinserted, so that the dict stays ordered by age
        if stale_up_to > ABSENT:
            self.stale_up_to[key] = stale_up_to
        if len(self.stale_up_to) > MAX_STALE_MARKS:
            del self.stale_up_to[next(iter(self.stale_up_to))]
        if snapshot.version == ABSENT:
            self._recent.pop(key, None)
            return
        _clear_if_full(self._recent)
        self._recent[key] = snapshot, self._clock.monotonic()

    def last(self, key: Key) -> Snapshot:
        """Return the record from `put`, or else an idle one."""
        return self.snapshots.get(key) or Snapshot(ABSENT, key.kind.empty)

    def best_guess(self, key: Key) -> Snapshot:
        """Like `last`, but also use up a fresh record from `put_recent`."""
        if snapshot := self.snapshots.get(key):
            return snapshot
        recent = self._recent.pop(key, None)
        if recent and self._clock.monotonic() - recent[1] < MAX_RECORD_AGE:
            return recent[0]
        return Snapshot(ABSENT, key.kind.empty)

    def discard(self, key: Key) -> None:
        """Drop the snapshot of ``key``, so that a record with a lower version can replace it."""
        self.snapshots.pop(key, None)

    def reset(self, key: Key) -> None:
        """Drop both the snapshot of ``key`` and its `stale_up_to` version."""
        self.stale_up_to.pop(key, None)
        self.snapshots.pop(key, None)

    def forget_versions(self) -> list[Key]:
        """Empty `stale_up_to`, because the store may have lost those versions. Return its keys."""
        keys = list(self.stale_up_to)
        self.stale_up_to.clear()
        return keys

    def clear(self) -> None:
        """Drop the entries that refer to the current session."""
        self.snapshots.clear()
        self.stale_up_to.clear()

    def restore(self, snapshots: dict[Key, Snapshot]) -> None:
        """Put back snapshots that were copied before `clear`."""
        self.snapshots.update(snapshots)

    def note_early_wakeup(self, key: Key, version: int) -> None:
        """Remember a wake-up that arrived during an update of ``key``."""
        self.early_wakeups[key] = version

    def pop_early_wakeup(self, key: Key) -> int:
        """Remove and return the version from `note_early_wakeup`; `ABSENT` if there is none."""
        return self.early_wakeups.pop(key, ABSENT)

    def prune_early_wakeups(self, keep: Container[Key]) -> None:
        """Drop the early wakeups of all VMs that are not in ``keep``."""
        self.early_wakeups = {
            key: version for key, version in self.early_wakeups.items() if key in keep
        }


class LivenessCache:
    """Other clients' sessions that are known to be alive.

    The cache stays empty unless the store reports the end of every session that was probed.
    Otherwise a session could be closed before its expected expiry without this client noticing.
    """

    def __init__(self, clock: Clock, *, reports_ends: bool) -> None:
        self._clock = clock
        self._reports_ends = reports_ends
        self._alive_until: dict[str, float] = {}
        """By session. It is emptied when it has `MAX_ENTRIES`."""

    def start_probe(self, sessions: Collection[str]) -> None:
        """Add empty entries before a probe, so that an end reported during the probe is noticed."""
        if self._reports_ends:
            _clear_if_full(self._alive_until)
            for session in sessions:
                self._alive_until.setdefault(session, 0.0)

    def mark_alive(self, sessions: Collection[str], seconds: float) -> None:
        """Cache ``sessions`` as alive for ``seconds``, except those dropped since `start_probe`."""
        alive_until = self._clock.monotonic() + seconds
        for session in self._alive_until.keys() & sessions:
            self._alive_until[session] = alive_until

    def alive_for(self, sessions: Collection[str]) -> float:
        """Return for how many seconds all ``sessions`` are known to be alive; <= 0 if unknown."""
        soonest = min((self._alive_until.get(session, 0.0) for session in sessions), default=0.0)
        return soonest - self._clock.monotonic()

    def discard(self, session: str) -> None:
        """Drop a session that the store has reported as ended."""
        self._alive_until.pop(session, None)

    def clear(self) -> None:
        """Drop all entries, because reports may have been lost or sent to an earlier session."""
        self._alive_until.clear()


def _clear_if_full(entries: dict[Any, Any]) -> None:
    if len(entries) >= MAX_ENTRIES:
        entries.clear()
