"""The link between an async job and the permits that it has in resources (rules.py).

A permit that is *bound* to a job stays taken while its owner's session lives or the job exists. The
two are in different records, and possibly in different stores, so each names the other:

- The permit has the job's VM and id in `Permit.bound`.
- The job has a `Binding` in its holder's extension data, as ``{"limits": {...}}``. An adoption
  preserves that data.

A job's *id* is the ticket id of its first owner. So the job is found by that id even before its
`Binding` is written, and that write comes before the job can get another owner.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from distjob.rules.async_job import confirm
from distjob.rules.record import JobRecord
from distjob.rules.ticket import AsyncHolder


class Binding(msgspec.Struct, frozen=True, omit_defaults=True):
    """The link from an async job to its permits."""

    job: str
    """The job's id."""
    resources: tuple[str, ...]
    """The names of the resources. A permit may be missing: evicted, or not added after all."""
    joint: bool = False
    """The permits are also for other jobs of the same ``begin_many`` call."""


class _Extension(msgspec.Struct):
    limits: Binding | None = None


def binding_of(more: msgspec.Raw) -> Binding | None:
    """Return the binding in the extension data of an async job, or None if it has no limits."""
    try:
        return msgspec.json.decode(more, type=_Extension).limits if more else None
    except (msgspec.DecodeError, UnicodeDecodeError):
        return None  # Data of another shape belongs to a newer release.


def find_job(record: JobRecord, job_id: str) -> AsyncHolder | None:
    """Return the VM's async job if it has this id, even if its owner has changed."""
    running = record.async_
    if running is None:
        return None
    binding = binding_of(running.more)
    return running if job_id == (binding.job if binding else running.ticket.id) else None


def bind_job(record: JobRecord, ticket_id: str, binding: Binding) -> JobRecord:
    """Record the permits of an async job, and only now let a new job outlive its owner."""
    running = record.owned(ticket_id)
    if running is None or binding_of(running.more) == binding:
        return record
    fields = msgspec.json.decode(running.more, type=dict[str, msgspec.Raw]) if running.more else {}
    more = msgspec.Raw(msgspec.json.encode({**fields, "limits": binding}))
    return confirm(record.with_async_holder(running, replace(running, more=more)), ticket_id)
