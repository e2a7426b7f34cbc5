"""Further handlers: resize a guest, and restart the guests of a dead host.

The restart needs hosts with distjob's hook, and each guest's XML in $GUEST_DEFINITIONS/UUID.xml.
"""

import asyncio
import os
from pathlib import Path

import libvirt
from handlers import HOSTS, check_target, find, guests_of

from distjob.aio import AsyncClient, AsyncJobLease
from distjob.libvirt.aio import AsyncDomains
from distjob.worker import aio as worker

RUNNING = libvirt.VIR_CONNECT_LIST_DOMAINS_RUNNING


def define(vm: str, host: str) -> libvirt.virDomain:
    xml = Path(os.environ["GUEST_DEFINITIONS"], f"{vm}.xml").read_text()
    return libvirt.open(HOSTS[host]["uri"]).defineXML(xml)


async def resize(jobs: AsyncClient, job: AsyncJobLease) -> None:
    dom = AsyncDomains(jobs).domain(await asyncio.to_thread(find, job.vm, job.labels["host"]))
    if not job.phase:
        await job.set_phase("snapshot")
    async with dom.job(job):
        if job.phase == "snapshot":
            name = job.accepted.ticket
            await dom.snapshotCreateXML(f"<domainsnapshot><name>{name}</name></domainsnapshot>")
            await job.set_phase("resize")
        await dom.setMemoryFlags(int(job.labels["KiB"]), libvirt.VIR_DOMAIN_AFFECT_CONFIG)


async def discard_given_up_migration(jobs: AsyncClient, vm: str) -> None:
    """Free a guest of a dead host. If a copy has survived, its claim prevents a second start."""
    job = (await jobs.status(vm)).long
    if job and job.job == "async migration out" and job.accepted and job.accepted.given_up:
        await jobs.discard(vm, ticket=job.ticket)


async def recover(jobs: AsyncClient, job: AsyncJobLease) -> None:
    route = {"source": job.vm, "target": job.labels["target"]}
    labels = {one.vm: {"name": one.name, **route} for one in await jobs.placements(host=job.vm)}
    for vm in labels:
        await discard_given_up_migration(jobs, vm)
    await worker.delegate(job, "start", labels, name="restart")


async def restart(jobs: AsyncClient, job: AsyncJobLease) -> None:
    source, target = job.labels["source"], job.labels["target"]
    await job.add_limits([f"{target}/in"], wait=86_400)
    if not job.phase:
        await check_target(jobs, target)
        await jobs.release_claim(job.vm, source, powered_off=True)
        if hosts := (await jobs.placement(job.vm)).hosts:  # it was migrating
            if job.vm in await asyncio.to_thread(guests_of, hosts[0], RUNNING):
                return
            raise RuntimeError(f"check the copy on {hosts[0]}")
    dom = AsyncDomains(jobs).domain(await asyncio.to_thread(define, job.vm, target))
    async with dom.job(job):
        await dom.create()


HANDLERS = {"resize": resize, "recover": recover, "restart": restart}
