"""The output of ``--json``: its structure, version and JSON Schema.

Scripts depend on this format. Keys may be added, but removing a key or changing its meaning
requires a new major version. A value that does not apply is null.

A holder is a controller that holds a job; the holder of an async job is called its owner.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Sequence
from typing import Annotated, Any

import msgspec

from distjob.backend.findings import Finding
from distjob.cli.output import stdout_encoding
from distjob.protocol.status import JobStatus, VMStatus
from distjob.rules.jobs import Job, OnOwnerLoss, Slot
from distjob.rules.ticket import AbortRequest, Left, Progress

VERSION = "1.0"
_Version = Annotated[str, msgspec.Meta(pattern=r"^1\.[0-9]+$", description="Format version.")]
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
        int | None, msgspec.Meta(description="Position in the queue, from 1; null for a holder.")
    ]
    waits_for: Annotated[
        list[str] | None,
        msgspec.Meta(description="Tickets of the blocking jobs; null for a holder."),
    ]
    phase: str | None
    progress: Progress | None
    progress_seconds: Annotated[
        float | None, msgspec.Meta(description="Time since the progress last changed.")
    ] = None
    on_hold: Annotated[bool, msgspec.Meta(description="Whether this is a manual hold.")] = False
    abort: AbortRequest | None
    on_owner_loss: OnOwnerLoss | None
    # "detached": the owner gave the job up. "orphaned": the owner's session ended.
    left: Annotated[Left | None, msgspec.Meta(description="Why an async job has no owner.")]
    labels: dict[str, str] = {}


class VMData(msgspec.Struct, frozen=True, kw_only=True):
    """The jobs of one VM."""

    vm: str
    # The version of the VM's record in the store, not of the output format.
    version: int
    holders: list[JobData]
    waiters: Annotated[list[JobData], msgspec.Meta(description="Oldest first.")]
    mask: Annotated[
        list[Job] | None, msgspec.Meta(description="Job types that the running async job allows.")
    ]
    unreadable: Annotated[
        str | None, msgspec.Meta(description="The error, if the VM's record cannot be read.")
    ]


class StatusData(msgspec.Struct, frozen=True, kw_only=True):
    """The output of `distjob status --json` and `distjob ls --json`."""

    format_version: _Version = VERSION
    vms: list[VMData]


class FindingData(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check of `distjob doctor`."""

    level: Annotated[str, msgspec.Meta(description="ok, warning or danger")]
    what: str
    advice: str | None


class DoctorData(msgspec.Struct, frozen=True, kw_only=True):
    """The output of `distjob doctor --json`."""

    format_version: _Version = VERSION
    findings: list[FindingData]


OUTPUTS: dict[str, type[msgspec.Struct]] = {"status": StatusData, "doctor": DoctorData}


def output_schema(output: str) -> dict[str, Any]:
    """Return the JSON Schema (draft 2020-12) of ``"status"`` or ``"doctor"`` output."""
    schema = msgspec.json.schema(OUTPUTS[output])
    return {"$schema": "https://json-schema.org/draft/2020-12/schema", **schema}


def status_json(statuses: Sequence[VMStatus], *, indent: int | None = 2) -> str:
    """Return the statuses as JSON. Names are escaped only as JSON requires."""
    # Unlike the text output, this does not pass names through `output.printable`.
    return _encode(StatusData(vms=[_vm_data(status) for status in statuses]), indent)


def doctor_json(findings: Iterable[Finding]) -> str:
    """Return the findings of ``distjob doctor`` as JSON."""
    items = [
        FindingData(level=finding.level, what=finding.what, advice=finding.advice or None)
        for finding in findings
    ]
    return _encode(DoctorData(findings=items), 2)


def _vm_data(status: VMStatus) -> VMData:
    return VMData(
        vm=status.vm,
        version=status.version,
        holders=[_job_data(job, None) for job in status.holders],
        waiters=[_job_data(job, place) for place, job in enumerate(status.waiters, 1)],
        mask=None if status.mask is None else list(status.mask),
        unreadable=status.unreadable or None,
    )


def _job_data(job: JobStatus, place: int | None) -> JobData:
    fields = msgspec.structs.asdict(job)
    fields.update(
        token=job.token or None,
        seconds=round(job.seconds, 3),
        progress_seconds=job.progress_seconds and round(job.progress_seconds, 3),
        on_hold=job.on_hold,
        phase=job.phase or None,
        place=place,
        labels=dict(job.labels),
        waits_for=None if place is None else list(job.waits_for),
    )
    return JobData(**fields)


def _encode(data: msgspec.Struct, indent: int | None) -> str:
    encoded = msgspec.json.encode(data)
    # A negative indent puts everything on one line, without spaces.
    text = msgspec.json.format(encoded, indent=indent or -1).decode()
    # Escapes keep the output valid JSON in any locale, and keep control characters off a terminal.
    utf8 = stdout_encoding() == "utf-8"
    return re.sub(
        r"[^\x00-\x7e]+",
        lambda run: run[0] if utf8 and run[0].isprintable() else json.dumps(run[0])[1:-1],
        text,
    )
