"""Further handlers: resize or back up a guest, and restart the guests of a dead host.

The backup needs a running guest with one disk, vda, whose file the worker can reach.
The restart needs hosts with distjob's hook, and each guest's XML in $GUEST_DEFINITIONS/UUID.xml.
"""

import asyncio
import os
import shutil
from functools import partial
from pathlib import Path
from xml.etree import ElementTree
from xml.sax.saxutils import quoteattr

import libvirt
from handlers import HOSTS, check_target, drain, find, guests_of

from distjob import AsyncJob, JobFailed
from distjob.aio import AsyncClient, AsyncJobLease
from distjob.libvirt.aio import AsyncDomain, AsyncDomains
from distjob.worker import aio as worker

RUNNING = libvirt.VIR_CONNECT_LIST_DOMAINS_RUNNING
CONFIG = libvirt.VIR_DOMAIN_AFFECT_CONFIG
EXTERNAL = libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_DISK_ONLY
EXTERNAL |= libvirt.VIR_DOMAIN_SNAPSHOT_CREATE_NO_METADATA
TOP_LAYER = libvirt.VIR_DOMAIN_BLOCK_COMMIT_ACTIVE | libvirt.VIR_DOMAIN_BLOCK_COMMIT_SHALLOW
SNAPSHOT = """<domainsnapshot>
  <disks><disk name="vda"><source file={}/></disk></disks>
</domainsnapshot>"""


def define(vm: str, host: str) -> libvirt.virDomain:
    xml = Path(os.environ["GUEST_DEFINITIONS"], f"{vm}.xml").read_text()
    return libvirt.open(HOSTS[host]["uri"]).defineXML(xml)


async def power_off(dom: AsyncDomain) -> None:
    if await dom.isActive():  # a killed worker may have done it
        await dom.destroy()  # a real service tries shutdown() first


async def power_on(dom: AsyncDomain) -> None:
    if not await dom.isActive():
        await dom.create()


async def memory_of(dom: AsyncDomain) -> int:
    text = await dom.XMLDesc(libvirt.VIR_DOMAIN_XML_INACTIVE)
    return int(ElementTree.fromstring(text).findtext("currentMemory"))  # noqa: S314


async def restore_size(dom: AsyncDomain, old: int) -> None:
    if await memory_of(dom) != old:
        await power_off(dom)  # a start whose reply was lost has used the new size
        await dom.setMemoryFlags(old, CONFIG)


async def resize(jobs: AsyncClient, job: AsyncJobLease) -> None:
    dom = AsyncDomains(jobs).domain(await asyncio.to_thread(find, job.vm, job.labels["host"]))
    async with dom.job(job):
        was_running = await worker.step(job, "check", dom.isActive)
        old = await worker.step(job, "read size", memory_of, dom)
        try:
            await worker.step(job, "stop", power_off, dom)
            await worker.step(job, "change", dom.setMemoryFlags, int(job.labels["KiB"]), CONFIG)
            if was_running:
                await worker.step(job, "start", dom.create)
        except Exception:
            await worker.step(job, "undo change", restore_size, dom, old, cleanup=True)
            if was_running:
                await worker.step(job, "undo stop", power_on, dom, cleanup=True)
            raise


async def disk_of(dom: AsyncDomain) -> str:
    """Return the file to which the guest writes."""
    xml = ElementTree.fromstring(await dom.XMLDesc())  # noqa: S314  libvirt has written it
    return xml.find("devices/disk/target[@dev='vda']/../source").get("file")


async def find_disk(dom: AsyncDomain) -> str:
    xml = ElementTree.fromstring(await dom.XMLDesc())  # noqa: S314
    if [each.get("dev") for each in xml.findall("devices/disk[@device='disk']/target")] != ["vda"]:
        raise JobFailed("the guest must have one disk, vda")
    if xml.find("devices/disk/backingStore/source") is not None:  # a copy would lack its data
        raise JobFailed("the guest is on an overlay, as after a discarded backup; merge that first")
    return await disk_of(dom)


def copy_file(disk: str, copy: str) -> None:
    shutil.copyfile(disk, f"{copy}.part")
    Path(f"{copy}.part").replace(copy)  # the previous copy stays until the new one is complete


