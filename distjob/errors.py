"""What distjob raises. A driver's own error (redis, sqlite3, ...) never leaks.

All errors are under one root::

    DistjobError
     +-- JobTimeout          the wait ended and the job was not granted          not held
     +-- QueueFull           max_queued holders and waiters are there already    not held
     +-- JobCancelled        the caller's own event has ended the wait           not held
     +-- JobEvicted          somebody evicted the request while it waited        not held
     +-- NotOwner            it was ended, or the async job is not (any more) yours   not held
     +-- WrongJob            no async job runs, or one of another type           not held
     +-- LeaseLost           the session ended, or the job was taken by force    not held any more
     +-- OutcomeUnknown      the store's answer never came                       may be held
     +-- StaleToken          a guard has admitted a newer job                    not held any more
     +-- BackendUnavailable  the store can't be reached, nothing was changed     as before
     +-- ClientClosed        the client was closed, and its jobs were with it    not held any more
     |                       or it is another process's, or event loop's         as before
     +-- BadRequest          a VM name, job, TTL or wait that can't be (ValueError)
     +-- ConfigError         settings that can't be used: file, key path, what would be right
     +-- RecordError         the store holds bytes that this version can't read

Every error carries its facts as fields, beside the text, and survives pickling.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from distjob import _install_check

if TYPE_CHECKING:
    from distjob.rules.ticket import Holder, Owner

# Here, since every program imports this file, even if another project has replaced __init__.py.
_install_check.look()


class DistjobError(Exception):
    """Root of all errors that distjob raises on purpose."""


class _Refused(DistjobError):
    vm: str
    """The VM that the job was requested for."""
    job: str
    """The job's name: ``modify``, ``agent query``, ``async migration out``, ..."""
    blockers: tuple[Holder, ...]
    """Who was in the way at that moment; empty if only earlier requests were."""
    libvirt_text: str
    """The sentence that libvirt would have said. The message begins with it."""

    def __init__(
        self,
        message: str,
        *,
        vm: str = "",
        job: str = "",
        blockers: tuple[Holder, ...] = (),
        libvirt_text: str = "",
    ) -> None:
        super().__init__(message)
        self.vm = vm
        self.job = job
        self.blockers = blockers
        self.libvirt_text = libvirt_text


class JobTimeout(_Refused):
    """The job was not granted within its wait. It is not held and nothing waits any more."""


class JobEvicted(_Refused):
    """Somebody has evicted this request while it waited. The job is not held."""

    by: Owner | None
    """Who it was."""
    reason: str
    """Why, as they said."""

    def __init__(
        self,
        message: str,
        *,
        vm: str = "",
        job: str = "",
        by: Owner | None = None,
        reason: str = "",
    ) -> None:
        super().__init__(message, vm=vm, job=job)
        self.by = by
        self.reason = reason


class JobCancelled(_Refused):
    """The event that was given as ``cancel`` was set while the job was waited for: not held."""


class QueueFull(_Refused):
    """The VM's queue has no room: ``max_queued``, 10,000 waiters, or the store's size limit.

    The job is not held, and the request does not wait.
    """


class NotOwner(DistjobError):
    """A job that was ended already, or an async job that the caller does not own (any more).

    Or one that is to be adopted, or discarded, whose owner lives.
    """


class WrongJob(DistjobError):
    """The async job that runs is of another type, or another one, than was named; or none runs."""


class LeaseLost(DistjobError):
    """The session behind a lease has ended, or the job was taken away by force.

    It may be another's by now: stop at once.
    """

    vm: str
    job: str
    """The job's name, as in `Lease.job`."""
    token: int
    """The number of the grant that is lost."""

    def __init__(self, message: str, *, vm: str = "", job: str = "", token: int = 0) -> None:
        super().__init__(message)
        self.vm = vm
        self.job = job
        self.token = token


class OutcomeUnknown(DistjobError):
    """The store's answer never came: the change may have been made.

    The job may be held, by nobody who knows, until it is withdrawn in the background or the
    session ends, whichever is first.
    """

    vm: str
    job: str
    """The job's name, as in `Lease.job`."""

    def __init__(self, message: str, *, vm: str = "", job: str = "") -> None:
        super().__init__(message)
        self.vm = vm
        self.job = job


class StaleToken(DistjobError):
    """A guard has admitted a newer job, which made the caller's void."""

    vm: str
    slot: str
    """The slot in which the caller's job is void."""
    token: int
    """The caller's."""
    highest: int
    """The guard's mark in that slot: older tokens are void."""

    def __init__(
        self, message: str, *, vm: str = "", slot: str = "", token: int = 0, highest: int = 0
    ) -> None:
        super().__init__(message)
        self.vm = vm
        self.slot = slot
        self.token = token
        self.highest = highest


class BackendUnavailable(DistjobError):
    """The store can't be reached or can't answer."""

    unanswered: bool
    """Whether a change was sent and its reply never came, so that it may have been made.

    A store must say so. The client then finds out whether it was, or raises `OutcomeUnknown`.
    """

    def __init__(self, message: str, *, unanswered: bool = False) -> None:
        super().__init__(message)
        self.unanswered = unanswered


class ClientClosed(DistjobError):
    """The client was closed, or was made by another process (before a fork) or event loop.

    All that needs the store raises it then, of the client's leases too.
    """


class BadRequest(DistjobError, ValueError):
    """An argument that can never be right; nothing was sent to the store."""


class ConfigError(DistjobError):
    """Settings that can't be used. Says file, key path and what would be right."""


class RecordError(DistjobError):
    """Bytes in the store that this version can't read. Nothing is granted on a guess."""

    too_large: bool
    """Whether the store refused a commit because of its size. Nothing was changed."""

    def __init__(self, message: str, *, too_large: bool = False) -> None:
        super().__init__(message)
        self.too_large = too_large
