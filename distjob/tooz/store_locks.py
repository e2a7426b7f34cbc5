"""The locks of the stores on which a longer TTL alone does not match tooz's own driver.

tooz cannot stop a holder whose lock is lost. So a lock must last through every stall and failover
through which the lock of the replaced driver lasts. `naming.settings_from_url` chooses the TTL.
"""

from __future__ import annotations

import fcntl
import os
import time
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

import tooz

from distjob._util import clock
from distjob.config import Settings
from distjob.errors import DistjobError
from distjob.sync.client import Client
from distjob.sync.lease import Lease
from distjob.tooz.lock import Lock

_POLL_INTERVAL = 0.02
_CLEANUP_TIME = 0.1
"""Seconds to wait in any case: a shared holder locks a file exclusively to delete it."""
_descriptors: dict[Lease, int] = {}
"""The locked file of each lease of this process."""


class EtcdLock(Lock):
    """A lock whose session only etcd ends.

    A new leader of etcd restarts all leases, so tooz's own lock lasts through an outage of any
    length. A distjob client would give up its session at the deadline, and release the lock.
    """

    def _take(self, wait: float, *, shared: bool) -> Lease | None:
        if (lease := super()._take(wait, shared=shared)) is None:
            return None
        try:
            lease._outlast_deadline()  # noqa: SLF001
            if lease._is_overdue:  # noqa: SLF001  the session may have expired since the grant
                lease.check(ask=True)
        except BaseException:
            with suppress(DistjobError):  # the client then ends the job in the background
                lease.end()
            raise
        return lease

    def _is_lost(self, lease: Lease) -> bool:
        return lease.lost or lease._is_overdue  # noqa: SLF001


class ZooKeeperLock(Lock):
    """A lock whose session is renewed often.

    With ZooKeeper's default settings, the election after a frozen leader begins only after 10 s.
    tooz's own lock lasts through that. A longer TTL would exceed the default ``maxSessionTimeout``.
    """

    def _take(self, wait: float, *, shared: bool) -> Lease | None:
        if (lease := super()._take(wait, shared=shared)) is not None:
            lease._renew_every(lease._held.session.ttl / 10)  # noqa: SLF001
        return lease


class FileLock(Lock):
    """A lock that lasts until its release or the end of its process, as with tooz's ``file://``.

    The job orders the waiters and provides the fence. Its holder also locks a file beside the
    store, and that lock still excludes the other members after the holder's session has expired.
    """

    def __init__(
        self,
        client: Callable[[], Client],
        name: bytes,
        acquired: set[Lock],
        settings: Callable[[], Settings],
    ) -> None:
        """Create a lock like `Lock`. ``settings`` returns those of the started coordinator."""
        super().__init__(client, name, acquired)
        self._settings = settings

    @property
    def _path(self) -> Path:
        settings = self._settings()
        digest = sha256(f"{settings.namespace}/{self._vm}".encode()).hexdigest()[:32]
        return Path(f"{Path(settings.section.path).expanduser().resolve()}-lock-{digest}")

    def _take(self, wait: float, *, shared: bool) -> Lease | None:
        deadline = clock.monotonic() + wait
        if (lease := super()._take(wait, shared=shared)) is None:
            return None
        deadline, path = max(deadline, clock.monotonic() + _CLEANUP_TIME), self._path
        try:
            while (descriptor := _try_lock(path, shared=shared)) is None:
                if clock.monotonic() >= deadline:
                    return None
                time.sleep(_POLL_INTERVAL)
            _descriptors[lease] = descriptor
        except OSError as error:
            raise tooz.ToozError(f"cannot lock {path}: {error.strerror}", cause=error) from error
        finally:
            if lease not in _descriptors:
                with suppress(DistjobError):  # the client then ends the job in the background
                    lease.end()
        return lease

    def _is_lost(self, lease: Lease) -> bool:
        descriptor = _descriptors.get(lease)
        return descriptor is None or _is_deleted(descriptor)

    def _end(self, lease: Lease) -> bool:
        was_held = not self._is_lost(lease)
        _unlock(self._path, _descriptors.pop(lease))  # first, because the end wakes a waiter
        super()._end(lease)
        return was_held

    def is_still_owner(self) -> bool:
        """Return whether this object holds the lock on the file."""
        return self.heartbeat()

    def break_(self) -> bool:
        """Release the lock by force. Return whether it was held."""
        # The file is deleted first, or the waiter that the eviction lets in could lose its own.
        try:
            self._path.unlink()
        except FileNotFoundError:
            return super().break_()
        except OSError as error:
            raise tooz.ToozError(f"cannot break the lock: {error}", cause=error) from error
        super().break_()
        return True


def _try_lock(path: Path, *, shared: bool) -> int | None:
    """Lock the file at ``path``, and return its descriptor, or None if the attempt must repeat."""
    descriptor, is_locked = os.open(path, os.O_RDONLY | os.O_CREAT, 0o666), False
    try:
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
            is_locked = not _is_deleted(descriptor)  # by a release since the file was opened
    finally:
        if not is_locked:
            os.close(descriptor)
    return descriptor if is_locked else None


def _unlock(path: Path, descriptor: int) -> None:
    """Unlock and close a file. Delete it unless it has another holder."""
    with suppress(OSError):  # another shared holder remains, or the folder is read-only
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if not _is_deleted(descriptor):
            path.unlink()
    fcntl.flock(descriptor, fcntl.LOCK_UN)  # a new child may not have closed its copy yet
    os.close(descriptor)


def _is_deleted(descriptor: int) -> bool:
    return os.fstat(descriptor).st_nlink == 0


def _close_inherited() -> None:
    """Close the parent's files in a child, whose copies would keep a dead parent's locks."""
    for descriptor in _descriptors.values():
        os.close(descriptor)
    _descriptors.clear()


os.register_at_fork(after_in_child=_close_inherited)
