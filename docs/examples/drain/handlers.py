"""The handlers that drain a host. Each takes the worker's client and the job."""

import asyncio
import json
import os
from contextlib import suppress

import libvirt

from distjob import JobFailed
from distjob.aio import AsyncClient, AsyncJobLease
from distjob.libvirt.aio import AsyncDomains
from distjob.worker import aio as worker

HOSTS = json.loads(os.environ["DRAIN_HOSTS"])  # each host's "uri", and "params" to migrate to it
FLAGS = libvirt.VIR_MIGRATE_LIVE | libvirt.VIR_MIGRATE_PEER2PEER
FLAGS |= libvirt.VIR_MIGRATE_PERSIST_DEST | libvirt.VIR_MIGRATE_UNDEFINE_SOURCE
libvirt.registerErrorHandler(lambda *_: None, None)  # by default, each error is printed too


def guests_of(host: str, flags: int = libvirt.VIR_CONNECT_LIST_DOMAINS_ACTIVE) -> dict[str, str]:
    guests = libvirt.open(HOSTS[host]["uri"]).listAllDomains(flags)
    return {guest.UUIDString(): guest.name() for guest in guests}


def find(vm: str, *hosts: str) -> libvirt.virDomain:
    """Return the guest from the first of ``hosts`` that has it."""
    for host in hosts[:-1]:
        with suppress(libvirt.libvirtError):
            return find(vm, host)
    return libvirt.open(HOSTS[hosts[-1]]["uri"]).lookupByUUIDString(vm)


async def check_target(jobs: AsyncClient, host: str) -> None:
    """Fail if the host is being drained or is on hold.

    The caller has a permit in ``HOST/in``, so a drain that begins after this check waits for it.
    """
    if (await jobs.status(host)).long:
        raise JobFailed("the target is under maintenance")


async def must_move(jobs: AsyncClient, job: AsyncJobLease) -> bool:
    if is_there := job.vm in await asyncio.to_thread(guests_of, job.labels["source"]):
        await check_target(jobs, job.labels["target"])
    return is_there


async def list_guests(jobs: AsyncClient, job: AsyncJobLease) -> dict[str, str]:
    while (await jobs.resource(f"{job.vm}/in")).holders:  # guests are arriving
        if await job.wait_abort(1):
            raise JobFailed("the drain was cancelled")
    return await asyncio.to_thread(guests_of, job.vm)


async def drain(jobs: AsyncClient, job: AsyncJobLease) -> None:
    guests = await worker.step(job, "list", list_guests, jobs, job)
    route = {"source": job.vm, "target": job.labels["target"]}
    labels = {vm: {"name": name, **route} for vm, name in guests.items()}
    try:
        await worker.step(job, "move", worker.delegate, job, "migration out", labels)
    except JobFailed as error:  # only an error of our own frees the host, which is unchanged
        raise JobFailed(str(error)) from error
    if await worker.step(job, "list again", list_guests, jobs, job):
        raise JobFailed("the host has new guests; drain it again")


async def migrate(jobs: AsyncClient, job: AsyncJobLease) -> None:
    source, target = job.labels["source"], job.labels["target"]
    await job.add_limits([f"{source}/out", f"{target}/in"], wait=86_400)
    if await worker.step(job, "check", must_move, jobs, job):  # it may have stopped or left
        dom = AsyncDomains(jobs).domain(await asyncio.to_thread(find, job.vm, source, target))
        uri, params = HOSTS[target]["uri"], HOSTS[target]["params"]
        async with dom.job(job):
            await worker.step(job, "migrate", dom.migrateToURI3, uri, params, FLAGS)


HANDLERS = {"drain": drain, "migration out": migrate}
