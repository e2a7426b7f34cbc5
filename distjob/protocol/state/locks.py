"""Coordination between the concurrent operations of one client.

`RecordLocks` keeps them from conflicting with each other on a VM's record. `SharedRuns` lets
several operations share one request to the store. Both classes are optimizations, not needed for
safety.

A signal handler can interrupt an operation before it has cleaned up. Both classes therefore refer
to the operation weakly, and treat it as finished once it has been garbage-collected.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from math import inf
from typing import Any, Generic, TypeVar
from weakref import ref

from distjob.protocol.effects import Clock, Signal

K = TypeVar("K")


class LockTimeout(Exception):
    """Other operations of this client kept the VM's local lock until the deadline."""

    def __init__(self, *, is_busy: bool) -> None:
        super().__init__()
        self.is_busy = is_busy
        """The store was still answering the writes of those operations."""


class LockToken:
    """Identifies an operation. Only that operation keeps a strong reference to its token."""

    __slots__ = ("__weakref__",)


class _Queues:
    """The operations that wait for one lock. An owner that had to wait is still among them."""

    __slots__ = ("by_kind", "progress_at", "served_request")

    def __init__(self) -> None:
        self.by_kind: dict[bool, OrderedDict[ref[LockToken], Signal]] = {
            False: OrderedDict(),
            True: OrderedDict(),
        }
        """The requests for new jobs (True) and all other updates (False), oldest first."""
        self.served_request = True
        """The kind of operation that got the lock last."""
        self.progress_at = -inf


class RecordLocks(Generic[K]):
    """One client-local lock for each record.

    Requests for new jobs and all other updates wait in two FIFO queues, which take turns. So a
    thousand new requests do not delay the end of the job that they are going to wait for.
    """

    def __init__(self, new_signal: Callable[[], Signal]) -> None:
        self._new_signal = new_signal
        self._locks: dict[K, ref[LockToken]] = {}
        """The owner of each lock. A key is removed when no operation has the lock or waits."""
        self.queues: dict[K, _Queues] = {}
        """The queues of the locks for which an operation has had to wait."""

    def __contains__(self, key: object) -> bool:
        return key in self._locks

    def locked_keys(self) -> list[K]:
        """Return the keys whose lock has a live owner."""
        return [key for key, owner in self._locks.items() if owner() is not None]

    def acquire(self, key: K, token: LockToken, *, is_request: bool = False) -> Signal | None:
        """Take the lock and return None, or join its queue and return a signal to wait for.

        The caller must call `release` in both cases.
        """
        if key in self._locks and self._locks[key]() is None:
            self._pass_on(key)
        if key not in self._locks:
            self._locks[key] = ref(token)
            return None
        if key not in self.queues:
            self.queues[key] = _Queues()
        signal = self.queues[key].by_kind[is_request][ref(token)] = self._new_signal()
        return signal

    def is_owner(self, key: K, token: LockToken) -> bool:
        """Return whether ``token`` owns the lock of ``key``."""
        return key in self._locks and self._locks[key]() is token

    def note_progress(self, key: K, clock: Clock) -> None:
        """Note that the lock's owner is not stuck, so that it is worth waiting for."""
        if queues := self.queues.get(key):
            queues.progress_at = clock.monotonic()

    def progress_at(self, key: K) -> float:
        """Return the time of the last `note_progress` since operations began to wait."""
        return self.queues[key].progress_at if key in self.queues else -inf

    def release(self, key: K, token: LockToken) -> None:
        """Release the lock, or leave its queue. Safe to call twice."""
        if key not in self._locks:
            return
        if queues := self.queues.get(key):
            for queue in queues.by_kind.values():
                queue.pop(ref(token), None)
        owner = self._locks[key]()
        if owner is token or owner is None:
            self._pass_on(key)

    def _pass_on(self, key: K) -> None:
        """Give the lock to the next live operation. If interrupted, the next call continues."""
        if queues := self.queues.get(key):
            for is_request in (not queues.served_request, queues.served_request):
                queue = queues.by_kind[is_request]
                while queue:
                    first = next(iter(queue))
                    if first() is not None:
                        queue[first].set()
                        self._locks[key], queues.served_request = first, is_request
                        return
                    del queue[first]
            del self.queues[key]
        del self._locks[key]


class SharedRun:
    """One run of an operation whose outcome several callers use; see `protocol.coalesce`."""

    __slots__ = ("error", "finished", "has_outcome", "leader", "number", "result")

    def __init__(self, number: int, leader: ref[LockToken], finished: Signal) -> None:
        self.number = number
        """Sequence number. A caller uses the outcome only if this number is greater than
        `SharedRuns.started` was when the caller arrived."""
        self.leader = leader
        """Weak reference to the token of the caller that executes the run."""
        self.finished = finished
        """Set when the run stops for any reason."""
        self.has_outcome = False
        """The run was not interrupted: `result` or `error` is valid."""
        self.result: Any = None
        self.error: Exception | None = None


class SharedRuns:
    """The shared runs in progress."""

    def __init__(self, new_signal: Callable[[], Signal]) -> None:
        self._new_signal = new_signal
        self.by_key: dict[object, SharedRun] = {}
        """The published runs. Callers that need the same operation use the same key."""
        self.started = 0
        """Number of runs that have been created."""
        self.turns: RecordLocks[object] = RecordLocks(new_signal)
        """The locks of `protocol.coalesce.take_turn`."""

    def create(self, leader: LockToken) -> SharedRun:
        """Return a new run, which other callers cannot see before `publish`."""
        self.started += 1
        return SharedRun(self.started, ref(leader), self._new_signal())

    def publish(self, key: object, run: SharedRun) -> None:
        """Make later callers with this ``key`` wait for ``run``. `finish` must follow."""
        self.by_key[key] = run

    def finish(self, key: object, run: SharedRun) -> None:
        """Remove ``run`` and wake the callers that wait for it. Safe to call twice."""
        if self.by_key.get(key) is run:
            del self.by_key[key]
        run.finished.set()
