"""A worker. It adopts every migration that has no owner, and carries it out."""

import asyncio
import logging
import signal
from contextlib import suppress

import hypervisor
from database import fenced

from distjob import BackendUnavailable, JobEvicted, NotOwner, WrongJob, aio

log = logging.getLogger("worker")


async def migrate(job: aio.AsyncJobLease) -> None:
    """Carry out a migration, or continue it from wherever its last owner stopped."""
    target, done = job.labels["target"], 0.0
    async with fenced(job) as db:  # the fence comes before the first read
        await db.execute("SELECT host FROM vms WHERE name = %s", (job.vm,))
        row = await db.fetchone()
    if row is None or (source := row.host) == target:  # the VM was deleted, or has arrived
        return
    with suppress(JobEvicted):  # the migration was cancelled
        await job.add_limits([f"{source}/out", f"{target}/in"], wait=3600)
        await job.set_phase("copy")
        await hypervisor.start(job, source, target)
        while done < 100 and not await job.wait_abort(timeout=0.5):
            await job.set_progress(done, 100, "%")
            done = await hypervisor.progress(job.vm, target)
    if done < 100:
        await hypervisor.cancel(job)
        done = await hypervisor.progress(job.vm, target)  # the cancel may have come too late
    if done == 100:
        async with fenced(job) as db:
            await db.execute("UPDATE vms SET host = %s WHERE name = %s", (target, job.vm))


async def work(jobs: aio.AsyncClient) -> None:
    async with asyncio.TaskGroup() as tasks:  # when cancelled, this cancels the migrations
        while True:
            with suppress(BackendUnavailable):
                for status in await jobs.orphans():
                    tasks.create_task(adopt(jobs, status.vm))
            await asyncio.sleep(1)


async def adopt(jobs: aio.AsyncClient, vm: str) -> None:
    try:
        async with jobs.adopt(vm, "migration out", on_error="detach", hold=7200) as job:
            await migrate(job)
    except (NotOwner, WrongJob):
        pass  # another worker was faster, or the job is not a migration
    except Exception:
        log.exception("the migration of %s was interrupted", vm)


async def main() -> None:
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    async with aio.connect("distjob.yaml") as jobs:
        print("the worker is ready", flush=True)
        await work(jobs)


with suppress(asyncio.CancelledError, KeyboardInterrupt):
    asyncio.run(main())
