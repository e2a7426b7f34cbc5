"""The JSON form of the status of a VM or a resource, for ``--json`` and ``distjob serve``.

Scripts depend on this format. Keys may be added, but removing a key or changing its meaning
requires a new major version. A value that does not apply is null.

A holder is a controller that holds a job; the holder of an async job is called its owner.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from distjob._util.scrub import scrubbed
from distjob.limits.announcements import PermitWaiter
from distjob.limits.kind import PermitStatus
from distjob.limits.status import ResourceStatus
from distjob.rules.interruption import Interruption
from distjob.rules.jobs import Job, OnOwnerLoss, Slot
from distjob.rules.optional_formats.operations import Acceptance, Reservation
from distjob.rules.status import JobStatus, VMStatus
from distjob.rules.ticket import AbortRequest, Left, Progress

MAX_BLOCKERS = 16
"""The most tickets in ``waits_for``. All holders of a resource block each of its waiters."""
_Seconds = Annotated[
    float, msgspec.Meta(description="Time since the grant or, for a waiter, since the request.")
]


class JobData(msgspec.Struct, frozen=True, kw_only=True):
    """A job that is held or waited for."""

    job: Annotated[str, msgspec.Meta(description="modify, agent query, async backup, ...")]
    slot: Annotated[Slot | None, msgspec.Meta(description="null for a waiter")]
    token: Annotated[int | None, msgspec.Meta(description="null for a waiter")]
    api: str
    controller: str
    host: str
    pid: int
    session: str
    seconds: _Seconds
    alive: Annotated[bool, msgspec.Meta(description="Whether the job's session is alive.")]
    ticket: Annotated[str, msgspec.Meta(description="The id for `distjob evict --ticket`.")]
    place: Annotated[
        int | None,
        msgspec.Meta(description="Position in its queue, from 1; null for a holder or if unknown."),
    ]
    waits_for: Annotated[
        list[str] | None,
        msgspec.Meta(
            description=f"Tickets of the blocking jobs, at most the oldest {MAX_BLOCKERS};"
            " null for a holder."
        ),
    ]
    phase: str | None
    progress: Progress | None
    progress_seconds: Annotated[
        float | None, msgspec.Meta(description="Time since the progress last changed.")
    ] = None
    on_hold: Annotated[bool, msgspec.Meta(description="Whether this is a manual hold.")] = False
    accepted: Annotated[
        Acceptance | None, msgspec.Meta(description="Set for a job that workers carry out.")
    ] = None
    awaits_worker: Annotated[
        bool, msgspec.Meta(description="Whether a worker will start or continue the job.")
    ] = False
    reservation: Annotated[
        Reservation | None, msgspec.Meta(description="Set for a job that an engine runs in steps.")
    ] = None
    interruption: Annotated[
        Interruption | None, msgspec.Meta(description="Why an async job was left unfinished.")
    ] = None
    abort: AbortRequest | None
    on_owner_loss: OnOwnerLoss | None
    # "detached": the owner gave the job up. "orphaned": the owner's session ended.
    left: Annotated[Left | None, msgspec.Meta(description="Why an async job has no owner.")]
    labels: dict[str, str] = {}
    resource: Annotated[
        str | None, msgspec.Meta(description="The resource in whose queue a VM's waiter is.")
    ] = None
    adding: Annotated[
        bool, msgspec.Meta(description="Whether this waiter is the VM's async job, in add_limits.")
    ] = False


class VMData(msgspec.Struct, frozen=True, kw_only=True):
    """The jobs of one VM."""

    vm: str
    # The version of the VM's record in the store, not of the output format.
    version: int
    holders: list[JobData]
    waiters: Annotated[
        list[JobData],
        msgspec.Meta(description="The VM's queue, oldest first; then those that wait for permits."),
    ]
    mask: Annotated[
        list[Job] | None, msgspec.Meta(description="Job types that the running async job allows.")
    ]
    unreadable: Annotated[
        str | None, msgspec.Meta(description="The error, if the VM's record cannot be read.")
    ]


class PermitData(JobData, frozen=True, kw_only=True):
    """A holder of a resource, or a request that waits for it. Its job is shared or exclusive."""

    shared: Annotated[bool, msgspec.Meta(description="One permit, or else the whole resource.")]
    limit: Annotated[int | None, msgspec.Meta(description="The limit of this request.")]
    vms: Annotated[
        tuple[str, ...], msgspec.Meta(description="The VMs for whose jobs it is held or requested.")
    ]


class ResourceData(msgspec.Struct, frozen=True, kw_only=True):
    """The holders and waiters of one resource."""

    resource: str
    version: int
    limit: Annotated[int | None, msgspec.Meta(description="The limit in effect.")]
    exclusive: Annotated[bool, msgspec.Meta(description="Whether one holder has all of it.")]
    holders: Annotated[list[PermitData], msgspec.Meta(description="Oldest first.")]
    waiters: Annotated[list[PermitData], msgspec.Meta(description="Oldest first.")]
    unreadable: Annotated[
        str | None, msgspec.Meta(description="The error, if the record cannot be read.")
    ]


def vm_data(status: VMStatus) -> VMData:
    """Return the status of a VM in the form to pass to `msgspec.json.encode`."""
    return VMData(
        vm=status.vm,
        version=status.version,
        holders=[_job_data(job, None) for job in status.holders],
        waiters=[_job_data(job, place) for place, job in enumerate(status.waiters, 1)],
        mask=None if status.mask is None else list(status.mask),
        unreadable=status.unreadable or None,
    )


def resource_data(status: ResourceStatus) -> ResourceData:
    """Return the status of a resource in the form to pass to `msgspec.json.encode`."""
    return ResourceData(
        resource=status.name,
        version=status.version,
        limit=status.limit,
        exclusive=status.exclusive,
        holders=[_permit_data(job, None) for job in status.holders],
        waiters=[_permit_data(job, place) for place, job in enumerate(status.waiters, 1)],
        unreadable=status.unreadable or None,
    )


def _job_data(job: JobStatus, place: int | None) -> JobData:
    """Convert a job. ``place`` is its position among the waiters, or None for a holder."""
    permit_waiter = job if isinstance(job, PermitWaiter) else None
    return JobData(
        job=job.job,
        slot=job.slot,
        token=job.token or None,
        api=job.api,
        controller=job.controller,
        host=job.host,
        pid=job.pid,
        session=job.session,
        seconds=round(job.seconds, 3),
        alive=job.alive,
        ticket=job.ticket,
        place=permit_waiter.position if permit_waiter else place,
        waits_for=None if place is None else list(job.waits_for[:MAX_BLOCKERS]),
        phase=job.phase or None,
        progress=job.progress,
        progress_seconds=job.progress_seconds and round(job.progress_seconds, 3),
        on_hold=job.on_hold,
        accepted=job.accepted and _without_secrets(job.accepted),
        awaits_worker=job.awaits_worker,
        reservation=job.reservation,
        interruption=job.interruption,
        abort=job.abort,
        on_owner_loss=job.on_owner_loss,
        left=job.left,
        labels=dict(job.labels),
        resource=permit_waiter.resource if permit_waiter else None,
        adding=permit_waiter.adding if permit_waiter else False,
    )


def _permit_data(permit: PermitStatus, place: int | None) -> PermitData:
    inherited = msgspec.structs.asdict(_job_data(permit, place))
    return PermitData(**inherited, shared=permit.shared, limit=permit.limit, vms=permit.vms)


def _without_secrets(accepted: Acceptance) -> Acceptance:
    """Hide the secrets in errors that were stored with them."""
    return msgspec.structs.replace(
        accepted, error=scrubbed(accepted.error), last_error=scrubbed(accepted.last_error)
    )
