"""A simulated hypervisor. As in libvirt, a transfer goes on when its controller dies."""

from database import fenced, read

from distjob import aio

START = """INSERT INTO transfers (vm, source, target) SELECT %s, %s, %s
    WHERE NOT EXISTS (SELECT FROM latest WHERE vm = %s AND target = %s)"""
PROGRESS = """SELECT date_part('epoch', clock_timestamp() - begins)
    / date_part('epoch', ends - begins) FROM latest WHERE vm = %s AND target = %s"""
CANCEL = """UPDATE transfers SET cancelled = true, ends = clock_timestamp()
    WHERE vm = %s AND ends > clock_timestamp()"""


async def start(job: aio.Lease, source: str, target: str) -> None:
    """Start a transfer, unless the guest is on its way to ``target`` or has arrived."""
    async with fenced(job) as db:
        await db.execute(START, (job.vm, source, target, job.vm, target))


async def progress(vm: str, target: str) -> float:
    """Return the percentage that was copied. At 100, the guest runs on ``target``."""
    row = await read(PROGRESS, vm, target)
    return min(100 * row[0], 100) if row else 0


async def cancel(job: aio.Lease) -> None:
    """Stop the running transfer, if there is one."""
    async with fenced(job) as db:
        await db.execute(CANCEL, (job.vm,))
