"""The exceptions that distjob raises.

Exceptions of client libraries (redis, sqlite3, ...) are always translated to one of these. The last
column says whether the caller holds the job after the error::

    DistjobError
     +-- JobTimeout          the job was not granted before the timeout        not held
     +-- QueueFull           the VM's queue is at its limit                    not held
     +-- JobCancelled        the cancel event was set during the wait          not held
     +-- JobEvicted          the request was evicted during the wait           not held
     +-- NotOwner            the job has ended, or has another owner           not held
     +-- WrongJob            the expected async job is not running             not held
     |    +-- StepRefused    the step is late, or its operation is over        not held
     +-- WrongHost           the guest is on another host                      unchanged
     +-- StaleDefinition     the domain's XML changed after it was read        unchanged
     +-- LeaseLost           the session ended, or the job was evicted         no longer held
     +-- OutcomeUnknown      the store did not reply to a change               may be held
     +-- StaleToken          a guard has seen a newer token                    no longer held
     +-- BackendUnavailable  the store is unreachable; nothing has changed     unchanged
     +-- ClientClosed        the client was closed, which ended its jobs       no longer held
     |                       or it belongs to another process or event loop    unchanged
     +-- JobFailed           raised by a worker's handler, to end its job      unchanged
     +-- BadRequest          an argument is invalid (also a ValueError)
     +-- ConfigError         the settings are invalid
     +-- RecordError         the store holds data that this version cannot read

Exceptions carry their details as attributes, and can be pickled. Some engines, such as Celery, send
``args`` as JSON instead and call ``cls(*args)``, so details that differ from the defaults follow
the message in ``args``, as a second string. In an error that was rebuilt in this way, an attribute
that held objects (``blockers``, ``holders``, ``delays`` or ``by``) is None, for "not known".
Your own subclass is rebuilt from its message alone if it overrides ``__init__``.
"""

from __future__ import annotations

import json
from functools import wraps
from typing import TYPE_CHECKING, Any, Literal, TypeVar

from distjob._util import install_check

if TYPE_CHECKING:
    from collections.abc import Iterable

    from distjob.rules.delays import Delay
    from distjob.rules.status import JobStatus
    from distjob.rules.ticket import Holder, Owner

# Checked here because every program imports this module, even if __init__.py was overwritten.
install_check.warn_if_damaged()


class DistjobError(Exception):
    """Base class of all distjob exceptions."""

    @property
    def http_status(self) -> int:
        """The status with which an HTTP service should answer: 400, 409, 429, 500, 503 or 504."""
        if getattr(self, "paused", False):
            return 503
        return next((_HTTP_STATUS[cls] for cls in type(self).__mro__ if cls in _HTTP_STATUS), 500)

    def public(self) -> dict[str, Any]:
        """Describe the error to a customer. Its text can name hosts and other customers' VMs.

        Returns:
            A dict for JSON with ``error``, the name of the class, and ``jobs``: the
            `JobStatus.public` of each job that holds the VM. The holders of a resource are omitted.
        """
        holders = () if getattr(self, "resource", False) else getattr(self, "holders", ())
        jobs = {job.ticket: job.public() for job in holders or ()}  # a job can hold two slots
        return {"error": type(self).__name__, "jobs": list(jobs.values())}


_Error = TypeVar("_Error", bound=DistjobError)


def _details_in_args(cls: type[_Error]) -> type[_Error]:
    """Make ``cls(*error.args)`` restore the keyword arguments, and not apply their defaults.

    The details are added when ``args`` is read. So `str`, `repr` and pickles, which use the stored
    arguments, have only the message. The details are JSON in a plain str, because programs join
    ``args`` to a text, and many serializers refuse a subclass of str.
    """
    init: Any = cls.__init__
    stored_args = vars(BaseException)["args"]
    defaults = {name: _to_json(value) for name, value in init.__kwdefaults__.items()}

    @wraps(init)
    def init_or_rebuild(error: _Error, *args: Any, **keywords: Any) -> None:
        match args:
            case (message, str(encoded)) if encoded.startswith("{"):
                init(error, message)
                details = json.loads(encoded)
                # Another release may have sent more or fewer details.
                vars(error).update({name: _from_json(details.get(name)) for name in defaults})
            case _:
                init(error, *args, **keywords)

    def get_args(error: _Error) -> Any:
        args = stored_args.__get__(error)
        if type(error).__init__ is not init_or_rebuild:  # a program's subclass has other parameters
            return args
        details = {name: _to_json(getattr(error, name, None)) for name in defaults}
        return args if details == defaults else (*args, json.dumps(details))

    def is_details(argument: object) -> bool:
        try:
            decoded = json.loads(argument) if isinstance(argument, str) else None
        except ValueError:
            return False
        return isinstance(decoded, dict) and decoded.keys() == defaults.keys()

    def set_args(error: _Error, args: Iterable[object]) -> None:
        # A program that edits the message passes the details back: (text, *error.args[1:]).
        stored_args.__set__(error, [each for each in args if not is_details(each)])

    cls.__init__ = init_or_rebuild  # type: ignore[assignment, method-assign]
    cls.args = property(get_args, set_args)  # type: ignore[assignment]
    return cls


