"""distjob: a distributed job lock for virtual machines, with libvirt's job semantics.

Example::

    with distjob.connect("redis://localhost") as jobs:
        with jobs.begin("vm-42", distjob.Job.MODIFY) as lease:
            attach_disk("vm-42", fence=lease.fence)

`connect` returns a `Client`; `distjob.aio` has the same API for asyncio.

Each slot of a VM has at most one holder, provided that the store keeps its guarantees and that
holders stop at their lease's deadline. If a holder is paused past its deadline, or the store loses
acknowledged writes, two controllers can both believe that they hold a job. A guard
(`distjob.fencing`) then uses their fences to reject the older one. Without a guard, distjob does
not guarantee that a change is applied exactly once.

Timeouts and deadlines use the local clock. Clocks of different machines are never compared; only
their rates must agree, to within a few percent.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

from distjob.errors import (
    BackendUnavailable,
    BadRequest,
    ClientClosed,
    ConfigError,
    DistjobError,
    JobCancelled,
    JobEvicted,
    JobTimeout,
    LeaseLost,
    NotOwner,
    OutcomeUnknown,
    QueueFull,
    RecordError,
    StaleToken,
    WrongHost,
    WrongJob,
)

if TYPE_CHECKING:
    from distjob import aio
    from distjob.client import Client, connect
    from distjob.history.rules import History, HistoryBlocker, HistoryEntry, HistoryGap, Outcome
    from distjob.lease import AsyncJobLease, Lease, Leases, ResourceLease
    from distjob.limits.kind import PlaceStatus
    from distjob.limits.status import ResourceStatus
    from distjob.placement.rules import Claim, Placement
    from distjob.rules.delays import Delay
    from distjob.rules.fence import Fence
    from distjob.rules.jobs import AgentJob, AsyncJob, Job, OnOwnerLoss, Slot
    from distjob.rules.status import JobStatus, VMStatus
    from distjob.rules.ticket import AbortRequest, Holder, Left, Owner, Progress, Ticket

    __version__: str

_LAZY_NAMES = {
    "Client": "distjob.client",
    "connect": "distjob.client",
    "AsyncJobLease": "distjob.lease",
    "Lease": "distjob.lease",
    "Leases": "distjob.lease",
    "ResourceLease": "distjob.lease",
    "JobStatus": "distjob.rules.status",
    "PlaceStatus": "distjob.limits.kind",
    "ResourceStatus": "distjob.limits.status",
    "VMStatus": "distjob.rules.status",
    "Delay": "distjob.rules.delays",
    "Fence": "distjob.rules.fence",
    "History": "distjob.history.rules",
    "HistoryBlocker": "distjob.history.rules",
    "HistoryEntry": "distjob.history.rules",
    "HistoryGap": "distjob.history.rules",
    "Outcome": "distjob.history.rules",
    "AgentJob": "distjob.rules.jobs",
    "AsyncJob": "distjob.rules.jobs",
    "Job": "distjob.rules.jobs",
    "OnOwnerLoss": "distjob.rules.jobs",
    "Slot": "distjob.rules.jobs",
    "Claim": "distjob.placement.rules",
    "Placement": "distjob.placement.rules",
    "AbortRequest": "distjob.rules.ticket",
    "Holder": "distjob.rules.ticket",
    "Left": "distjob.rules.ticket",
    "Owner": "distjob.rules.ticket",
    "Progress": "distjob.rules.ticket",
    "Ticket": "distjob.rules.ticket",
}
"""The module that defines each public name that is imported on first use."""
_LAZY_MODULES = {"aio", "client", "lease", "sharded"}

__all__ = [
    "AbortRequest",
    "AgentJob",
    "AsyncJob",
    "AsyncJobLease",
    "BackendUnavailable",
    "BadRequest",
    "Claim",
    "Client",
    "ClientClosed",
    "ConfigError",
    "Delay",
    "DistjobError",
    "Fence",
    "History",
    "HistoryBlocker",
    "HistoryEntry",
    "HistoryGap",
    "Holder",
    "Job",
    "JobCancelled",
    "JobEvicted",
    "JobStatus",
    "JobTimeout",
    "Lease",
    "LeaseLost",
    "Leases",
    "Left",
    "NotOwner",
    "OnOwnerLoss",
    "Outcome",
    "OutcomeUnknown",
    "Owner",
    "PlaceStatus",
    "Placement",
    "Progress",
    "QueueFull",
    "RecordError",
    "ResourceLease",
    "ResourceStatus",
    "Slot",
    "StaleToken",
    "Ticket",
    "VMStatus",
    "WrongHost",
    "WrongJob",
    "aio",
    "connect",
]


if not TYPE_CHECKING:  # type checkers see the imports above

    def __getattr__(name: str) -> object:
        """Import a public name on first use.

        This keeps startup fast. Errors, guards and ``distjob --help`` need few modules, and a
        blocking program never imports asyncio.
        """
        if name == "__version__":
            from importlib.metadata import version

            value = version("distjob-vm")
        elif name in _LAZY_MODULES:
            return import_module(f"distjob.{name}")
        elif name in _LAZY_NAMES:
            value = getattr(import_module(_LAZY_NAMES[name]), name)
        else:
            raise AttributeError(f"module 'distjob' has no attribute {name!r}")
        globals()[name] = value
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__, "__version__"})
