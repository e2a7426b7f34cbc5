"""The asyncio API. It has the same names, arguments and errors as the blocking API in `distjob`.

Example::

    async with distjob.aio.connect("distjob.yaml") as jobs:
        async with jobs.begin("vm-42", Job.MODIFY) as lease:
            await attach_disk("vm-42", fence=lease.fence)

A client belongs to the event loop in which it was opened. Cancellation is safe: a cancelled begin
withdraws its request, and a cancelled end still ends the job, in the background if necessary.
"""

from distjob.aio.client import AsyncClient, connect
from distjob.aio.lease import AsyncJobLease, Lease, Leases, ResourceLease
from distjob.aio.opening import Opening

__all__ = ["AsyncClient", "AsyncJobLease", "Lease", "Leases", "Opening", "ResourceLease", "connect"]