def _to_json(value: object) -> object:
    """Return an attribute as plain data, or None if it holds objects."""
    if isinstance(value, tuple | list) and all(isinstance(item, str) for item in value):
        return list(value)
    return value if isinstance(value, str | int) else None


def _from_json(value: object) -> object:
    return tuple(value) if isinstance(value, list) else value


class _AboutJob(DistjobError):
    """Base class of the errors that concern either a VM or a resource."""

    vm: str
    resource: bool
    """Whether the error concerns a resource (see `Client.acquire`). ``vm`` is then its name."""

    def __init__(self, message: str, vm: str, resource: bool) -> None:
        super().__init__(message)
        self.vm, self.resource = vm, resource


@_details_in_args
class _NotGranted(_AboutJob):
    """Base class of the errors that end a request without a grant."""

    vm: str
    """The VM that the job was requested for."""
    job: str
    """The job's name, such as ``modify``, ``agent query`` or ``async migration out``."""
    blockers: tuple[Holder, ...]
    """The holders that blocked the request. Empty if only earlier requests blocked it."""
    holders: tuple[JobStatus, ...]
    """For `JobTimeout` and `QueueFull`, all holders at that time, as in `VMStatus.holders`."""
    libvirt_text: str
    """The message that libvirt gives in this case. The exception's message starts with it."""

    def __init__(
        self,
        message: str,
        *,
        vm: str = "",
        job: str = "",
        blockers: tuple[Holder, ...] = (),
        libvirt_text: str = "",
        resource: bool = False,
        holders: tuple[JobStatus, ...] = (),
    ) -> None:
        super().__init__(message, vm, resource)
        self.job = job
        self.blockers = blockers
        self.holders = holders
        self.libvirt_text = libvirt_text


@_details_in_args
class JobTimeout(_NotGranted):
    """The job was not granted, or the VM of `Client.wait_idle` was not idle, within ``wait``.

    The job is not held, and the request no longer waits. ``blockers`` lists the holders that
    blocked it at the end. It is safe to try again.
    """

    delays: tuple[Delay, ...]
    """Where the time went: the jobs that blocked the request, in order, and for how long."""
    paused: bool
    """Whether the store was refusing all grants, as Redis does for a while after a failover."""

    def __init__(
        self,
        message: str,
        *,
        vm: str = "",
        job: str = "",
        blockers: tuple[Holder, ...] = (),
        libvirt_text: str = "",
        delays: tuple[Delay, ...] = (),
        resource: bool = False,
        holders: tuple[JobStatus, ...] = (),
        paused: bool = False,
    ) -> None:
        super().__init__(
            message, vm=vm, job=job, blockers=blockers, libvirt_text=libvirt_text, resource=resource
        )
        self.delays, self.holders, self.paused = delays, holders, paused


@_details_in_args
class JobEvicted(_NotGranted):
    """The request was removed with `Client.evict` while it was waiting. The job is not held."""

    by: Owner | None
    """The controller that evicted the request, if known."""
    reason: str
    """The reason that was passed to `Client.evict`."""

    def __init__(
        self,
        message: str,
        *,
        vm: str = "",
        job: str = "",
        by: Owner | None = None,
        reason: str = "",
        resource: bool = False,
    ) -> None:
        super().__init__(message, vm=vm, job=job, resource=resource)
        self.by = by
        self.reason = reason


class JobCancelled(_NotGranted):
    """The ``cancel`` event was set before the job was granted. The job is not held."""


class QueueFull(_NotGranted):
    """The VM's queue has reached a limit: ``max_queued``, 10,000 waiters or the store's size limit.

    The job is not held, and the request was not queued.
    """


class NotOwner(DistjobError):
    """The caller does not own the job.

    Raised when a lease is used after it was ended or detached. Also raised by `Client.adopt` and
    `Client.discard` if the async job still has a live owner.
    """


class WrongJob(DistjobError):
    """No async job is running on the VM, or its type or ticket is not the requested one."""


@_details_in_args
class StepRefused(WrongJob):
    """A call for a reservation (see `Client.reserve`) came too late. A retry cannot succeed.

    The call has not changed the VM's jobs. Do not change the VM, not even for a rollback.
    """

    vm: str
    """The VM's name."""
    reason: Literal["late", "finished", "removed", "unknown"]
    """Why the call was refused.

    - "late": a step with a higher number has begun.
    - "finished": `Client.end_reservation` was called for the operation.
    - "removed": an operator has discarded, evicted or ended the job.
    - "unknown": the VM was not reserved for the operation, or the operation has been over for
      longer than ``history.max_age`` (30 days by default). Until then an operation is remembered,
      whether or not the history is on.
    """

    def __init__(
        self,
        message: str,
        *,
        vm: str = "",
        reason: Literal["late", "finished", "removed", "unknown"] = "unknown",
    ) -> None:
        super().__init__(message)
        self.vm = vm
        self.reason = reason


