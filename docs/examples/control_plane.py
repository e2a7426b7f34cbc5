"""A small asyncio control plane that migrates, changes and queries one VM concurrently.

    python control_plane.py [SETTINGS.yaml]

Without a settings file it uses the default store. The guard's state is kept in marks.db.
"""

import asyncio
import sys

from distjob import AsyncJob, Job, aio
from distjob.fencing import Guard


class ControlPlane:
    def __init__(self, jobs: aio.AsyncClient, guard: Guard) -> None:
        self.jobs = jobs
        self.guard = guard
        self.disks = {"vm-1": ["vda"]}
        self.log: list[str] = []

    async def query(self, vm: str) -> list[str]:
        async with self.jobs.begin(vm, Job.QUERY, wait=5):
            return self.disks[vm]

    async def attach(self, vm: str, disk: str) -> None:
        async with self.jobs.begin(vm, Job.MODIFY, api="attach") as lease, lease.cancel_if_lost():
            await asyncio.to_thread(self.write, lease, self.disks[vm], disk)

    async def migrate(self, vm: str, host: str) -> None:
        """Migrate in three steps. Meanwhile queries can run, and `attach` waits."""
        async with self.jobs.begin_async(vm, AsyncJob.MIGRATION_OUT, api="migrate") as migration:
            for phase in ("begin", "perform", "confirm"):
                await migration.set_phase(phase)
                async with migration.nested(api=phase) as step, step.cancel_if_lost():
                    await asyncio.to_thread(self.write, step, self.log, f"{vm} to {host}: {phase}")

    def write(self, lease: aio.Lease, resource: list[str], entry: str) -> None:
        """Append to ``resource``. Raises StaleToken if the guard has seen a newer job."""
        with self.guard.exclusively(lease.vm, lease.fence):
            resource.append(entry)


async def main() -> None:
    async with aio.connect(*sys.argv[1:]) as jobs:
        plane = ControlPlane(jobs, Guard("marks.db"))
        await asyncio.gather(plane.migrate("vm-1", "b"), plane.attach("vm-1", "vdb"))
        print(*plane.log, await plane.query("vm-1"), sep="\n")


asyncio.run(main())
