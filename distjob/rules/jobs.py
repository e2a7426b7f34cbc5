"""The job types, under libvirt's names, and the masks that allow sync jobs during an async job.

A sync job is short. An async job is long, such as a migration, and is unrelated to asyncio; its
owner is the client that holds it. An agent job uses the VM's guest agent.

Source: libvirt ``src/conf/virdomainjob.h`` (virDomainJob, virDomainAgentJob, virDomainAsyncJob)
and ``VIR_JOB_DEFAULT_MASK``.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum
from typing import Literal, TypeAlias


class Slot(StrEnum):
    """One of the three slots of a VM. Each slot holds one job at a time."""

    SYNC = "sync"
    AGENT = "agent"
    ASYNC = "async"


class Job(StrEnum):
    """The types of sync jobs.

    ``ASYNC`` and ``ASYNC_NESTED`` are used internally, by ``begin_async()`` and ``nested()``.
    """

    QUERY = "query"
    DESTROY = "destroy"
    SUSPEND = "suspend"
    MODIFY = "modify"
    ABORT = "abort"
    MIGRATION_OP = "migration operation"
    MODIFY_MIGRATION_SAFE = "modify migration safe"
    ASYNC = "async"
    ASYNC_NESTED = "async nested"


class AgentJob(StrEnum):
    """The types of guest agent jobs."""

    QUERY = "query"
    MODIFY = "modify"


class AsyncJob(StrEnum):
    """The types of async jobs: long operations that work in nested jobs.

    All except ``MAINTENANCE`` are libvirt's.
    """

    MIGRATION_OUT = "migration out"
    MIGRATION_IN = "migration in"
    SAVE = "save"
    DUMP = "dump"
    SNAPSHOT = "snapshot"
    START = "start"
    BACKUP = "backup"
    MAINTENANCE = "maintenance"
    """Work that has no type in libvirt. A manual hold (``distjob hold``) also has this type."""


class OnOwnerLoss(StrEnum):
    """The policy for an async job whose owner's session ends."""

    RELEASE = "release"
    """The job ends, like any other job."""
    ORPHAN = "orphan"
    """The job stays, with its mask in force, until it is adopted or discarded."""


JobLike: TypeAlias = (
    Job
    | Literal["query", "destroy", "suspend", "modify", "abort"]
    | Literal["migration operation", "modify migration safe"]
    | Literal["migration-operation", "modify-migration-safe"]
)
"""A sync job that a caller may request, as a `Job` or its value, with spaces or hyphens."""
AgentJobLike: TypeAlias = AgentJob | Literal["query", "modify"]
AsyncJobLike: TypeAlias = (
    AsyncJob
    | Literal["migration out", "migration in", "save", "dump", "snapshot", "start", "backup"]
    | Literal["maintenance", "migration-out", "migration-in"]
)
AnyJobLike: TypeAlias = JobLike | AgentJob | AsyncJobLike | tuple[JobLike, AgentJobLike]
"""A job of any kind. The strings "query" and "modify" mean sync jobs, not agent jobs."""
OnOwnerLossLike: TypeAlias = OnOwnerLoss | Literal["release", "orphan"]

NESTED_PREFIX = "nested step of "
"""Starts the type of a nested job. Programs, metrics and stored histories rely on this spelling."""

Mask = tuple[Job, ...]
"""The sync jobs that may begin while an async job runs, in the order of `Job`."""

PLAIN_JOBS: Mask = tuple(job for job in Job if job not in (Job.ASYNC, Job.ASYNC_NESTED))
"""The sync jobs that a caller may request, and that a mask may contain."""
DEFAULT_MASK: Mask = (Job.QUERY, Job.DESTROY, Job.ABORT)


def mask_of(jobs: Iterable[Job]) -> Mask:
    """Return the mask that allows ``jobs`` and, always, `Job.DESTROY`.

    Raises:
        ValueError: ``jobs`` contains `Job.ASYNC` or `Job.ASYNC_NESTED`.
    """
    wanted = {Job(job) for job in jobs} | {Job.DESTROY}
    if not wanted.issubset(PLAIN_JOBS):
        raise ValueError("a mask cannot contain 'async' or 'async nested'; list only sync jobs")
    return tuple(job for job in PLAIN_JOBS if job in wanted)


MIGRATION_OUT_MASK = mask_of(
    (*DEFAULT_MASK, Job.SUSPEND, Job.MIGRATION_OP, Job.MODIFY_MIGRATION_SAFE)
)
"""The mask that libvirt 9.0.0 sets for an outgoing migration (qemu_migration.c:119)."""