async def add_overlay(dom: AsyncDomain, overlay: str) -> None:
    if await disk_of(dom) != overlay:
        await dom.snapshotCreateXML(SNAPSHOT.format(quoteattr(overlay)), EXTERNAL)


async def merge(dom: AsyncDomain, overlay: str) -> None:
    if await disk_of(dom) == overlay:
        if not await dom.blockJobInfo("vda"):
            await dom.blockCommit("vda", None, None, 0, TOP_LAYER)
        while await dom.blockJobInfo("vda") and "ready='yes'" not in await dom.XMLDesc():
            await asyncio.sleep(0.1)  # a cleanup goes on after an abort request
        await dom.blockJobAbort("vda", libvirt.VIR_DOMAIN_BLOCK_JOB_ABORT_PIVOT)
    await asyncio.to_thread(Path(overlay).unlink, missing_ok=True)


async def back_up(jobs: AsyncClient, job: AsyncJobLease) -> None:
    dom = AsyncDomains(jobs).domain(await asyncio.to_thread(find, job.vm, job.labels["host"]))
    async with dom.job(job):
        disk = await worker.step(job, "find disk", find_disk, dom)
        overlay, copy = f"{disk}.overlay", job.labels["file"]
        try:
            await worker.step(job, "snapshot", add_overlay, dom, overlay)
            await worker.step(job, "copy", asyncio.to_thread, copy_file, disk, copy)
        finally:
            await worker.step(job, "merge", merge, dom, overlay, cleanup=True)


async def drain_in_time(jobs: AsyncClient, job: AsyncJobLease) -> None:
    try:
        async with asyncio.timeout(3600):
            await drain(jobs, job)
    except TimeoutError:
        raise JobFailed("the drain has taken more than an hour") from None


async def discard_given_up_migration(jobs: AsyncClient, vm: str) -> None:
    """Free a guest of a dead host. If a copy has survived, its claim prevents a second start."""
    job = (await jobs.status(vm)).long
    if job and job.kind is AsyncJob.MIGRATION_OUT and job.accepted and job.accepted.given_up:
        await jobs.discard(vm, ticket=job.ticket)


async def free_guests(jobs: AsyncClient, host: str) -> dict[str, str]:
    guests = {one.vm: one.name for one in await jobs.placements(host=host)}
    for vm in guests:
        await discard_given_up_migration(jobs, vm)
    return guests


async def recover(jobs: AsyncClient, job: AsyncJobLease) -> None:
    guests = await worker.step(job, "list", free_guests, jobs, job.vm)
    route = {"source": job.vm, "target": job.labels["target"]}
    labels = {vm: {"name": name, **route} for vm, name in guests.items()}
    start_all = partial(worker.delegate, job, "start", labels, name="restart")
    try:
        await worker.step(job, "start", start_all)
    except JobFailed as error:  # as in `drain`
        raise JobFailed(str(error)) from error


async def release(jobs: AsyncClient, vm: str, source: str) -> bool:
    """Release the dead host's claim, and return whether the guest needs a start."""
    await jobs.release_claim(vm, source, powered_off=True)
    return not (await jobs.placement(vm)).hosts  # one remains if it was migrating


async def check_copy(jobs: AsyncClient, vm: str) -> None:
    hosts = (await jobs.placement(vm)).hosts
    if hosts and vm not in await asyncio.to_thread(guests_of, hosts[0], RUNNING):
        raise RuntimeError(f"check the copy on {hosts[0]}")


async def start(jobs: AsyncClient, job: AsyncJobLease, host: str) -> None:
    dom = AsyncDomains(jobs).domain(await asyncio.to_thread(define, job.vm, host))
    async with dom.job(job):
        await dom.create()


async def restart(jobs: AsyncClient, job: AsyncJobLease) -> None:
    source, target = job.labels["source"], job.labels["target"]
    await job.add_limits([f"{target}/in"], wait=86_400)
    await worker.step(job, "check", check_target, jobs, target)
    # No later recovery finds a guest without a claim, so the job must not fail from here on.
    if await worker.step(job, "release", release, jobs, job.vm, source, cleanup=True):
        await worker.step(job, "start", start, jobs, job, target, cleanup=True)
    else:
        await worker.step(job, "check copy", check_copy, jobs, job.vm)


HANDLERS = {
    "resize": resize,
    "back up": back_up,
    "drain in time": drain_in_time,
    "recover": recover,
    "restart": restart,
}