@_details_in_args
class WrongHost(DistjobError):
    """The guest is on another host, according to its placement. The guest was not changed."""

    vm: str
    """The VM's name."""
    hosts: tuple[str, ...]
    """The hosts that have a claim on the VM."""

    def __init__(self, message: str, *, vm: str = "", hosts: tuple[str, ...] = ()) -> None:
        super().__init__(message)
        self.vm = vm
        self.hosts = hosts


@_details_in_args
class LeaseLost(_AboutJob):
    """The lease is no longer valid. Stop working on the VM immediately.

    The session has ended, the job was evicted, or its ``hold`` limit has passed. Another controller
    may already hold the job.
    """

    vm: str
    """The VM of the lost job."""
    job: str
    """The job's name, as in `Lease.job`."""
    token: int
    """The fencing token of the lost job."""

    def __init__(
        self, message: str, *, vm: str = "", job: str = "", token: int = 0, resource: bool = False
    ) -> None:
        super().__init__(message, vm, resource)
        self.job = job
        self.token = token


@_details_in_args
class OutcomeUnknown(_AboutJob):
    """The store did not reply, so the change may or may not have been applied.

    After a begin or an end, treat the job as not held. The store may still list it, and it may
    block other controllers, until the client removes it in the background or the session ends.
    """

    vm: str
    """The VM that the change was for."""
    job: str
    """The job's name, as in `Lease.job`."""

    def __init__(
        self, message: str, *, vm: str = "", job: str = "", resource: bool = False
    ) -> None:
        super().__init__(message, vm, resource)
        self.job = job


@_details_in_args
class StaleToken(DistjobError):
    """A guard rejected the fence because it has seen a newer job. The job is no longer held."""

    vm: str
    """The VM that the guard protects."""
    slot: str
    """The slot in which the token is out of date."""
    token: int
    """The token that was rejected."""
    highest: int
    """The guard's high-water mark for that slot. Lower tokens are rejected."""

    def __init__(
        self, message: str, *, vm: str = "", slot: str = "", token: int = 0, highest: int = 0
    ) -> None:
        super().__init__(message)
        self.vm = vm
        self.slot = slot
        self.token = token
        self.highest = highest


@_details_in_args
class StaleDefinition(DistjobError):
    """`distjob.libvirt` refused a ``defineXML``: the definition has changed since it was read.

    Nothing was changed. Read the XML again, and repeat the edit.
    `distjob.libvirt.Domains.defineXML` lists the cases.
    """

    vm: str
    """The domain's UUID."""

    def __init__(self, message: str, *, vm: str = "") -> None:
        super().__init__(message)
        self.vm = vm


@_details_in_args
class BackendUnavailable(DistjobError):
    """The store is unreachable or cannot serve the request. It is safe to try again."""

    unanswered: bool
    """Whether a change was sent without a reply, so that it may have been applied.

    Backends must set this. The client then determines the outcome, or raises `OutcomeUnknown`.
    """
    full: bool = False
    """Whether the store refuses the write until an operator frees space, so no call retries it."""
    refused: bool = False
    """Whether the cause is not an outage, but a refusal by the store or a limit on resources."""

    def __init__(
        self, message: str, *, unanswered: bool = False, full: bool = False, refused: bool = False
    ) -> None:
        super().__init__(message)
        self.unanswered, self.full, self.refused = unanswered, full, refused or full


class ClientClosed(DistjobError):
    """The client is closed, or belongs to another event loop or to the parent of a forked process.

    Every method of the client and its leases that needs the store raises this error then.
    """


class JobFailed(DistjobError):
    """A handler of `distjob.worker.run` raises this to fail its job for good, without a retry.

    The first 1,000 characters of the text become the job's outcome, and may be shown to a customer.
    """


class BadRequest(DistjobError, ValueError):
    """An argument is invalid, or the call is not allowed here. Nothing was sent to the store."""


class ConfigError(DistjobError):
    """The settings are invalid. The message names the file, the key and the expected value."""


@_details_in_args
class RecordError(DistjobError):
    """A record in the store cannot be read by this version of distjob, or is too large to write.

    distjob never grants a job on a VM whose record it cannot read.
    """

    too_large: bool
    """Whether the store refused a commit because of its size. Nothing was changed."""

    def __init__(self, message: str, *, too_large: bool = False) -> None:
        super().__init__(message)
        self.too_large = too_large


_HTTP_STATUS: dict[type, int] = {
    BadRequest: 400,
    **dict.fromkeys((JobTimeout, JobEvicted, StaleToken, WrongJob, NotOwner, WrongHost), 409),
    StaleDefinition: 409,
    QueueFull: 429,
    **dict.fromkeys((BackendUnavailable, ClientClosed, JobCancelled), 503),
    **dict.fromkeys((OutcomeUnknown, LeaseLost), 504),
}
