"""The data in a VM's record: tickets (requests for a job) and holders (granted requests).

These types are written to the store and read by other versions of distjob. Read the rules in
codec.py before you add a field. Records are changed in queue.py and record.py.
"""

from __future__ import annotations

from enum import Enum, StrEnum, auto
from typing import Self, TypeGuard

import msgspec

from distjob.rules.jobs import DEFAULT_MASK, AgentJob, AsyncJob, Job, Mask, OnOwnerLoss


class Owner(msgspec.Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The controller that made a request: its name, host and process id.

    For display only: ownership is decided by a ticket's ``id`` and ``session``.
    """

    controller: str
    host: str
    pid: int


NO_EXTENSION = msgspec.Raw()
"""The default of the ``more`` fields: no extension data."""


def with_fields(more: msgspec.Raw, **new: object) -> msgspec.Raw:
    """Return the extension data ``more`` with the fields ``new``."""
    try:
        fields = msgspec.json.decode(more, type=dict[str, msgspec.Raw]) if more else {}
    except (msgspec.DecodeError, UnicodeDecodeError):
        return more  # Data of another shape belongs to a newer release, and must be preserved.
    return msgspec.Raw(msgspec.json.encode(fields | new))


class JobFields(
    msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True
):
    """The part of a ticket that says which job is requested, but not by whom or when."""

    api: str
    """The name of the caller's operation, such as a libvirt API call. For display only."""
    job: Job | None = None
    """The sync job, `Job.ASYNC`, `Job.ASYNC_NESTED`, or None for an agent job alone."""
    agent: AgentJob | None = None
    kind: AsyncJob | None = None
    """With `Job.ASYNC`, the requested type. With `Job.ASYNC_NESTED`, the type of the parent job."""
    parent: str = ""
    """With `Job.ASYNC_NESTED`, the ticket id of the parent async job."""
    mask: Mask | None = None
    """With `Job.ASYNC`, the initial mask. None selects the default mask."""
    on_owner_loss: OnOwnerLoss = OnOwnerLoss.RELEASE
    """With `Job.ASYNC`, whether the job ends or stays when its owner's session ends.

    ``ORPHAN`` takes effect only once the owner has set `AsyncHolder.outlives`.
    """
    more: msgspec.Raw = NO_EXTENSION
    """Extension data, as JSON: the labels (see labels.py), and data of newer versions."""


class Ticket(
    JobFields,
    frozen=True,
    kw_only=True,
    gc=False,
    omit_defaults=True,
    forbid_unknown_fields=True,
):
    """One request for a job. Its ``id`` is never reused, so submitting it again has no effect."""

    id: str
    session: str
    """The id of the requester's session with the store, which expires unless it is renewed."""
    owner: Owner
    asked: float
    """The requester's wall-clock time of the request, in seconds since 1970. No grant uses it."""

    @property
    def lets_in(self) -> Mask:
        """The initial mask of this async job: the sync jobs that may begin while it runs."""
        return DEFAULT_MASK if self.mask is None else self.mask

    @property
    def nested(self) -> bool:
        """Whether this is a nested job, which only the owner of an async job can begin."""
        return self.job is Job.ASYNC_NESTED

    @property
    def stays(self) -> bool:
        """Whether this requests an async job that outlives its owner."""
        return self.on_owner_loss is OnOwnerLoss.ORPHAN

    @property
    def exempt(self) -> bool:
        """Whether the client's ``max_queued`` limit is skipped: true for async and destroy jobs."""
        return self.job is Job.ASYNC or self.job is Job.DESTROY


class Verdict(Enum):
    """The result of a request."""

    GRANTED = auto()
    WAITING = auto()
    BUSY = auto()
    """The job cannot start now, and the caller does not want to wait."""
    FULL = auto()
    """The VM has reached the client's limit of holders plus waiters (``max_queued``), or the hard
    limit of waiters (`queue.MAX_QUEUE_LENGTH`), which also applies to exempt tickets.
    """
    NOT_OWNER = auto()
    """The caller does not own the parent of a nested job, or the job to adopt has an owner."""
    WRONG_JOB = auto()
    """A nested job's parent has another type, or the async job to adopt or abort is absent."""
    EVICTED = auto()
    """An operator removed the waiting request from the queue; see eviction.py."""


class Holder(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True):
    """A granted job: its ticket, the time of the grant, and its fencing token."""

    ticket: Ticket
    since: float
    """The wall-clock time of the grant, in seconds since 1970, from the client that wrote it."""
    token: int = 0
    """The fencing token: the record version of the commit that granted the job.

    It is 0 while the grant has been computed but not yet committed to the store.
    """
    more: msgspec.Raw = NO_EXTENSION
    """Extension data, as in `JobFields.more`. It stays with the job when the job is adopted."""

    def minted(self, version: int) -> Self:
        """Return this holder with its token filled in from ``version``, unless it has one."""
        if self.token:
            return self
        # A backend's version may be a subclass of int with extra data; a token is a plain int.
        return msgspec.structs.replace(self, token=int(version))


class Left(StrEnum):
    """The reason why an async job has no owner."""

    DETACHED = "detached"
    """The owner gave up the job without ending it."""
    ORPHANED = "orphaned"
    """The owner's session ended, or it left a maintenance job that must not become a hold."""


class Progress(
    msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True
):
    """The progress of an async job, as its owner reports it (libvirt: ``virDomainGetJobStats``)."""

    done: float
    total: float | None = None
    """None if the total is unknown."""
    unit: str = ""


class AbortRequest(
    msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True
):
    """A request to stop an async job. The owner decides whether and when it stops."""

    by: Owner
    asked: float
    """The requester's wall-clock time, in seconds since 1970. For display only."""
    reason: str = ""


class AsyncHolder(Holder, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True):
    """The job in the async slot.

    ``ticket`` and ``token`` are those of the current owner or, if ``owner_gone`` is set, of the
    last one. ``since`` is the time at which the job first began.
    """

    mask: Mask = DEFAULT_MASK
    """The sync jobs that may begin while this job runs."""
    phase: str = ""
    """The owner's name for the current stage of the job. The rules do not interpret it."""
    progress: Progress | None = None
    abort: AbortRequest | None = None
    owner_gone: Left | None = msgspec.field(default=None, name="left")
    """Why the job has no owner; None while it has one."""
    outlives: bool = False
    """Whether the job survives its owner's session.

    `async_job.confirm` sets this after the grant, if the ticket asks for it. It also becomes true
    in `ownerless.lose_owner`, and stays true for all later owners.
    """


def becomes_orphan(job: Holder | Ticket) -> TypeGuard[AsyncHolder]:
    """Return whether the end of its owner's session orphans ``job``. Any other job is removed."""
    return isinstance(job, AsyncHolder) and job.outlives


class Eviction(
    msgspec.Struct, frozen=True, gc=False, omit_defaults=True, forbid_unknown_fields=True
):
    """A notice for a waiter that was evicted. It stays until that waiter's client has read it."""

    ticket: str
    """The id of the ticket that was removed from the queue."""
    session: str
    """The session of that ticket. The notice is also removed when this session ends."""
    by: Owner
    reason: str = ""
