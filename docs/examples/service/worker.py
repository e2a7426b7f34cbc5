"""A worker. It carries out the migrations that the API has accepted."""

import asyncio
import signal

import hypervisor
from database import fenced

from distjob import JobFailed, aio
from distjob.worker import aio as worker


async def read_host(job: aio.AsyncJobLease) -> str:
    async with fenced(job) as db:  # the fence comes before the first read
        await db.execute("SELECT host FROM vms WHERE name = %s", (job.vm,))
        row = await db.fetchone()
    if row is None:
        raise JobFailed("the VM was deleted")
    return row.host


async def transfer(job: aio.AsyncJobLease, source: str, target: str) -> None:
    """Move the guest, or follow the transfer that an earlier attempt has started."""
    done = 0.0
    if not job.abort_requested:
        await hypervisor.start(job, source, target)
    while done < 100 and not await job.wait_abort(timeout=0.5):
        await job.set_progress(done, 100, "%")
        done = await hypervisor.progress(job.vm, target)
    if done < 100:
        await hypervisor.cancel(job)
        done = await hypervisor.progress(job.vm, target)  # the cancel may have come too late
    if done < 100:
        raise JobFailed("the transfer was cancelled")


async def finish(job: aio.AsyncJobLease, target: str) -> None:
    """Stop a transfer that an error has left running, and record where the guest is."""
    await hypervisor.cancel(job)
    if await hypervisor.progress(job.vm, target) == 100:
        async with fenced(job) as db:
            await db.execute("UPDATE vms SET host = %s WHERE name = %s", (target, job.vm))


async def migrate(job: aio.AsyncJobLease) -> None:
    source, target = await worker.step(job, "prepare", read_host, job), job.labels["target"]
    if source != target:
        await job.add_limits([f"{source}/out", f"{target}/in"], wait=3600)
        try:
            await worker.step(job, "copy", transfer, job, source, target)
        finally:
            await worker.step(job, "finish", finish, job, target, cleanup=True)


async def main() -> None:
    stopping = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stopping.set)
    async with aio.connect("distjob.yaml") as jobs, asyncio.TaskGroup() as tasks:
        print("the worker is ready", flush=True)
        work = tasks.create_task(worker.run(jobs, {"migration out": migrate}))
        await stopping.wait()
        work.cancel()


asyncio.run(main())
